"""Tests the `local` commands that inject and heal faults, with sleeping processes in
place of servers.
"""

import math
from contextlib import contextmanager
from errno import ENOSPC
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import psutil
import pytest

from nodestate.local import breaking, cluster as local, fault_list
from nodestate.local.breaking import inject, wipe
from nodestate.local.cluster import (
    LOCK_NAME,
    LocalCluster,
    start_request,
    write_configs,
)
from nodestate.local.ending import ClusterError
from nodestate.local.fault_list import switches_of
from nodestate.local.faults import ServerFault
from nodestate.local.healing import end_overdue, heal, restart, resume
from nodestate.local.members import MemberReport
from nodestate.local.probe import (
    NO_ANSWER,
    ServerAnswer,
    Standing,
    ask_server,
    open_session,
)
from tests.local.pretending import pretending
from tests.scripted_server import Answer, scripted_server
from tests.waiting import until


@pytest.fixture
def pretend(tmp_path, monkeypatch):
    with pretending(tmp_path, monkeypatch) as make:
        yield make


def hit(cluster, kind, *servers, for_s=None, **options):
    return inject(cluster, ServerFault(kind, *servers, **options), for_s)


def let_time_pass(cluster, now_s=math.inf):
    """Do what `up` does: end the faults that are overdue, and start servers at a request."""
    pids = cluster.pids()
    end_overdue(cluster, pids, now_s)
    for files in cluster.servers:
        if start_request(files).exists():
            cluster.wait_for_start(files, pids.get(files.name))


def fail_a_write(cluster, name):
    switches_of(cluster.find(name)).has_failed = True


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_resume_by_role_finds_the_server_that_had_the_role_when_paused(pretend, role):
    cluster = pretend(5)
    hit(cluster, "pause", "leader")
    hit(cluster, "pause", "follower")
    assert cluster.states == ["server1 is paused", "server5 is paused"]

    resume(cluster, role)

    assert [one.server for one in cluster.faults()] == [
        "server5" if role == "leader" else "server1"
    ]


def test_resume_leader_skips_a_former_leader_that_is_isolated_but_not_paused(pretend):
    cluster = pretend(5)
    hit(cluster, "isolate", "leader")
    hit(cluster, "pause", "leader")

    resume(cluster, "leader")

    assert cluster.states == ["server1 is isolated"]


def test_heal_by_role_clears_all_faults_of_that_server_only(pretend):
    cluster = pretend(5)
    hit(cluster, "isolate", "leader")
    hit(cluster, "kill", "server1")
    hit(cluster, "pause", "follower")
    assert cluster.states[:2] == ["server1 is down", "server1 is isolated"]

    heal(cluster, "leader")

    assert cluster.states == ["server5 is paused"]
    assert cluster.awaited == ["server1", "server2", "server3", "server4"]
    assert cluster.said[-1] == "healed server1"


def test_healing_one_server_of_a_minority_waits_for_no_leader(pretend):
    cluster = pretend()
    for name in cluster.pids():
        hit(cluster, "isolate", name)

    heal(cluster, "server2")

    assert cluster.awaited is None
    assert "no majority" in cluster.said[-1]


def test_a_role_without_a_recorded_fault_resolves_to_its_current_holder(pretend):
    cluster = pretend()
    hit(cluster, "kill", "leader")
    assert cluster.find_broken("leader").name == "server1"
    heal(cluster)
    hit(cluster, "kill", "server1")

    assert cluster.find_broken("leader").name == "server2"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("act", "said"),
    [
        (lambda one: resume(one, "server3"), "server3 is not paused"),
        (lambda one: resume(one, "server2"), "server2 is not paused"),
        (lambda one: hit(one, "pause", "server1"), "server1 is already paused"),
        (lambda one: hit(one, "isolate", "server2"), "server2 is already isolated"),
        (lambda one: heal(one, "server3"), "server3 has no fault"),
    ],
)
def test_a_redundant_fault_or_heal_command_only_warns(pretend, act, said):
    cluster = pretend()
    hit(cluster, "pause", "server1")
    hit(cluster, "isolate", "server2")

    act(cluster)

    assert cluster.said[2:] == [f"Warning: {said}"]
    assert cluster.states == ["server1 is paused", "server2 is isolated"]


def test_resume_by_role_only_warns_if_no_server_is_paused(pretend):
    cluster = pretend()
    hit(cluster, "isolate", "server3")

    resume(cluster, "leader")

    assert cluster.said[-1] == "Warning: server1 is not paused"


@pytest.mark.parametrize(
    ("act", "said"),
    [
        (lambda one: resume(one, "leader"), "server3 is not paused; server1 is paused"),
        (lambda one: heal(one, "leader"), "server3 has no fault; server1 is paused; server2 is"),
        (lambda one: [hit(one, "isolate", "follower") for _ in range(4)], "no follower"),
        (lambda one: [hit(one, "isolate", "leader") for _ in range(2)], "no leader"),
    ],
)  # fmt: skip
def test_a_role_that_resolves_to_no_matching_server_is_an_error(pretend, act, said):
    cluster = pretend(5)
    hit(cluster, "pause", "server1")
    hit(cluster, "isolate", "server2")

    with pytest.raises(ClusterError, match=said):
        act(cluster)


def test_a_killed_server_counts_as_down_before_it_is_reaped(pretend):
    cluster = pretend(1)
    pids = cluster.pids()

    psutil.Process(pids["server1"]).kill()

    until(lambda: cluster.faults(pids) == [ServerFault("kill", "server1")])


def test_a_lone_server_cannot_be_isolated(pretend):
    with pytest.raises(ClusterError, match="no peers"):
        hit(pretend(1), "isolate", "leader")


def test_a_server_that_was_started_by_hand_cannot_be_isolated(pretend):
    with pytest.raises(ClusterError, match="not started by `nodestate up`"):
        hit(pretend(is_kept=False), "isolate", "server1")


def test_injected_isolation_is_cleared_when_up_starts_or_stops(pretend, monkeypatch):
    cluster = pretend()
    monkeypatch.setattr(cluster, "check_ports", lambda: None)
    hit(cluster, "isolate", "server1")

    with cluster.kept(fresh=False):
        assert cluster.states == []
        hit(cluster, "isolate", "server2")

    assert [one.name for one in cluster.faults_path.parent.iterdir()] == [LOCK_NAME]


def test_status_and_down_on_a_stopped_cluster_create_no_file(tmp_path):
    """`up` removes its directory while `local down` is still at work."""
    configs = write_configs(tmp_path, 3, 4646, has_rpc=False)
    cluster = LocalCluster(configs, tmp_path, print)

    assert cluster.faults()[0] == ServerFault("kill", "server1")
    cluster.down()

    assert sorted(tmp_path.iterdir()) == configs


def test_a_server_is_paused_although_the_disk_is_full(pretend, monkeypatch):
    cluster = pretend()
    monkeypatch.setattr(
        fault_list, "put_json", Mock(side_effect=OSError(ENOSPC, "full"))
    )

    hit(cluster, "pause", "server1")

    assert cluster.states == ["server1 is paused"]
    for kind, for_s in (("isolate", None), ("pause", 5)):
        with pytest.raises(OSError, match="full"):
            hit(cluster, kind, "server2", for_s=for_s)
    assert cluster.states == ["server1 is paused"]
    heal(cluster)
    assert cluster.states == []


def test_a_partition_of_two_followers_chooses_two_servers(pretend):
    cluster = pretend()

    hit(cluster, "partition", "follower", "follower")

    assert cluster.said == [
        "server3 is cut off from server2",
        "The majority hides this until an election: neither server leads.",
    ]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("servers", "state"),
    [
        (("follower", "server3"), "server2 is cut off from server3"),
        (("server3", "follower"), "server3 is cut off from server2"),
    ],
)
def test_a_follower_at_one_end_of_a_link_is_not_the_other_end(pretend, servers, state):
    cluster = pretend()

    hit(cluster, "partition", *servers)

    assert cluster.states == [state]


def test_a_link_to_a_follower_twice_is_two_links(pretend):
    cluster = pretend()

    for _ in range(2):
        hit(cluster, "slow_link", "leader", "follower", by_s=1)

    assert [one.other for one in cluster.faults()] == ["server3", "server2"]


def test_a_follower_is_found_although_each_has_a_fault(pretend):
    cluster = pretend()
    hit(cluster, "partition", "follower", "follower")

    assert cluster.find("follower").name == "server3"


def test_a_link_from_a_server_to_itself_is_refused(pretend):
    cluster = pretend()

    with pytest.raises(ClusterError, match="server1 is at both ends"):
        hit(cluster, "partition", "leader", "server1")

    assert cluster.states == []


def test_a_slow_leader_still_leads_and_each_follower_is_another_one(pretend):
    cluster = pretend()

    for role in ("leader", "follower", "follower"):
        hit(cluster, "slow_disk", role, by_s=1)

    assert [switches_of(one).sync_delay_s for one in cluster.servers] == [1, 1, 1]
    assert cluster.find("leader").name == "server1"


def test_a_leader_that_is_cut_from_each_peer_is_not_the_leader(pretend):
    cluster = pretend()

    for other in ("server2", "server3"):
        hit(cluster, "partition", "server1", other)

    assert cluster.find("leader").name == "server2"


def test_the_same_fault_again_replaces_the_earlier_one_and_its_time(pretend):
    cluster = pretend(1)
    hit(cluster, "slow_disk", "server1", by_s=1, for_s=5)

    hit(cluster, "slow_disk", "server1", by_s=2)
    let_time_pass(cluster)

    assert cluster.said[0] == "server1 is on a slow disk (1s), 5s left"
    assert cluster.states == ["server1 is on a slow disk (2s)"]
    assert switches_of(cluster.servers[0]).sync_delay_s == 2


@pytest.mark.parametrize("word", ["server3", "follower"])
def test_healing_either_end_of_a_partition_ends_it(pretend, word):
    cluster = pretend()
    hit(cluster, "partition", "leader", "follower")

    heal(cluster, word)

    assert (cluster.states, cluster.said[-1]) == ([], "healed server3")


def test_healing_one_server_does_not_wait_for_servers_that_are_hindered(pretend):
    cluster = pretend()
    hit(cluster, "skew_clock", "server1", by_s=60)
    hit(cluster, "slow_disk", "server2", by_s=60)
    hit(cluster, "pause", "server3")
    heal(cluster, "server3")
    assert cluster.awaited == ["server1", "server3"]

    cluster.awaited = None
    hit(cluster, "slow_link", "server2", "server3", by_s=60)
    heal(cluster, "server1")
    assert (cluster.awaited, cluster.said[-1]) == (None, "healed server1")


def test_without_a_leader_no_server_is_taken_for_removed(pretend):
    cluster = pretend()
    cluster.members = {}

    heal(cluster, "server3")

    assert cluster.said == ["Warning: server3 has no fault"]


def test_a_removed_server_has_something_to_heal(pretend):
    cluster = pretend()
    del cluster.members["server3"]

    heal(cluster, "server3")

    assert cluster.said == ["healed server3"]


@pytest.mark.parametrize("kind", ["kill", "pause", "isolate"])
def test_a_fault_ends_when_its_time_is_over_and_not_before(pretend, kind):
    cluster = pretend(2)
    fault = hit(cluster, kind, "server1", for_s=10)
    hit(cluster, "fail_disk", "server2")

    let_time_pass(cluster, fault.ends_at_s - 0.001)
    assert cluster.faults()[0] == fault
    assert cluster.said[0].endswith((", for 10s", ", 10s left"))

    let_time_pass(cluster, fault.ends_at_s)
    until(lambda: cluster.states == ["server2 is on a failing disk"])
    assert not switches_of(cluster.servers[1]).has_failed


def test_a_fault_may_be_over_before_its_command_has_ended(pretend, monkeypatch):
    @contextmanager
    def locked_until_the_time_is_over():
        yield
        cluster.injected.put([])

    cluster = pretend()
    monkeypatch.setattr(cluster.injected, "locked", locked_until_the_time_is_over)

    hit(cluster, "partition", "leader", for_s=10)

    assert cluster.said == ["server1 is cut off from the other servers, 10s left"]


@pytest.mark.parametrize("mend", [heal, resume, restart])
def test_the_time_of_a_mended_fault_does_not_end_a_later_one(pretend, mend):
    cluster = pretend(1)
    hit(cluster, "pause", "server1", for_s=10)
    mend(cluster, "server1")
    psutil.Process(cluster.pid_of("server1")).suspend()
    until(lambda: cluster.states)

    let_time_pass(cluster)

    assert cluster.states == ["server1 is paused"]


def test_a_server_that_is_down_takes_no_new_fault_but_a_new_end(pretend):
    cluster = pretend(1)
    hit(cluster, "kill", "server1")

    with pytest.raises(ClusterError, match="server1 is not running"):
        hit(cluster, "fail_disk", "server1")
    hit(cluster, "kill", "server1", for_s=10)
    assert cluster.said[-1] == "server1 is down, 10s left"
    let_time_pass(cluster)

    assert cluster.states == []


def test_a_restart_keeps_other_faults_and_names_them(pretend):
    cluster = pretend(2)
    hit(cluster, "isolate", "server1")
    hit(cluster, "kill", "server1")
    paused = hit(cluster, "pause", "server2", for_s=10)

    restart(cluster, "server1")

    assert cluster.said[-1] == "Warning: server1 is isolated"
    assert cluster.faults()[1:] == [paused]
    assert not start_request(cluster.servers[0]).exists()


@pytest.mark.parametrize("end", [heal, let_time_pass])
@pytest.mark.parametrize("has_failed", [True, False])
def test_the_end_of_a_disk_fault_restarts_a_server_that_has_failed_but_still_runs(
    pretend, end, has_failed
):
    cluster = pretend(1)
    before = cluster.pid_of("server1")
    hit(cluster, "fill_disk", "server1", for_s=10)
    switches = switches_of(cluster.servers[0])
    switches.has_failed = has_failed

    end(cluster)

    assert (cluster.pid_of("server1") != before) == has_failed
    assert (switches.disk_errno, switches.has_failed) == (0, False)


@pytest.mark.parametrize("lasting", ["kill", "fail_disk"])
def test_a_failed_server_is_not_restarted_while_another_fault_keeps_it_down(
    pretend, lasting
):
    cluster = pretend(1)
    hit(cluster, "fill_disk", "server1", for_s=10)
    fail_a_write(cluster, "server1")
    hit(cluster, lasting, "server1")

    end_overdue(cluster, cluster.pids(), math.inf)

    assert not start_request(cluster.servers[0]).exists()


def test_a_restarted_server_is_not_killed_for_a_write_that_it_failed_earlier(pretend):
    cluster = pretend(1)
    hit(cluster, "fill_disk", "server1", for_s=10)
    fail_a_write(cluster, "server1")
    hit(cluster, "kill", "server1")
    let_time_pass(cluster)
    restart(cluster, "server1")
    pids = cluster.pids()

    hit(cluster, "slow_disk", "server1", by_s=1, for_s=10)
    let_time_pass(cluster)

    assert cluster.pids() == pids


def test_faults_change_only_under_the_lock_and_up_does_not_wait_for_it(pretend):
    cluster = pretend(1)
    hit(cluster, "fail_disk", "server1", for_s=10)

    with cluster.injected.locked():
        let_time_pass(cluster)
        with pytest.raises(ClusterError, match="another command"):
            cluster.injected.locked(wait_s_max=0.01).__enter__()
        assert cluster.states == ["server1 is on a failing disk"]
    let_time_pass(cluster)

    assert cluster.states == []


@pytest.mark.parametrize("act", [heal, restart, wipe])
def test_without_up_nothing_that_needs_a_start_is_begun(pretend, act):
    cluster = pretend(is_kept=False)
    hit(cluster, "kill", "server1")

    with pytest.raises(ClusterError, match="cannot restart"):
        act(cluster, "server1")

    assert [one.name for one in cluster.faults_path.parent.iterdir()] == [
        "injected.json"
    ]


def with_data(cluster):
    for files in cluster.servers:
        files.data_dir.mkdir()
        (files.data_dir / "identity").touch()
    return cluster


def having_data(cluster):
    return [one.name for one in cluster.servers if any(one.data_dir.iterdir())]


def test_a_wipe_empties_one_server_ends_its_faults_and_holds_the_lock_throughout(
    pretend, monkeypatch
):
    def wait_for_agreement(*_):
        assert cluster.states == ["server2 is being wiped"]
        with pytest.raises(ClusterError, match="such as `wipe`"):
            cluster.injected.locked(wait_s_max=0).__enter__()
        raise KeyboardInterrupt

    cluster = with_data(pretend())
    monkeypatch.setattr(breaking, "wait_for_agreement", wait_for_agreement)
    hit(cluster, "fail_disk", "server2")
    fail_a_write(cluster, "server2")

    with pytest.raises(KeyboardInterrupt):
        wipe(cluster, "server2")

    assert (having_data(cluster), cluster.states) == (["server1", "server3"], [])
    assert not switches_of(cluster.servers[1]).has_failed
    assert not any(cluster.faults_path.parent.glob(".*"))


@pytest.mark.parametrize(
    "reason", ["server3 is on a wrong clock", "server3 has no vote"]
)
def test_a_wipe_that_could_lose_a_write_changes_nothing(pretend, reason):
    cluster = with_data(pretend())
    pids = cluster.pids()
    if "clock" in reason:
        hit(cluster, "skew_clock", "server3", by_s=1)
    else:
        cluster.members["server3"] = MemberReport(has_leader=True)

    with pytest.raises(ClusterError, match=f"could lose writes: {reason}"):
        wipe(cluster, "server1")

    assert (having_data(cluster), cluster.pids()) == (cluster.names, pids)


def test_the_only_server_is_never_wiped(pretend):
    cluster = with_data(pretend(1))

    with pytest.raises(ClusterError, match="needs two other servers"):
        wipe(cluster, "leader")

    assert having_data(cluster) == ["server1"]


async def test_the_status_keeps_a_slow_servers_role_and_names_each_fault(
    pretend, monkeypatch
):
    cluster = pretend()
    cluster.injected.put(
        [ServerFault("slow_disk", "server1", by_s=1), ServerFault("isolate", "server2")]
    )
    answers = [
        ServerAnswer(cluster.servers[0].peer),
        ServerAnswer(),
        ServerAnswer(problem="not healthy: not a member of the cluster"),
    ]
    monkeypatch.setattr(local, "ask_standing", AsyncMock(return_value=Standing()))
    monkeypatch.setattr(local, "ask_server", AsyncMock(side_effect=answers))

    standings, lines = await cluster.ask_all()

    assert [one.role for one in standings] == ["leader", "isolated", "removed"]
    assert lines == [
        "server1 is on a slow disk (1s)",
        "server2 is isolated",
        "server3: not healthy: not a member of the cluster",
    ]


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
