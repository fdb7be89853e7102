"""Tests `nodestate test` with `-self`, `-shutdown` and `-port`, with real servers
and shell scripts.

Harmless programs stand behind the stubs on the `PATH`, in case that a stub is ever missed.
"""

import json
import os
import shutil
import socket
import sys
from pathlib import Path

import pytest

from nodestate.agents.identities import FleetSpec, identities
from nodestate.cli.node import own_node
from nodestate.local.processes import take_free_ports
from nodestate.testing import programs
from nodestate.testing.fixed_port import FixedPort
from nodestate.testing.programs import Program
from nodestate.testing.runs import Tool
from nodestate.testing.search import Search
from nodestate.testing.stand_in import command_of_sudo
from nodestate.testing.stubs import ON_NODE_STUBS, shortened_sleep_s
from nodestate.testing.testbed import Scene, running_testbed
from nodestate.testing.trials import Injector, Trial
from tests.cli.conftest import run_command
from tests.waiting import DEADLINE_S

OWN = "simulated-00000"
SHUTDOWN = r"""
bug=$(cat "$HARMLESS/bug")
api=http://localhost:$PORT/v1
id=$(curl -fsS $api/agent/self | sed -n 's/.*"node_id":"\([^"]*\)".*/\1/p')
[ -n "$id" ] || [ "$bug" = "goes on" ] || exit 1
curl -fsS $api/node/${id:-null}/drain -d '{"DrainSpec": {}}' || [ "$bug" = "goes on" ] || exit 1
while [ -n "$id" ]; do
  sleep 10
  [ "$bug" = "only sleeps" ] && break
  aws record-lifecycle-action-heartbeat
  work=$(curl -fsS $api/node/$id/allocations) || { [ "$bug" = "ends" ] && exit 0; continue; }
  echo "$work" | grep -q '"ClientStatus":"running"' || break
done
sudo systemctl reboot
"""
STEPS = r"""
node=$NOMAD_ADDR/v1/node/$NODESTATE_TEST_NODE_ID
drain() { curl -fsS $node/drain -d "{\"DrainSpec\": {\"Deadline\": $1}}"; }
drained() { while curl -fsS $node | grep -q '"Drain":true'; do sleep 0.1; done; }
emptied() { while curl -fsS $node/allocations | grep -q '"ClientStatus":"running"'; do sleep 0.5; done; }
"""


@pytest.fixture(scope="module")
def harmless(tmp_path_factory):
    folder = tmp_path_factory.mktemp("harmless")
    for name in *ON_NODE_STUBS, "aws", "nomad", "other":
        (folder / name).write_text(f'#!/bin/sh\necho real {name} "$@" $WORD\n')
        (folder / name).chmod(0o700)
    return folder


@pytest.fixture(scope="module")
def testbed(harmless):
    if not shutil.which("curl"):
        pytest.skip("needs curl")
    (port,) = take_free_ports(1)
    path = f"{harmless}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    own = {"PATH": path, "PORT": str(port), "HARMLESS": str(harmless)}
    with (
        running_testbed(2, None, os.environ | own) as running,
        running.stubbing(["aws", "sleep"], is_on_node=True),
        running.listening_at(FixedPort(port)),
    ):
        running.set_up([])
        stubs = Path(printed(running, "command -v aws")).parent
        assert stubs.name.startswith("nodestate-stubs-")
        yield running
    shutil.rmtree(stubs)


def printed(testbed, script):
    testbed.stubs.calls.clear()
    ran = testbed.run(["sh", "-c", script], DEADLINE_S)
    assert ran.exit_code == 0, ran.output
    return ran.printed.strip()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "output", "calls"),
    [
        ("reboot; shutdown now; poweroff; halt", "", ["reboot", "shutdown now", "poweroff", "halt"]),
        ("systemctl is-active a; service a status; service a stop; sleep 9", "", ["service a stop"]),
        ("sudo -nE -u root $HARMLESS/reboot -f", "", ["reboot -f"]),
        ("sudo PATH=$HARMLESS sudo systemctl stop a", "", ["systemctl stop a"]),
        ("sudo WORD=b /nowhere/nomad a", "real nomad a b", []),
        ("sudo other; sudo sh -c other", "", ["sudo other", "sudo sh -c other"]),
        ("sudo -l nomad; sudo", "", ["sudo -l nomad", "sudo"]),
    ],
)  # fmt: skip
def test_stubs_are_recorded_and_sudo_runs_only_what_is_harmless(
    testbed, script, output, calls
):
    assert printed(testbed, script) == output
    assert [one.shape for one in testbed.stubs.calls] == calls


@pytest.mark.slow
def test_agent_routes_at_the_fixed_port_answer_for_the_first_simulated_node(testbed):
    testbed.reset()
    own, other = testbed.simulated_ids
    api = "curl -fsS localhost:$PORT/v1"

    agent = json.loads(printed(testbed, f"{api}/agent/self?pretty"))
    for body in {"Meta": {"a": "own"}}, {"NodeID": other, "Meta": {"a": "other"}}:
        printed(testbed, f"{api}/client/metadata?region=global -d '{json.dumps(body)}'")
    nodes = [json.loads(printed(testbed, f"{api}/node/{one}")) for one in (own, other)]

    assert (agent["stats"]["client"]["node_id"], agent["config"]["NodeName"]) == (
        own,
        OWN,
    )
    assert [one["Meta"]["a"] for one in nodes] == ["own", "other"]
    assert nodes[0]["Meta"]["simulated"] == nodes[0]["Links"]["simulated"]


@pytest.mark.slow
def test_node_status_self_finds_the_simulated_node_and_looks_for_no_real_agent(
    testbed, monkeypatch
):
    monkeypatch.setattr(own_node, "_cards_of_running_agents", pytest.fail)
    variables = testbed._environment | {"NOMAD_ADDR": testbed.cluster.url}

    ran = run_command(["node", "status", "-self", "-json"], environment=variables)

    assert json.loads(ran.out)["Name"] == OWN


@pytest.mark.slow
@pytest.mark.parametrize("is_on_node", [False, True])
def test_a_reboot_without_a_host_applies_to_the_node_of_the_last_write(
    testbed, monkeypatch, is_on_node
):
    own, other = testbed.simulated_ids
    testbed.reset(Scene(busy_node_id=other))
    seen = Injector(testbed.cluster, None)
    testbed.stubs.follow(seen, other)
    restarted = []
    monkeypatch.setattr(testbed.cluster, "before_request", seen.before_request)
    monkeypatch.setattr(testbed.cluster, "reboot", restarted.append)
    monkeypatch.setattr(testbed.stubs, "is_on_node", is_on_node)

    write = f"curl -fsS -X PUT $NOMAD_ADDR/v1/node/{own}/evaluate"
    printed(testbed, f"reboot; {write}; reboot; aws lifecycle")

    assert [one.busy_nodes for one in testbed.stubs.calls] == [
        ["simulated-00001"],
        [],
        [],
    ]
    assert restarted == ([other, own] if is_on_node else [])


@pytest.fixture(scope="module")
def search(testbed, harmless):
    (harmless / "bug").write_text("")
    tool = Tool(["sh", "-c", SHUTDOWN])
    search = Search(testbed, tool, counts_inferred=True, may_add_work=True)
    search.learn()
    return search


@pytest.mark.release
@pytest.mark.parametrize(
    ("bug", "trial", "harm"),
    [
        ("only sleeps", Trial("slow_drain", 1), "`systemctl reboot` is called"),
        ("goes on", Trial("fail_read", 0, 1, "/v1/agent/self"), "`systemctl reboot` is called"),
        ("ends", Trial("fail_read", 1, 1, "/v1/node/*/allocations"), "the command ends"),
    ],
)  # fmt: skip
def test_a_buggy_shutdown_script_is_a_finding_and_the_correct_one_is_not(
    search, harmless, bug, trial, harm
):
    (harmless / "bug").write_text("")
    right = search.play(trial)
    (harmless / "bug").write_text(bug)
    buggy = search.play(trial)

    assert right.verdict in ("passed", "failed"), right.text
    assert buggy.verdict == "finding"
    assert f"exit 0, but {harm} while work runs on {OWN}" in buggy.text


def slow_shutdown(testbed, script):
    tool = Tool(["sh", "-ec", STEPS + script], shutdown=True)
    search = Search(testbed, tool, counts_inferred=True, may_add_work=True)
    search.learn()
    return search.play(Trial("slow_drain", 1))


@pytest.mark.slow
def test_a_shutdown_while_tasks_still_stop_after_a_forced_drain_is_a_finding(testbed):
    result = slow_shutdown(testbed, "drain -1; drained")

    assert result.verdict == "finding"
    assert result.harms == {f"the command ends while work runs on {OWN}"}


@pytest.mark.release
@pytest.mark.parametrize(
    ("script", "verdict"),
    [
        ("drain -1; emptied", "passed"),
        ("drained", "finding"),
        ("drain 0; sudo -n shutdown -h +0; emptied", "finding"),
        ("drain 0; emptied; sudo -n shutdown -h +0", "passed"),
    ],
)
def test_a_shutdown_script_passes_only_if_it_waits_until_its_node_is_empty(
    testbed, script, verdict
):
    assert slow_shutdown(testbed, script).verdict == verdict


@pytest.mark.release
def test_a_system_jobs_allocation_does_not_count_as_work_at_a_shutdown(testbed):
    testbed.reset()
    group = {"Name": "a", "Tasks": [{"Name": "a", "Driver": "exec"}]}
    client = testbed.cluster.client
    client.jobs.register({"ID": "a", "Type": "system", "TaskGroups": [group]})
    testbed.states.at_rest()

    assert client.nodes.allocations(testbed.own_node.id)
    assert testbed.stubs.work_on(testbed.own_node.id) == []


@pytest.mark.release
def test_each_reset_leaves_work_only_on_the_node_that_its_scene_names(testbed):
    own, other = testbed.simulated_ids
    for node_id in own, own, other, "", own:
        testbed.reset(Scene(busy_node_id=node_id))

        assert "".join(filter(testbed.stubs.work_on, (own, other))) == node_id


@pytest.mark.release
@pytest.mark.parametrize(
    ("fate", "expected"),
    [
        ("purged", "the set-up has removed node simulated-00000,"),
        ("down", "the set-up has left node simulated-00000 down,"),
        ("ready", ""),
    ],
)
def test_a_failing_commands_error_says_if_the_set_up_took_away_its_node(
    fate, expected, monkeypatch
):
    def set_up(*_):
        own, other = identities(FleetSpec(node_count=2, seed="agents 0"))
        client = bed.cluster.client
        client.nodes.purge(other.node_id)
        if fate == "purged":
            client.nodes.purge(own.node_id)
        else:
            client.agents.heartbeat(own.node_id, own.secret_id, fate)
        return programs.Ran(0, "", 0)

    # The command purges the node itself, for which the set-up must not be blamed.
    purge = "curl -sS -X PUT $NOMAD_ADDR/v1/node/$NODESTATE_TEST_NODE_ID/purge; exit 3"
    if not shutil.which("curl"):
        pytest.skip("needs curl")
    with running_testbed(2, None, os.environ) as bed, bed.stubbing([], is_on_node=True):
        with monkeypatch.context() as patch:
            patch.setattr(bed, "run", set_up)
            bed.set_up(["set-up"])

        with pytest.raises(programs.CannotJudgeError, match="exit 3") as raised:
            Search(bed, Tool(["sh", "-c", purge])).learn()

    assert expected in str(raised.value)
    assert ("the set-up" in str(raised.value)) == bool(expected)


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2", "::1"])
def test_nothing_is_run_if_anything_listens_at_the_port(host, monkeypatch):
    monkeypatch.setattr("nodestate.testing.testbed.running_testbed", pytest.fail)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        other = socket.create_server((host, 0), family=family)
    except OSError:
        pytest.skip(f"this machine lacks {host}")
    with other:
        port = str(other.getsockname()[1])
        address = f"http://127.0.0.1:{port}"
        words = ["test", "-port", port, "--", "true", address]
        ran = run_command(words, environment={"NOMAD_ADDR": address})

    assert (ran.code, "another program listens there" in ran.err) == (2, True)


@pytest.mark.parametrize(
    ("line", "variables", "command"),
    [
        ("-E --preserve-env=A --user=x A=1 -n nomad -x B=2", {"A": "1"}, "nomad -x B=2"),
        ("-u nomad other", {}, "other"),
        ("PATH=/sbin -- nomad", {}, "nomad"),
        ("-u", {}, ""),
        ("-e nomad", {}, ""),
    ],
)  # fmt: skip
def test_the_options_of_sudo_are_not_taken_for_its_command(line, variables, command):
    assert command_of_sudo(line.split()) == (variables, command.split())


@pytest.mark.parametrize(
    ("line", "seconds"),
    [("0.25 0.25s", 0.5), ("0", 0), ("90", 1), ("0.5m", 1), ("infinity", 1), ("nan", 1), ("-1", 1)],
)  # fmt: skip
def test_a_stubbed_sleep_takes_a_second_at_most(line, seconds):
    assert shortened_sleep_s(line.split()) == seconds


@pytest.mark.parametrize(("count", "is_kept"), [(5000, True), (5001, False)])
def test_the_whole_output_is_kept_up_to_its_limit(monkeypatch, count, is_kept):
    monkeypatch.setattr(programs, "PRINTED_BYTES_MAX", 5000)

    ran = Program(["printf", count * "x"], os.environ).finish(DEADLINE_S)

    assert ran.printed == (count * "x" if is_kept else None)
    assert ran.output == programs.OUTPUT_BYTES_MAX * "x"
