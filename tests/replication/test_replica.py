"""Tests replicas on simulated disks and links: forming a cluster, applying entries,
requests, and stopping.
"""

import asyncio
import random
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster.simulation.sender import registration
from cluster.simulation.servers import SimulatedCluster, SimulatedServer
from cluster.simulation.storm import SETTINGS
from nodestate.errors import (
    ConfigError,
    FormationError,
    JournalError,
    OutcomeUnknownError,
    StateDisagreementError,
)
from nodestate.interfaces import Role
from nodestate.model.command import CollectGarbage, SeenNode
from nodestate.model.node import NodeKey, NodeStatus
from nodestate.raft.members import ClusterImage, decode_image, encode_image
from nodestate.raft.messages import (
    AppendEntries,
    AppendReply,
    DigestVerdict,
    Proposal,
    SnapshotReply,
    StateDigest,
    VoteReply,
)
from nodestate.replication.formation import read_first_entry
from nodestate.replication.replica import (
    STATUS_S_MAX,
    AppliedWaiters,
    ChangeWaiters,
    StatusCache,
)
from nodestate.storage.identity import IDENTITY_FILE
from tests.fakes import FakeClock, FakeMetrics, settle
from tests.fsm.saving import restoring
from tests.replication.clusters import (
    KEY,
    in_virtual_time,
    leader_of,
    register,
    running,
    servers,
    until,
    with_cluster,
)


@with_cluster()
async def test_three_empty_servers_form_one_cluster(cluster):
    await until(lambda: all(s.replica.is_caught_up() for s in servers(cluster)))
    first = {s.replica._journal.entry(1) for s in servers(cluster)}
    assert len(first) == 1
    assert not cluster.judge.violations


@with_cluster()
async def test_every_server_knows_the_cluster_id_of_the_first_entry(cluster, leader):
    formation = read_first_entry(leader.replica._journal.entry(1))

    assert {one.replica.cluster_id for one in servers(cluster)} == {
        formation.cluster_id
    }


@in_virtual_time
async def test_a_replica_that_has_not_started_counts_no_log_entries(monkeypatch):
    metrics = FakeMetrics()
    monkeypatch.setattr("cluster.simulation.servers.UnreadMetrics", lambda: metrics)

    SimulatedServer(SimulatedCluster(1, 1, SETTINGS), "server1", random.Random(1))

    assert metrics.gauges["nodestate_replication_log_entries"]() == 0


@in_virtual_time
async def test_no_cluster_forms_while_a_server_is_missing():
    cluster = SimulatedCluster(1, 3, SETTINGS)
    await cluster.start("server1")
    await cluster.start("server2")
    await asyncio.sleep(20)
    assert all(s.replica.status().term == 0 for s in servers(cluster))
    assert not servers(cluster)[0].replica.is_caught_up()

    await cluster.start("server3")
    await leader_of(cluster)
    await cluster.stop()


@in_virtual_time
async def test_a_single_server_is_ready_at_once():
    async with running(1, version=0) as cluster:
        await asyncio.sleep(0.2)
        assert cluster.leader() is not None
        status = cluster.leader().replica.status()
        assert status.is_leader
        assert status.leader_id == "server1"
        assert status.last_contact_s == 0.0


def members_of(cluster):
    leader = cluster.leader()
    return (
        {}
        if leader is None
        else {
            member.server_id: member
            for member in leader.administration.membership().members
        }
    )


@with_cluster()
async def test_a_server_with_an_emptied_directory_comes_back_as_a_learner_and_then_votes(
    cluster,
):
    """Its old votes and acknowledgements are not counted for the new one."""

    before = members_of(cluster)["server2"]
    cluster.kill("server2", has_power_loss=False)
    for name in cluster.disks["server2"].names():
        cluster.disks["server2"].remove_file(name)
    roles = []

    def is_voter_again():
        member = members_of(cluster).get("server2", before)
        if member.incarnation != before.incarnation:
            roles.append(member.is_voter)
        return roles[-1:] == [True]

    server = await cluster.start("server2")
    await until(is_voter_again)
    assert roles[0] is False
    leader = await leader_of(cluster)
    await register(leader)
    await until(lambda: server.replica.state().node(KEY) is not None)
    assert server.spawner.error is None


@pytest.mark.sweep
@pytest.mark.parametrize(
    "message",
    [
        AppendReply(2, 1, True, 5, 0, 0),
        VoteReply(2, is_granted=True),
        SnapshotReply(2, 1, 5, 5, True),
        StateDigest(5, (("nodes", b"x"),)),
    ],
)
@with_cluster()
async def test_peer_messages_count_only_from_the_members_own_incarnation(
    message, cluster, leader
):
    """An emptied directory has forgotten its promises, and must not stand in for them."""

    replica = leader.replica
    other = next(s for s in servers(cluster) if s.replica is not replica)
    counted = []
    replica.engine.deliver = lambda *told: counted.append(told)
    replica._agreement.on_digest = lambda *told: counted.append(told)
    replica.on_message(other.server_id, message)
    assert counted == [(other.server_id, message)]

    counted.clear()
    replica.peers._callers[other.server_id] = "another"
    replica.on_message(other.server_id, message)
    assert counted == []
    replica.peers._callers.clear()
    replica.on_message("server9", message)
    assert counted == []


@with_cluster()
async def test_a_snapshot_of_another_cluster_is_not_installed(leader):
    replica = leader.replica
    saved = await replica.snapshots.save(deadline_s=3.0)
    info = replica._store.newest()
    assert info.name == saved.name
    image = decode_image(info.configuration)
    other = replace(image.formation, cluster_id="another")
    foreign = replace(
        info, configuration=encode_image(ClusterImage(other, image.configuration))
    )
    with pytest.raises(JournalError, match="of another cluster"):
        replica.snapshots._install(foreign, replica.state())


@with_cluster()
async def test_a_directory_that_lost_its_log_but_not_its_identity_does_not_start(
    cluster,
):
    cluster.kill("server2", has_power_loss=False)
    for name in cluster.disks["server2"].names():
        if name != IDENTITY_FILE:
            cluster.disks["server2"].remove_file(name)
    with pytest.raises(FormationError, match="its log is gone"):
        await cluster.start("server2")


@with_cluster()
async def test_a_log_without_its_identity_does_not_start(cluster):
    cluster.kill("server2", has_power_loss=False)
    cluster.disks["server2"].remove_file(IDENTITY_FILE)
    with pytest.raises(FormationError):
        await cluster.start("server2")
    cluster.servers.pop("server2")


@with_cluster()
async def test_a_failed_sync_stops_the_server_and_the_others_go_on(cluster, leader):
    """d1, d7: what could not be synced is acknowledged by nobody."""

    cluster.disks[leader.server_id].failing["sync"] = 5
    proposing = asyncio.create_task(_propose_in_vain(leader))
    await until(lambda: leader.spawner.error is not None)
    assert isinstance(leader.spawner.error, JournalError)
    cluster.kill(leader.server_id, has_power_loss=True)
    proposing.cancel()
    new = await leader_of(cluster)
    await register(new, "n2")


async def _propose_in_vain(server):
    with suppress(OutcomeUnknownError):
        await register(server)


@with_cluster()
async def test_an_error_while_applying_stops_every_server_at_that_entry(
    cluster, leader
):
    """e1.2: nothing is skipped, nothing is tried again."""

    leader.replica.engine.propose(b"\x00 no command")
    await until(lambda: all(s.spawner.error for s in servers(cluster)))
    indexes = {s.replica.applied_index() for s in servers(cluster)}
    assert len(indexes) == 1
    assert all(isinstance(s.spawner.error, JournalError) for s in servers(cluster))


@with_cluster()
async def test_a_server_whose_state_is_not_the_majoritys_stops(leader, follower):
    replica = follower.replica
    agreement = replica._agreement
    index = replica.applied_index()
    agreement.on_applied_index(index, replica.state())
    await until(lambda: index in agreement._own)
    majority = tuple((table, b"other") for table, _ in agreement._own[index])

    replica.on_message(leader.server_id, DigestVerdict(index, majority))

    await until(lambda: follower.spawner.error is not None, timeout_s=1)
    assert isinstance(follower.spawner.error, StateDisagreementError)


@with_cluster()
async def test_a_new_connection_causes_a_tick_without_waiting_for_the_timer(
    leader, follower
):
    await settle()
    engine = leader.replica.engine
    engine.tick = Mock(wraps=engine.tick)

    leader.replica.on_connected(follower.server_id)
    await settle()

    assert engine.tick.called


@with_cluster()
async def test_observers_are_reset_by_a_restore_before_the_next_entry_is_applied(
    leader,
):
    """Whoever follows the tables' changes would else miss that entry's."""
    replica, node_counts = leader.replica, []
    *steps, last = restoring(replica.state())
    for step in steps:
        await leader.proposer.propose(step, deadline_s=3.0)
    replica.observe(
        SimpleNamespace(
            note=lambda _: None,
            reset=lambda state: node_counts.append(len(state.nodes)),
        )
    )

    await asyncio.gather(
        leader.proposer.propose(last, deadline_s=3.0), register(leader)
    )

    assert (node_counts, len(replica.state().nodes)) == ([0, 0], 1)


@with_cluster()
async def test_a_cancelled_proposal_is_still_applied_and_leaves_no_attempt(
    cluster, leader
):
    """e1.3: an entry is applied once, whoever waits for it."""

    proposing = asyncio.create_task(register(leader))
    await asyncio.sleep(0)
    proposing.cancel()
    await until(lambda: leader.replica.state().node(KEY) is not None)
    assert not cluster.errors()
    assert not leader.replica.proposals._by_id
    assert not leader.replica.proposals._by_index


@with_cluster()
async def test_a_peers_hostile_proposal_is_turned_down(cluster, leader):
    """k1.5 to k1.7: it never enters the log, where it would stop everyone."""

    last_index = leader.replica._journal.last_index()
    for kind in (0, 2, 3, 9):
        body = bytes([kind]) + b"cos\nsystem\n(S'true'\ntR."
        leader.replica.on_message("server2", Proposal(1, body))
    assert leader.replica._journal.last_index() == last_index
    assert not cluster.errors()


@with_cluster(1)
async def test_waiting_for_an_index_has_a_deadline(leader):
    replica = leader.replica
    index = replica.applied_index()
    assert await replica.wait_until_applied(index, deadline_s=0.0)
    assert not await replica.wait_until_applied(index + 1, deadline_s=0.5)
    waiting = asyncio.create_task(replica.wait_until_applied(index + 1, deadline_s=5.0))
    await leader.proposer.barrier(deadline_s=1.0)
    assert await waiting


@with_cluster()
async def test_the_status_shows_a_new_term_right_after_the_tick(cluster, leader):
    replica = leader.replica
    before = replica.status()
    newer = VoteReply(before.term + 5, is_granted=False)
    other = next(s for s in servers(cluster) if s.replica is not replica)

    replica.engine.deliver(other.server_id, newer)
    replica._tick(replica.engine)

    after = replica.status()
    assert before.is_leader
    assert not after.is_leader
    assert after.term == before.term + 5


@with_cluster()
async def test_a_leader_change_calls_the_on_change_listeners(cluster, follower):
    seen = []
    follower.replica.on_change(lambda: seen.append(follower.replica.status().leader_id))
    cluster.kill(follower.replica.status().leader_id, has_power_loss=False)
    await leader_of(cluster)
    assert None in seen
    assert seen[-1] is not None


@with_cluster(1)
async def test_applied_events_are_passed_on(leader):
    seen = []
    leader.replica.on_applied(lambda index, events: seen.append((index, events)))
    outcome = await register(leader, deadline_s=1.0)
    ((index, events),) = seen
    assert index == outcome.index
    assert events


@with_cluster(1, snapshot_entries=1000, snapshot_tail_entries=5)
async def test_the_log_is_cut_once_most_records_were_collected(leader):
    replica, seen = leader.replica, []
    for number in range(40):
        command = registration(NodeKey(f"n{number}"))
        (sent,) = command.registrations
        down = replace(sent, node=replace(sent.node, status=NodeStatus.DOWN))
        command = replace(command, registrations=(down,))
        outcome = await leader.proposer.propose(command, deadline_s=1.0)
        seen.append(SeenNode(sent.key, outcome.index))

    for part in seen[:10], seen[10:]:
        await asyncio.sleep(1)
        assert replica.snapshots.log_ends().snapshot_index == 0
        command = CollectGarbage(at_ns=1, nodes=tuple(part))
        await leader.proposer.propose(command, deadline_s=1.0)

    await until(lambda: replica.snapshots.log_ends().snapshot_index)
    assert replica.state().nodes == {}


@with_cluster(1, snapshot_entries=10, snapshot_tail_entries=1)
async def test_events_are_remembered_over_a_restart_from_a_snapshot(cluster, leader):
    for number in range(15):
        node = registration(NodeKey(f"n{number}"))
        await leader.proposer.propose(node, deadline_s=1.0)
    await until(lambda: leader.replica.snapshots.log_ends().snapshot_index)
    told = event_indexes(leader)
    assert len(told) == 1 + 15  # the first has raised the version

    cluster.kill("server1", has_power_loss=True)
    again = await cluster.start("server1")
    await until(lambda: again.replica.applied_index() >= told[-1])

    assert again.replica.event_buffer.missing_index == 0
    assert event_indexes(again) == told


@pytest.mark.slow
@with_cluster(3, snapshot_entries=10, snapshot_tail_entries=1)
async def test_a_server_that_was_sent_a_snapshot_knows_that_it_lacks_events(
    cluster, follower
):
    follower = follower.server_id
    cluster.kill(follower, has_power_loss=False)
    leader = await leader_of(cluster)
    for number in range(25):
        node = registration(NodeKey(f"n{number}"))
        await leader.proposer.propose(node, deadline_s=1.0)
    last_index = event_indexes(leader)[-1]

    again = await cluster.start(follower)
    await until(lambda: again.replica.applied_index() >= last_index)

    history, missing = (
        again.replica.event_buffer,
        again.replica.event_buffer.missing_index,
    )
    assert missing == history.skipped_index > 10
    assert event_indexes(again) == [
        index for index in event_indexes(leader) if index > missing
    ]


@with_cluster(3, snapshot_entries=10, snapshot_tail_entries=1)
async def test_an_observer_follows_a_state_that_came_with_a_snapshot(cluster, follower):
    name = follower.server_id
    cluster.kill(name, has_power_loss=False)
    leader = await leader_of(cluster)
    for number in range(25):
        node = registration(NodeKey(f"n{number}"))
        await leader.proposer.propose(node, deadline_s=1.0)
    replica = (await cluster.start(name)).replica
    states, changes = [], []
    replica.observe(SimpleNamespace(note=changes.append, reset=states.append))

    await leader.proposer.propose(registration(NodeKey("last")), deadline_s=1.0)
    await until(lambda: len(replica.state().nodes) == 26)
    await leader.proposer.propose(registration(NodeKey("later")), deadline_s=1.0)
    await until(lambda: len(replica.state().nodes) == 27)

    first, *_, installed = states
    assert installed is replica.state()
    assert installed.generation > first.generation
    assert "later" in {one.key for one in changes}


def event_indexes(server):
    return [entry.index for entry in server.replica.event_buffer.up_to(1 << 60)]


@with_cluster()
async def test_ask_leader_reaches_the_leader_from_any_server(cluster, leader, follower):
    for server in servers(cluster):
        server.replica.peer_requests.answer_with(_answer_as(server.server_id))
    for server in (follower, leader):
        answer = await server.replica.peer_requests.ask_leader(b"who?", deadline_s=1.0)
        assert answer == leader.server_id.encode() + b" who?"


def _answer_as(name):
    async def answer(question):
        return name.encode() + b" " + question

    return answer


@with_cluster()
async def test_a_question_without_an_answer_ends_as_unknown(cluster, leader, follower):
    leader.replica.peer_requests.answer_with(_never)
    with pytest.raises(OutcomeUnknownError, match=r"^outcome unknown: "):
        await follower.replica.peer_requests.ask_leader(b"?", deadline_s=0.2)
    asking = asyncio.create_task(
        follower.replica.peer_requests.ask_leader(b"?", deadline_s=60.0)
    )
    await asyncio.sleep(0.1)
    cluster.kill(leader.server_id, has_power_loss=False)
    with pytest.raises(OutcomeUnknownError, match=r"^outcome unknown: "):
        await asyncio.wait_for(asking, 5.0)


async def _never(question):
    await asyncio.sleep(3600)
    return question


@in_virtual_time
async def test_a_name_missing_from_the_servers_setting_stops_the_start():
    cluster = SimulatedCluster(1, 3, SETTINGS)
    cluster.configs["server1"] = replace(cluster.configs["server1"], name="stranger")
    with pytest.raises(ConfigError, match="'stranger' is not among servers"):
        await cluster.start("server1")


# What is found out once a moment, and again when something may have changed


class Engine:
    def __init__(self):
        self.looks = 0
        self.leader = "B"
        self.is_leading = False
        self.is_sure = True

    def role(self):
        self.looks += 1
        return Role.FOLLOWER

    def term(self):
        return 3

    def leader_id(self):
        return self.leader

    def is_leader(self):
        return self.is_leading

    def surely_leads(self):
        return self.is_leading and self.is_sure

    def state_age_s(self):
        return 0.1

    def commit_index(self):
        return 9

    def applied_index(self):
        return 8


def standing():
    clock, engine = FakeClock(), Engine()
    return StatusCache("A", clock, lambda: engine), clock, engine


def test_before_there_is_a_cluster_nobody_leads():
    status = StatusCache("A", FakeClock(), lambda: None).status()

    assert (status.server_id, status.leader_id, status.applied_index) == ("A", None, 0)


def test_the_status_is_cached_for_a_short_time():
    where, clock, engine = standing()

    first = where.status()
    engine.leader = None
    assert where.status() is first
    assert engine.looks == 1

    clock.pause(STATUS_S_MAX)
    assert where.status().leader_id is None


def test_a_leader_unsure_of_its_quorum_reports_no_leader():
    where, _, engine = standing()
    engine.is_leading, engine.is_sure = True, False
    assert where.status().leader_id is None

    engine.is_sure = True
    where.forget()
    assert where.status().leader_id == "B"


def test_forgetting_the_cached_status_shows_a_change_at_once():
    where, _, engine = standing()
    where.status()

    engine.leader = None
    where.forget()

    assert where.status().leader_id is None


# Waits for an index or a change: all end


async def test_an_applied_index_wakes_the_waiters_up_to_that_index():
    clock = FakeClock()
    waiters = AppliedWaiters(clock)
    tasks = [asyncio.create_task(waiters.wait(index, 5.0)) for index in (9, 7, 8)]
    await settle()

    waiters.wake(8)
    await settle()

    assert [task.done() for task in tasks] == [False, True, True]
    await clock.step(5.0)
    assert [await task for task in tasks] == [False, True, True]
    assert waiters._heap == []


async def test_an_index_that_is_applied_as_the_time_runs_out_ends_the_wait():
    clock = FakeClock()
    waiters = AppliedWaiters(clock)
    task = asyncio.create_task(waiters.wait(7, 5.0))
    await settle()
    (_, _, future), *_ = waiters._heap
    future.set_result(False)  # as the timer does, and the task has no turn yet

    waiters.wake(7)

    assert await task is False
    assert waiters._heap == []


async def test_a_cancelled_wait_leaves_nothing_behind():
    waiters = AppliedWaiters(FakeClock())
    task = asyncio.create_task(waiters.wait(9, 5.0))
    await settle()

    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task

    assert waiters._heap == []
    waiters.wake(9)


class CountedIndex(int):
    """An index that counts how often it is compared."""

    compared_count = 0

    def __eq__(self, other):
        CountedIndex.compared_count += 1
        return int(self) == int(other)

    def __lt__(self, other):
        CountedIndex.compared_count += 1
        return int(self) < int(other)

    __hash__ = int.__hash__


@pytest.mark.slow
@pytest.mark.parametrize("are_cancelled", [False, True])
async def test_many_waits_that_end_together_are_removed_in_linear_time(are_cancelled):
    clock, count = FakeClock(), 1000
    waiters = AppliedWaiters(clock)
    tasks = [
        asyncio.create_task(waiters.wait(CountedIndex(number), 5.0))
        for number in range(count)
    ]
    staying = asyncio.create_task(waiters.wait(7, 9.0))
    await settle()
    CountedIndex.compared_count = 0

    if are_cancelled:
        for task in tasks:
            task.cancel()
    await clock.step(5.0)

    assert all(task.done() for task in tasks)
    assert CountedIndex.compared_count < 10 * count
    assert len(waiters._heap) <= 2
    waiters.wake(7)
    assert await staying


async def test_a_change_wakes_every_change_waiter():
    clock = FakeClock()
    waiters = ChangeWaiters(clock)
    tasks = [asyncio.create_task(waiters.wait(5.0)) for _ in range(2)]
    await settle()

    waiters.wake()
    await asyncio.gather(*tasks)

    assert not waiters._futures


async def test_a_wait_for_a_change_ends_at_its_timeout():
    clock = FakeClock()
    waiters = ChangeWaiters(clock)
    task = asyncio.create_task(waiters.wait(5.0))

    await clock.step(4.9)
    assert not task.done()
    await clock.step(0.2)

    assert task.done()


@with_cluster()
async def test_a_leader_that_lags_in_applying_says_how_old_its_state_is(
    cluster, leader, follower
):
    engine = leader.replica.engine
    cluster.apply_delays_ms[leader.server_id] = 2000
    await register(follower, "n1")
    assert engine.state_age_s() == 0
    await asyncio.sleep(1)
    await register(follower, "n2")
    assert 1 < engine.state_age_s() < 1.5
    await asyncio.sleep(1)
    assert engine.state_age_s() == 0

    await register(follower, "n3")
    await asyncio.sleep(1)
    engine._follow(engine.term(), None)

    assert 1 < engine.state_age_s() < 1.5


@pytest.mark.slow
@with_cluster()
async def test_idle_servers_skip_ticks_and_the_leader_skips_no_heartbeat(
    cluster, leader
):
    heartbeat_s = leader.config.raft_heartbeat_s
    await asyncio.sleep(10 * heartbeat_s)
    engine = next(one for one in servers(cluster) if one is not leader).replica.engine
    engine.tick = Mock(wraps=engine.tick)
    engine.deliver = Mock(wraps=engine.deliver)

    await asyncio.sleep(100 * heartbeat_s)

    # A heartbeat may be one tick late, which is a quarter of its interval.
    assert 79 <= engine.deliver.call_count <= 101
    assert engine.tick.call_count <= engine.deliver.call_count + 101


@with_cluster()
async def test_the_messages_of_a_peer_that_is_too_old_are_dropped(leader, follower):
    term = follower.replica.status().term
    follower.replica.peers.too_old.add("old")

    follower.replica.on_message("old", AppendEntries(term + 1, 0, 0, 0, 1, ()))
    await asyncio.sleep(0.1)

    assert follower.replica.status().leader_id == leader.server_id
    assert follower.replica.status().term == term
