"""Tests the effect of each fault of servers in the fixtures, as a tool sees it from outside.

Each test runs in virtual time. For a release, those that do not measure time run on real servers.
"""

import asyncio
import time
from contextlib import ExitStack

import pytest

from nodestate.client import ONCE, Query, SyncClient
from nodestate.errors import NodestateError, UnreachableError
from nodestate.testing import running_cluster, simulated_cluster
from tests.waiting import until

pytestmark = pytest.mark.slow
STALE = Query(stale=True)


@pytest.fixture
def virtual():
    with simulated_cluster() as cluster:
        yield cluster


@pytest.fixture(params=["virtual", pytest.param("real", marks=pytest.mark.release)])
def cluster(request):
    with (
        simulated_cluster()
        if request.param == "virtual"
        else running_cluster(3) as made
    ):
        yield made


def write(url, name):
    """Register a machine through one server, and return how long that took."""
    began_s = time.monotonic()
    with SyncClient(url, retries=ONCE) as tool:
        tool.nodes.register_external({"Name": name})
    return time.monotonic() - began_s


def names_at(url, query=STALE):
    with SyncClient(url, retries=ONCE) as tool:
        return {one.name for one in tool.nodes.list(query)}


def serves(url):
    with SyncClient(url, retries=ONCE) as tool:
        try:
            return tool.status.health().ok
        except UnreachableError:
            return False


def assert_all_have(cluster, *names):
    assert [names_at(url) >= set(names) for url in cluster.urls] == [True] * len(
        cluster.urls
    )


@pytest.mark.parametrize("one_way", [False, True])
def test_a_partitioned_leader_is_replaced_and_catches_up(cluster, one_way):
    with cluster.partition("leader", one_way=one_way) as old:
        assert cluster.leader() != old
        until(lambda: write(cluster.leader(), "meanwhile"))
        until(lambda: not serves(old))

    assert_all_have(cluster, "meanwhile")


def test_a_partition_of_leader_and_follower_takes_out_only_the_follower(virtual):
    leader = virtual.leader()

    with virtual.partition("follower", "leader") as follower:
        virtual.add_node(Name="meanwhile")
        time.sleep(10)
        assert virtual.leader() == leader
        assert [url for url in virtual.urls if not serves(url)] == [follower]
        assert names_at(follower) == set()
        assert len(virtual.every_state()) == 1

    assert_all_have(virtual, "meanwhile")


def test_a_follower_that_cannot_send_still_receives(virtual):
    with virtual.partition("follower", "leader", one_way=True) as follower:
        time.sleep(20)  # its connection has broken by now
        write(virtual.leader(), "received")
        with pytest.raises(NodestateError):
            write(follower, "held")

        assert names_at(follower) == {"received"}


def test_a_write_through_a_follower_that_hears_nothing_is_applied_without_an_answer(
    virtual,
):
    leader = virtual.leader()
    follower = next(url for url in virtual.urls if url != leader)

    with virtual.partition(leader, follower, one_way=True):
        with pytest.raises(NodestateError, match="unknown"):
            write(follower, "applied")

        assert names_at(leader) == {"applied"}


def test_a_write_outlasts_a_short_cut(virtual):
    leader = virtual.leader()
    with (
        virtual.partition("follower", "leader") as follower,
        SyncClient(follower) as tool,
    ):
        (fault,) = virtual.servers.faults

        async def write_and_heal():
            writing = asyncio.create_task(
                tool.asynchronous.nodes.register_external({"Name": "a"})
            )
            await asyncio.sleep(0.7)
            await virtual.servers.end(fault)
            await writing

        began_s = time.monotonic()
        tool.run(write_and_heal())

        assert time.monotonic() - began_s == pytest.approx(0.8, abs=0.1)
        assert names_at(leader) == {"a"}


def test_a_slow_link_of_the_leader_delays_writes(cluster):
    with cluster.slow_link("leader", seconds=0.05) as slow:
        # On a busy machine, real servers may elect another leader, which is then fast.
        until(lambda: write(slow, f"n{time.monotonic()}") >= 0.05)


def test_a_slow_link_delays_writes_by_one_or_two_delays_and_keeps_the_leader(virtual):
    with virtual.slow_link("leader", seconds=0.3) as leader:
        took_s = [write(url, f"n{n}") for n, url in enumerate(virtual.urls)]
        time.sleep(10)
        assert virtual.leader() == leader

    assert [0.3 <= one < 0.7 for one in took_s] == [True] * 3
    assert write(leader, "after") < 0.1


def test_a_follower_on_a_very_slow_link_holds_up_no_other_block(virtual):
    with virtual.slow_link("follower", seconds=60) as slow:
        time.sleep(10)
        with virtual.skew_clock("follower", seconds=1) as other:
            assert (serves(slow), serves(other)) == (False, True)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_the_majority_hides_one_slow_disk_but_not_two(virtual, role):
    with virtual.slow_disk(role, seconds=0.5) as first:
        # A slow follower hears of a commit only with the next heartbeat.
        assert [write(url, f"n{n}") < 0.2 for n, url in enumerate(virtual.urls)] == [
            True
        ] * 3
        with virtual.slow_disk("follower", seconds=0.5) as second:
            assert second != first
            assert 0.5 <= write(virtual.leader(), "slow") < 0.6


def test_slow_disks_without_a_name_are_a_majority_and_delay_a_write(cluster):
    with cluster.slow_disk(seconds=0.1):
        assert len(cluster.servers.faults) == 2
        assert until(lambda: write(cluster.leader(), f"n{time.monotonic()}")) >= 0.1
    assert cluster.servers.faults == []


def test_a_leader_with_a_slow_disk_can_be_killed(virtual):
    with (
        virtual.slow_disk("leader", seconds=0.2) as slow,
        virtual.kill("leader") as killed,
    ):
        assert slow == killed != virtual.leader()


@pytest.mark.parametrize("kind", ["fill_disk", "fail_disk"])
def test_a_server_with_a_bad_disk_stops_at_its_next_write_and_comes_back(cluster, kind):
    with getattr(cluster, kind)("server1") as bad:
        until(lambda: write(cluster.urls[1], "meanwhile"))
        until(lambda: not cluster.processes[0].is_running)
        assert not serves(bad)
        assert cluster.leader() != bad

    assert_all_have(cluster, "meanwhile")
    reason = "No space left on device" if kind == "fill_disk" else "Input/output error"
    assert reason in log_of(cluster.processes[0])


def test_a_server_comes_back_if_the_end_of_its_bad_disk_is_cancelled(
    virtual, monkeypatch
):
    async def cancelled():
        raise asyncio.CancelledError

    async def end(fault):
        with pytest.raises(asyncio.CancelledError):
            await virtual.servers.end(fault)

    process = virtual.processes[0]
    with virtual.fail_disk("server1"):
        until(lambda: write(virtual.urls[1], "meanwhile") and not process.is_running)
        proxy = virtual.servers.proxies[process]
        monkeypatch.setattr(proxy, "refuse_until_back", cancelled)

        virtual._loop.run(end(*virtual.servers.faults))

        assert process.is_running


def log_of(process):
    return process.log_text() if process.has_pid else process.log_tail()


def test_a_block_that_ends_right_after_the_failed_write_leaves_a_server_that_lasts(
    cluster,
):
    with cluster.fail_disk("server1"):
        until(lambda: cluster.add_node(Name="first"))

    cluster.add_node(Name="second")
    with cluster.kill("server2"):
        until(lambda: write(cluster.url, "third"))


def test_a_bad_disk_without_a_write_stops_nothing_and_doctor_shows_a_full_one(virtual):
    time.sleep(5)  # the first leader's entries are written
    with virtual.fill_disk("leader") as leader:
        time.sleep(10)

        (finding,) = [
            x for x in virtual.client.status.doctor().findings if x.check == "disk"
        ]
        assert (virtual.leader(), finding.severity) == (leader, "critical")


def test_no_acknowledged_write_is_lost_when_all_disks_fail(virtual):
    write(virtual.url, "before")

    with ExitStack() as blocks:
        for url in virtual.urls:
            blocks.enter_context(virtual.fail_disk(url))
        with pytest.raises(NodestateError):
            write(virtual.url, "never acknowledged")

    assert_all_have(virtual, "before")


def test_only_a_majority_of_wrong_clocks_moves_the_time(virtual):
    def ahead_s(name):
        return virtual.add_node(Name=name).events[0].timestamp.ns / 1e9 - time.time()

    with virtual.skew_clock("leader", seconds=3600):
        assert ahead_s("one") == pytest.approx(0, abs=2)
        with virtual.skew_clock("follower", seconds=3600):
            assert ahead_s("two") == pytest.approx(3600, abs=2)
    assert ahead_s("none") == pytest.approx(0, abs=2)
    # Without a name, the fault goes to a majority of which no server is down.
    with virtual.kill("follower"), virtual.skew_clock(seconds=3600) as url:
        assert ahead_s("unnamed") == pytest.approx(3600, abs=2)
        assert url == virtual.leader()


def test_wiping_all_servers_in_turn_loses_nothing(cluster):
    cluster.client.variables.put("oven", {"heat": "high"})
    members_index = cluster.client.operator.raft_configuration().index

    for number, url in enumerate(cluster.urls):
        cluster.add_node(Name=f"n{number}")
        assert cluster.wipe(url) == url

    assert_all_have(cluster, "n0", "n1", "n2")
    assert cluster.client.variables.read("oven").items == {"heat": "high"}
    # Each server came back with a new data directory: one entry took its vote, and one gave it back.
    assert cluster.client.operator.raft_configuration().index >= members_index + 6


def test_a_wipe_is_refused_during_another_fault_and_without_all_members(virtual):
    with (
        virtual.slow_disk("server2", seconds=1),
        pytest.raises(RuntimeError, match="server2 is on a slow"),
    ):
        virtual.wipe("server1")
    virtual.client.operator.remove_peer(server_id="server3")
    with pytest.raises(RuntimeError, match="the members are server1, server2"):
        virtual.wipe("server1")


def test_a_wipe_needs_no_token():
    with simulated_cluster(settings={"acl_enabled": True}) as cluster:
        secret = cluster.client.acl.bootstrap().secret_id

        with SyncClient(cluster.wipe("leader"), token=secret) as manager:
            assert manager.acl.own_token().type == "management"


def test_heal_adds_a_removed_server_again(cluster):
    cluster.client.operator.remove_peer(server_id="server3")

    cluster.heal()

    members = cluster.client.operator.raft_configuration().servers
    assert [one.voter for one in members] == [True] * 3


def test_a_bad_fault_is_refused_and_changes_nothing(virtual):
    with (
        pytest.raises(ValueError, match="both ends"),
        virtual.partition("server1", virtual.url),
    ):
        pass
    with (
        pytest.raises(ValueError, match="no server 'boss'"),
        virtual.slow_link("server1", "boss", seconds=1),
    ):
        pass
    with pytest.raises(ValueError, match="a delay of -1 seconds"):
        virtual.slow_disk(seconds=-1)

    assert virtual.is_whole


def test_equal_faults_in_nested_blocks_each_end_on_their_own(virtual):
    with virtual.pause("server1"):
        with virtual.pause("server1"):
            pass
        assert [one.kind for one in virtual.servers.faults] == ["pause"]
