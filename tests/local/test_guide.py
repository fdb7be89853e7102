"""The page "Break a local cluster", and the faults that it only names, on a real `up`."""

import json
import re
import shlex
from urllib.request import urlopen

import pytest

from tests.cli.conftest import run_command
from tests.local.running import running_up
from tests.test_documentation import commands_of
from tests.waiting import until

PAGE = "docs/start/break-a-cluster.md"
ELECTION = r"server\d leads, after \d+\.\d s without a leader"

pytestmark = [pytest.mark.slow, pytest.mark.unforked]


@pytest.fixture(scope="module")
def up(tmp_path_factory):
    program, command, *flags = commands_of(PAGE)[0][0].split()
    assert (program, command) == ("nodestate", "up")
    with running_up(tmp_path_factory.mktemp("up"), *flags) as running:
        yield running


def run(up, line):
    first, second, _ = up.addresses.split(",")
    words = shlex.split(line.replace("http://127.0.0.1:5646", second), comments=True)
    ran = run_command(words[1:], environment={"NODESTATE_ADDR": first})
    assert ran.code == ("# exits with 1" in line), (line, ran)
    return ran.out + ran.err


def column(table, key, value):
    rows = [line.split() for line in table.splitlines()[1:4]]
    return {row[key]: row[value] for row in rows}


def faults_for_the_page(up):
    with urlopen(f"{up.addresses.split(',')[1]}/v1/metrics/servers") as answer:
        return [one.get("Fault", "") for one in json.load(answer)]


def test_the_page_shows_a_partition_a_refused_write_and_the_healing(up):
    commands = [command for command, _ in commands_of(PAGE)]
    _, isolate, status, refused, accepted, stale, heal, read, silence, revive = commands

    assert run(up, f"{read} -verbose").count(" 198.18.0.") == 3
    run(up, isolate)
    assert column(run(up, status), 0, 1)["server1"] == "isolated"
    until(lambda: re.search("server1: .*no leader", run(up, status)))
    until(lambda: faults_for_the_page(up) == ["isolated", "", ""])
    assert "server1 is isolated\n" in up.output()
    assert "No cluster leader" in run(up, refused)
    run(up, accepted)
    assert "ineligible" not in run(up, stale)

    run(up, heal)
    assert column(run(up, read), 3, 6) == {
        "simulated-00000": "eligible",
        "simulated-00001": "ineligible",
        "simulated-00002": "eligible",
    }
    until(lambda: "server1 serves again\n" in up.output())
    assert faults_for_the_page(up) == ["", "", ""]

    for command, expected in ((silence, "down"), (revive, "ready")):
        assert run(up, command) in up.output()
        assert "already" in run(up, command)
        consistent = f"{read} -filter 'Status == {expected}'"
        until(lambda asked=consistent: "simulated-00002" in run(up, asked))


def test_a_paused_leader_is_resumed_as_leader_after_an_election(up):
    before = len(up.output())
    name = run(up, "nodestate local pause leader").split()[1].rstrip(",")
    until(lambda: f"{name} is paused\n" in up.output()[before:])
    until(lambda: re.search(ELECTION, up.output()[before:]))
    status = run(up, "nodestate local status # exits with 1")
    assert column(status, 0, 1)[name] == "paused"

    assert run(up, "nodestate local resume leader").startswith(f"resume {name},")

    until(lambda: f"{name} serves again\n" in up.output()[before:])
