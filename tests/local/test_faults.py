"""Tests the `local` commands that inject and heal faults, with sleeping processes in
place of servers.
"""

import subprocess
import sys
from contextlib import ExitStack
from errno import ENOSPC
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import psutil
import pytest

from nodestate.local import cluster as local
from nodestate.local.cluster import LOCK_NAME, LocalCluster, write_configs
from nodestate.local.ending import ClusterError
from nodestate.local.probe import (
    NO_ANSWER,
    ServerAnswer,
    Standing,
    ask_server,
    open_session,
)
from nodestate.local.processes import tied_group
from nodestate.local.switches import SWITCHES_VARIABLE, Switches
from tests.scripted_server import Answer, scripted_server
from tests.waiting import until

SLEEPS = "import time; time.sleep(600)"
"""In place of /bin/sleep, whose environment macOS hides."""


class Pretended(LocalCluster):
    """The first server without a fault leads, and servers serve as soon as they run."""

    def __init__(self, directory, stack, count, *, is_kept=True):
        self.said = []
        configs = write_configs(directory, count, 4646, has_rpc=False)
        super().__init__(configs, directory, self.said.append)
        self.faults_path.parent.mkdir()
        self._stack = stack
        self._environment = {SWITCHES_VARIABLE: "set"} if is_kept else {}
        self._children = {}
        for files in self.servers:
            self._start(files)

    def pids(self):
        return {
            name: one.pid for name, one in self._children.items() if one.poll() is None
        }

    def _start(self, files):
        child = subprocess.Popen(
            [sys.executable, "-ISc", SLEEPS],
            env=self._environment,
            process_group=tied_group(),
        )
        self._stack.callback(self._stack.enter_context(child).kill)
        until(lambda: psutil.Process(child.pid).cmdline()[-1:] == [SLEEPS])
        self._children[files.name] = child

    async def _until_serving(self, servers):
        self.awaited = [one.name for one in servers]


@pytest.fixture
def pretend(tmp_path, monkeypatch):
    async def first(_, servers):
        return next(iter(servers), None)

    monkeypatch.setattr(local, "ask_leader", first)
    monkeypatch.setattr(local, "POLL_S", 0.001)
    with ExitStack() as stack:
        yield lambda count=3, **options: Pretended(tmp_path, stack, count, **options)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_resume_by_role_finds_the_server_that_had_the_role_when_paused(pretend, role):
    cluster = pretend(5)
    cluster.send_signal("leader", "pause")
    cluster.send_signal("follower", "pause")
    assert cluster.faults() == {"server1": ["paused"], "server5": ["paused"]}

    cluster.send_signal(role, "resume")

    assert [*cluster.faults()] == ["server5" if role == "leader" else "server1"]


def test_resume_leader_skips_a_former_leader_that_is_isolated_but_not_paused(pretend):
    cluster = pretend(5)
    cluster.isolate("leader")
    cluster.send_signal("leader", "pause")

    cluster.send_signal("leader", "resume")

    assert cluster.faults() == {"server1": ["isolated"]}


def test_heal_by_role_clears_all_faults_of_that_server_only(pretend):
    cluster = pretend(5)
    cluster.isolate("leader")
    cluster.send_signal("server1", "kill")
    cluster.send_signal("follower", "pause")
    assert cluster.faults()["server1"] == ["down", "isolated"]

    cluster.heal("leader")

    assert cluster.faults() == {"server5": ["paused"]}
    assert cluster.awaited == ["server1", "server2", "server3", "server4"]
    assert cluster.said[-1] == "healed server1"


def test_healing_one_server_of_a_minority_waits_for_no_leader(pretend):
    cluster = pretend()
    for name in cluster.pids():
        cluster.isolate(name)

    cluster.heal("server2")

    assert not hasattr(cluster, "awaited")
    assert "no majority" in cluster.said[-1]


def test_a_role_without_a_recorded_fault_resolves_to_its_current_holder(pretend):
    cluster = pretend()
    cluster.send_signal("leader", "kill")
    assert cluster.find_broken("leader").name == "server1"
    cluster.heal()
    cluster.send_signal("server1", "kill")

    assert cluster.find_broken("leader").name == "server2"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("act", "said"),
    [
        (lambda one: one.send_signal("server3", "resume"), "server3 is not paused"),
        (lambda one: one.send_signal("server2", "resume"), "server2 is not paused"),
        (lambda one: one.send_signal("server1", "pause"), "server1 is already paused"),
        (lambda one: one.isolate("server2"), "server2 is already isolated"),
        (lambda one: one.heal("server3"), "server3 has no fault"),
    ],
)
def test_a_redundant_fault_or_heal_command_only_warns(pretend, act, said):
    cluster = pretend()
    cluster.send_signal("server1", "pause")
    cluster.isolate("server2")

    act(cluster)

    assert cluster.said[2:] == [f"Warning: {said}"]
    assert cluster.faults() == {"server1": ["paused"], "server2": ["isolated"]}


def test_resume_by_role_only_warns_if_no_server_is_paused(pretend):
    cluster = pretend()
    cluster.isolate("server3")

    cluster.send_signal("leader", "resume")

    assert cluster.said[-1] == "Warning: server1 is not paused"


@pytest.mark.parametrize(
    ("act", "said"),
    [
        (lambda one: one.send_signal("leader", "resume"), "server3 is not paused; server1 is paused"),
        (lambda one: one.heal("leader"), "server3 has no fault; server1 is paused; server2 is"),
        (lambda one: one.isolate("follower"), "no follower"),
    ],
)  # fmt: skip
def test_a_role_that_resolves_to_no_matching_server_is_an_error(pretend, act, said):
    cluster = pretend()
    cluster.send_signal("server1", "pause")
    cluster.isolate("server2")

    with pytest.raises(ClusterError, match=said):
        act(cluster)


def test_a_killed_server_counts_as_down_before_it_is_reaped(pretend):
    cluster = pretend(1)
    pids = cluster.pids()

    psutil.Process(pids["server1"]).kill()

    until(lambda: cluster.faults(pids) == {"server1": ["down"]})


def test_a_lone_server_cannot_be_isolated(pretend):
    with pytest.raises(ClusterError, match="no peers"):
        pretend(1).isolate("leader")


def test_a_server_that_was_started_by_hand_cannot_be_isolated(pretend):
    with pytest.raises(ClusterError, match="not started by `nodestate up`"):
        pretend(is_kept=False).isolate("server1")


def test_injected_isolation_is_cleared_when_up_starts_or_stops(pretend, monkeypatch):
    cluster = pretend()
    monkeypatch.setattr(cluster, "check_ports", lambda: None)
    cluster.isolate("server1")

    with cluster.kept(fresh=False):
        assert cluster.faults() == {}
        cluster.isolate("server2")

    assert [one.name for one in cluster.faults_path.parent.iterdir()] == [LOCK_NAME]


def test_status_and_down_on_a_stopped_cluster_create_no_file(tmp_path):
    """`up` removes its directory while `local down` is still at work."""
    configs = write_configs(tmp_path, 3, 4646, has_rpc=False)
    cluster = LocalCluster(configs, tmp_path, print)

    assert cluster.faults()["server1"] == ["down"]
    cluster.down()

    assert sorted(tmp_path.iterdir()) == configs


def test_a_server_is_paused_although_the_disk_is_full(pretend, monkeypatch):
    cluster = pretend()
    monkeypatch.setattr(Path, "write_text", Mock(side_effect=OSError(ENOSPC, "full")))

    cluster.send_signal("server1", "pause")

    assert cluster.faults() == {"server1": ["paused"]}


def test_opening_the_fault_switches_does_not_truncate_an_existing_file(tmp_path):
    path = tmp_path / "other"
    path.write_text(text := "a file that the variable names by mistake")

    Switches(path)

    assert path.read_text() == text


async def test_a_server_whose_acls_hide_its_status_is_not_called_down(
    pretend, monkeypatch
):
    cluster = pretend()
    answers = [
        ServerAnswer(cluster.servers[0].peer),
        ServerAnswer(problem="knows no leader"),
        ServerAnswer(problem=f"{NO_ANSWER} within 2 s"),
    ]
    monkeypatch.setattr(local, "ask_standing", AsyncMock(return_value=Standing()))
    monkeypatch.setattr(local, "ask_server", AsyncMock(side_effect=answers))

    standings, _ = await cluster.ask_all()

    assert [one.role for one in standings] == ["leader", "no leader", "down"]


async def test_the_probe_of_a_server_waits_for_no_leader_and_no_quorum():
    async with scripted_server() as server, open_session() as session:
        server.on("/v1/agent/health", Answer({}))
        as_json = {"Content-Type": "application/json"}
        server.on("/v1/status/leader", Answer(b'""', headers=as_json))
        server.on("/v1/nodes", Answer([]))

        await ask_server(session, SimpleNamespace(url=server.address))

    assert server.queries("/v1/status/leader") == [{"stale": ""}]
    assert server.queries("/v1/nodes") == [{"per_page": "1", "consistent": "false"}]


async def test_an_unhealthy_server_is_described_in_words():
    health = {"server": {"ok": False, "message": "no leader"}}
    async with scripted_server() as server, open_session() as session:
        server.on("/v1/agent/health", Answer(health, status=500))

        answer = await ask_server(session, SimpleNamespace(url=server.address))

    assert answer.problem == "not healthy: no leader"
