"""`node watch`; test_probe.py has it under faults, beside a prober."""

import asyncio
import json
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from nodestate.cli.inventory import node_watch
from nodestate.cli.inventory.notices import changes_between
from nodestate.cli.session import CommandError
from nodestate.model.command import DeleteTokens
from nodestate.model.node import Node
from nodestate.testing import simulated_cluster
from tests.api.aclworld import bootstrapped
from tests.api.conftest import running_api
from tests.build import external_body
from tests.cli.conftest import run_command
from tests.cli.lasting import RESTFUL, lasting, start, stop
from tests.waiting import soon


@pytest.fixture
def program(monkeypatch):
    """Stand in for the user's command: it takes `seconds`, and exits with `codes` in turn."""
    known = SimpleNamespace(inputs=[], codes=[], seconds=0, is_running=False)

    async def communicate(content):
        known.inputs.append([line[21:] for line in content.decode().splitlines()])
        await asyncio.sleep(known.seconds)

    @asynccontextmanager
    async def running(*_, **__):
        assert not known.is_running
        known.is_running = True
        try:
            code = known.codes.pop(0) if known.codes else 0
            yield SimpleNamespace(communicate=communicate, returncode=code)
        finally:
            known.is_running = False

    monkeypatch.setattr(node_watch, "running", running)
    return known


def test_each_kind_of_change_gets_a_line_and_no_other_does():
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        nodes = cluster.client.nodes
        cluster.add_node(External=True, Name="a", Status="down")
        cluster.add_node(External=True, Name="b")
        cluster.add_node(External=True, Name="other", Status="down", NodeClass="lab")
        with lasting(cluster, "node watch -filter", 'NodeClass != "lab"') as (out, err):
            for change in (
                lambda: None,
                lambda: cluster.add_node(Name="c"),
                lambda: nodes.hold("b", "ada", reason="new\n~! disks"),
                lambda: nodes.heartbeat_external(ready=["other"], down=["b"]),
                lambda: cluster.add_node(External=True, Name="a", NodeClass="lab"),
                lambda: nodes.purge("c"),
            ):
                change()
                time.sleep(0.5)

    assert err.take() == []
    assert out.take() == [
        '"a" is down',
        '"c" has joined and is ready',
        '"b" is ineligible; held by ada (new ~! disks)',
        '"b" is down; held by ada (new ~! disks)',
        '"c" was purged',
    ]


def test_the_start_and_the_end_of_a_drain_are_changes():
    draining = Node(drain=True, scheduling_eligibility="ineligible")

    assert changes_between(Node(), draining) == ["ineligible", "draining"]
    assert changes_between(draining, Node()) == ["eligible", "drain ended"]


def test_changes_are_gathered_and_merged_until_the_command_succeeds(program):
    program.codes = [1]
    program.seconds = 2
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        report = cluster.client.nodes.heartbeat_external
        for name in "ab":
            cluster.add_node(External=True, Name=name)
        with lasting(cluster, "node watch -filter Status==down -- true") as (out, err):
            for name in "ab":
                time.sleep(1)
                report(down=[name])
            time.sleep(5)
            assert program.is_running
            report(ready=["a"])
            time.sleep(20)

    assert program.inputs == [
        ['"a" is down', '"b" is down'],
        [
            '"b" is down',
            f'"a" is ready; before that, since {out.getvalue()[:20]}: down',
        ],
    ]
    assert err.take() == ["Warning: the command exited with 1, and will be tried again"]


def test_a_full_disk_under_the_output_holds_up_no_alert(program):
    program.codes = [1]
    with (
        simulated_cluster(1, settings=RESTFUL) as cluster,
        lasting(cluster, "node watch -- true") as (out, err),
    ):
        time.sleep(1)
        out.is_full = err.is_full = True
        cluster.add_node(External=True, Name="a")
        time.sleep(20)

    assert program.inputs == [['"a" has joined and is ready']] * 2


@pytest.mark.parametrize("gather_s", [0.01, 600])
async def test_a_revoked_token_is_told_to_the_command_but_not_at_each_restart(
    program, monkeypatch, gather_s
):
    monkeypatch.setattr(node_watch, "GATHER_S", gather_s)
    program.seconds = 600
    async with running_api(acl_enabled=True) as api:
        world = await bootstrapped(api)
        await world.put("/v1/nodes", {"Node": external_body("a", Status="down")})
        await world.policy("watch", 'node { policy = "read" }')
        token = await world.token("watch")
        words = (
            f"127.0.0.1:{api.port}",
            f"node watch -token {token['SecretID']} -- true",
        )
        task, out, _ = start(*words)
        await soon(lambda: program.inputs if gather_s < 1 else out.getvalue())
        program.seconds, program.inputs = 0, []

        api.replica.apply(DeleteTokens(at_ns=1, accessor_ids=(token["AccessorID"],)))
        await api.clock.step(2)
        for ending in (task, start(*words)[0]):
            with pytest.raises(CommandError, match="403"):
                await ending

    ((waiting, last),) = program.inputs
    assert (waiting, last[:19]) == ('"a" is down', "The watch has ended")


@pytest.mark.slow
def test_a_minute_without_a_server_is_told_once_also_at_the_start(program):
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        cluster.kill_leader()
        with lasting(cluster, "node watch -- true") as (out, _):
            time.sleep(70)
            cluster.start()
            time.sleep(10)
            with cluster.pause():
                time.sleep(55)
                assert len(program.inputs) == 2
                time.sleep(30)

            assert program.inputs == [[line] for line in out.take()[:3]]
    assert [line[:11] for (line,) in program.inputs] == [
        "No server h",
        "The servers",
        "No server h",
    ]


@pytest.mark.slow
async def test_a_command_that_hangs_is_ended_and_gets_its_json_again(
    api, tmp_path, monkeypatch
):
    monkeypatch.setattr(node_watch, "GATHER_S", 0.01)
    monkeypatch.chdir(tmp_path)
    await api.register(Name="$(touch x)\n{}", Status="down")
    script = 'mkdir tried 2>/dev/null && exec sleep 600; cat >new; echo "$0 $#" >>new; mv new got'
    line = "node watch -json -command-timeout 1s -- sh -c"

    task, out, err = start(f"127.0.0.1:{api.port}", line, script, "{}")
    await soon((tmp_path / "got").exists)
    await stop(task)

    assert (tmp_path / "got").read_text() == f"{out.getvalue()}{{}} 0\n"
    told = json.loads(out.getvalue())
    assert (told["Name"], told["Changes"]) == ("$(touch x)\n{}", ["down"])
    assert "took longer than 1s" in err.getvalue()


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("-- /no/mail", "is not found"),
        ("-filter Nmae==a", "Nmae"),
        ("mail", "behind --"),
    ],
)
def test_a_watch_that_could_never_tell_is_refused_at_its_start(words, why):
    ran = run_command(["node", "watch", *words.split()])

    assert (ran.code, why in ran.err) == (1, True)
