"""Tests the faults of unmodified PySyncObj that no other file in this folder covers.

Each schedule (a fixed order of events) is labelled with the letter that our audit of PySyncObj gave
it; see `SCHEDULES` in `faults.py`.
"""

import asyncio
import random

import pytest

from nodestate.errors import CorruptRecordError, JournalError, SnapshotError
from nodestate.model.node import NodeKey
from nodestate.model.outcome import Accepted
from nodestate.raft.followers import Followers, LeaderState
from nodestate.raft.members import MemberEntry
from nodestate.raft.messages import SnapshotReply
from nodestate.replication.snapshotting import KEPT, Capture, Compactor, Limits
from nodestate.storage.journal_recovery import recover
from nodestate.storage.records import (
    RECORD_BYTES_MIN,
    LogBase,
    present_segments,
    segment_name,
)
from nodestate.storage.snapshots import SnapshotStore
from nodestate.testing.simulated.disk import MemoryDisk
from tests.build import new_state
from tests.fakes import FakeClock, FakeMetrics, settle
from tests.replication.clusters import (
    KEY,
    isolate,
    leader_of,
    register,
    until,
    with_cluster,
)
from tests.replication.fakes import HandCluster, RecordingLogger
from tests.replication.journals import (
    append_all,
    entries as entries_of,
    file_contents,
    flush,
    open_journal,
    with_files,
    writing,
)
from tests.replication.stores import meta
from tests.replication.tasks import RunningTasks

# Commit and apply


def test_a_deposed_leader_that_needs_a_snapshot_does_not_commit_its_stale_entries(
    cluster,
):
    """s1: neither pieces of it nor what is sent meanwhile speak of the old leader's tail."""
    c = cluster.elect("C")
    cluster.settle()
    cluster.isolate("C")
    for number in range(5):
        c.propose(f"lost{number}")
    c.step()
    commit_before = c.engine.commit_index()
    a = cluster.elect("A")
    for number in range(20):
        a.propose(f"good{number}")
    cluster.settle()
    a.journal.shorten(a.engine.commit_index())

    cluster.connect("A", "C")
    for _ in range(20):
        cluster.beat(a)
        # It ticks between any two messages.
        while cluster.waiting("A", "C"):
            cluster.deliver("A", "C", 1)
        cluster.deliver("C", "A")

    assert a.needed_snapshots
    assert c.engine.leader_id() == "A"
    assert c.journal.last_index() > commit_before
    assert c.engine.commit_index() == commit_before
    assert c.bodies() == []


def test_each_entry_is_applied_once_under_its_own_index():
    """e4: an entry that nobody knows shifts no index (the replica stops at it)."""
    cluster = HandCluster("A")
    a = cluster["A"]
    for _ in range(2):
        a.step()
    a.engine.propose(b"\x09 of a later version")
    a.propose("x")
    a.propose("y")

    a.step()

    last_index = a.journal.last_index()
    assert [entry.index for entry in a.applied] == list(range(1, last_index + 1))
    assert a.applied == [a.journal.entry(entry.index) for entry in a.applied]
    assert a.engine.applied_index() == last_index


@with_cluster(1)
async def test_an_entry_is_applied_once_though_its_caller_goes_at_that_moment(
    cluster, leader
):
    """e3: nobody's waiting is a reason to apply it again, here and not elsewhere."""

    engine = leader.replica.engine
    apply, applied = engine._apply, []
    proposing = asyncio.create_task(register(leader))

    def cancel_and_apply(index, body):
        proposing.cancel()
        apply(index, body)
        applied.append(index)

    engine._apply = cancel_and_apply
    await asyncio.wait([proposing])
    assert proposing.cancelled()
    await until(lambda: engine.applied_index() == engine.commit_index())
    assert not cluster.errors()
    assert applied == [engine.applied_index()]
    assert len(leader.replica.state().node(KEY).events) == 1


def test_a_restarted_follower_takes_its_commit_index_only_from_the_leader(cluster, a):
    """e5: the power took the end of every log, and not what was said to be committed."""
    for number in range(8):
        a.propose(f"v{number}")
    cluster.settle()
    assert cluster["C"].engine.commit_index() > 8
    journals = {}
    for name in "ABC":
        cluster.kill(name)
        journals[name] = cluster.killed.journal.after_crash()
        journals[name].truncate_from(4)
        journals[name].sync()
    for name in "ABC":
        cluster.restart(name, journals[name])
    a, c = cluster["A"], cluster["C"]
    for name in "AB":
        cluster.disconnect(name, "C")
    cluster.elect("A")
    cluster.disconnect("A", "B")
    cluster.connect("A", "C")
    for number in range(8):
        a.propose(f"new{number}")

    for _ in range(3):
        cluster.beat(a)
        cluster.deliver("A", "C")
        assert c.engine.applied_index() <= a.engine.commit_index()
        for reply in list(cluster.links["C", "A"]):
            # All but the acknowledgement of what is new.
            if reply.match_index < a.journal.last_index():
                cluster.deliver("C", "A", 1)
        cluster.drop("C", "A")

    assert c.journal.last_index() == a.journal.last_index()
    assert not [body for body in c.bodies() if body.startswith(b"\x00new")]


@with_cluster(1)
async def test_an_entry_that_cannot_be_applied_stops_the_server_at_each_start(
    cluster, leader
):
    """e2: it is neither passed over nor tried for ever, and serves nothing beyond it."""

    await register(leader)
    leader.replica.engine.propose(b"\x00 no command")
    for _ in range(2):
        await until(lambda: bool(cluster.errors()))
        (leader,) = cluster.servers.values()
        assert isinstance(leader.spawner.error, JournalError)
        last_index = leader.replica._journal.last_index()
        assert leader.replica.applied_index() < last_index
        cluster.kill(leader.server_id, has_power_loss=False)
        await cluster.start(leader.server_id)


def test_a_learner_that_is_not_there_yet_stops_no_writes(cluster, a):
    """j3: with one voter slow and the new member not started, the others are enough."""
    cluster.isolate("C")
    learner = MemberEntry("D", "iD", "", "", False)
    a.engine.propose_members(a.engine.configuration().with_member(learner))

    index = a.propose("goes on")
    cluster.settle(3)

    assert a.engine.commit_index() >= index
    assert a.bodies() == cluster["B"].bodies() == [b"\x00goes on"]


# Journal and snapshots


SNAPSHOT_INDEX = 10
LAST_INDEX = 40


async def filled_journal(disk):
    """Return a journal in several segments, with a term and a vote, all durable."""
    journal = open_journal(disk)
    async with writing(journal):
        journal.set_hard_state(3, "B")
        for first in range(1, LAST_INDEX + 1, 5):
            append_all(journal, entries_of(first, 5, term=3, body=bytes(200)))
            await flush(journal)
    journal.close()
    disk.kill()
    disk.lock()
    return disk


async def test_a_kill_between_a_snapshot_and_the_shortened_log_loses_nothing():
    """d6: the snapshot has its name, and the log has still all that it covers."""
    disk = await filled_journal(MemoryDisk())

    again = open_journal(disk, snapshot=LogBase(SNAPSHOT_INDEX, 3))

    assert again.last_index() == LAST_INDEX
    kept = again.entries_from(SNAPSHOT_INDEX + 1, 1 << 30)
    assert [entry.index for entry in kept] == [*range(SNAPSHOT_INDEX + 1, 41)]
    assert (again.term(), again.voted_for()) == (3, "B")


@pytest.mark.slow
@pytest.mark.parametrize("has_power_loss", [False, True])
async def test_a_kill_anywhere_in_a_compaction_loses_nothing(has_power_loss):
    """d5: at every step of it, what is above the snapshot is there again."""
    filled = file_contents(await filled_journal(MemoryDisk()))
    snapshot = LogBase(30, 3)
    removed = set()
    for turns in range(40):
        disk = with_files(filled)
        journal = open_journal(disk, snapshot=snapshot)
        async with writing(journal):
            compacting = asyncio.ensure_future(journal.compact(snapshot.index - 1))
            for _ in range(turns):
                await asyncio.sleep(0)
            if has_power_loss:
                disk.crash(random.Random(turns))
            else:
                disk.kill()
            compacting.cancel()
            await asyncio.wait([compacting])
        disk.lock()

        again = open_journal(disk, snapshot=snapshot)
        assert again.last_index() == LAST_INDEX, turns
        assert (again.term(), again.voted_for()) == (3, "B")
        assert len(again.entries_from(snapshot.index + 1, 1 << 30)) == 10
        removed.add(len(filled) - len(disk.names()))
        again.close()

    assert (
        len(removed) > 2
    )  # it was stopped at the beginning, in the middle, at the end


async def test_a_vote_that_cannot_be_read_stops_the_start():
    """c4: whichever bit of it is damaged, it is never taken for one that was not given."""
    disk = MemoryDisk()
    journal = open_journal(disk)
    async with writing(journal):
        journal.set_hard_state(7, "C")
        await flush(journal)
        vote_ends_at = journal._offset
        append_all(journal, entries_of(1, 1, term=7))
        await flush(journal)
    journal.close()
    disk.kill()
    vote_bytes = RECORD_BYTES_MIN + len(b"\x07.......\x01C")
    (name,) = [name for name in disk.names() if name == segment_name(1)]

    for bit in range(8 * (vote_ends_at - vote_bytes), 8 * vote_ends_at):
        damaged = with_files(file_contents(disk))
        damaged.flip_bit(name, bit)
        with pytest.raises(CorruptRecordError, match="replace this server"):
            recover(damaged)

    assert recover(disk).hard_state == (7, "C")


async def one_server_with_a_snapshot(cluster):
    """Let a server write a snapshot and shorten its log; return the snapshot's name."""
    server = await leader_of(cluster)
    for number in range(30):
        await register(server, f"n{number}")
    journal = server.replica._journal
    await until(lambda: journal._segments[0].number > 1)
    (name, *_) = [n for n in cluster.disks["server1"].names() if n.startswith("snap")]
    cluster.kill("server1", has_power_loss=False)
    return str(name)


SNAPSHOTS_SOON = {
    "snapshot_entries": 20,
    "snapshot_tail_entries": 2,
    "segment_bytes": 4096,
}


@pytest.mark.parametrize("is_cut", [True, False])
@with_cluster(1, **SNAPSHOTS_SOON)
async def test_a_server_whose_snapshot_is_damaged_does_not_start(is_cut, cluster):
    """g1: it never runs with an empty state, and so never leads with one."""

    name = await one_server_with_a_snapshot(cluster)
    disk = cluster.disks["server1"]
    whole = disk.read_file(name)
    if is_cut:
        disk.put_file(name, whole[: len(whole) // 2])
    else:
        disk.flip_bit(name, 4 * len(whole))
    with pytest.raises(SnapshotError, match="replace this server"):
        await cluster.start("server1")
    cluster.kill("server1", has_power_loss=False)
    disk.put_file(name, whole)
    await cluster.start("server1")
    server = await leader_of(cluster)
    assert server.replica.state().node(NodeKey("n29")) is not None


@with_cluster(1, **SNAPSHOTS_SOON)
async def test_a_server_whose_snapshot_is_gone_does_not_start(cluster):
    """e1: what it covers is nowhere else any more."""

    name = await one_server_with_a_snapshot(cluster)
    cluster.disks["server1"].remove_file(name)
    with pytest.raises(CorruptRecordError, match="replace this server"):
        await cluster.start("server1")


def test_a_snapshot_reply_does_not_advance_match_index(cluster):
    """g2: the end of its old log is not what it has installed."""
    c = cluster.elect("C")
    cluster.isolate("C")
    for number in range(30):
        c.propose(f"junk{number}")
    c.step()
    a = cluster.elect("A")
    for number in range(40):
        a.propose(f"good{number}")
    cluster.settle()
    snapshot_index = a.engine.commit_index() - 20
    a.journal.shorten(snapshot_index + 1)
    cluster.connect("A", "C")
    cluster.beat(a)
    cluster.drop("A", "C")
    cluster.drop("C", "A")

    junk_end = c.journal.last_index()
    a.engine.deliver(
        "C", SnapshotReply(a.engine.term(), 1, snapshot_index, junk_end, True)
    )
    a.step()

    assert a.match_index("C") == 0  # whoever sent it says what it was
    a.engine.on_installed("C", snapshot_index)
    assert a.match_index("C") == 0  # only the reply to the next probe proves a match


async def save_no_events(_):
    """There are none here."""


async def test_a_follower_a_little_behind_needs_no_snapshot():
    """g3: what a snapshot covers is kept for a while, for those that lack its end."""
    disk, tail = MemoryDisk(), 8
    journal = open_journal(await filled_journal(disk))
    tasks = RunningTasks()
    needed = []
    sent = []
    compactor = Compactor(
        Limits(entries_max=1000, bytes_max=1 << 30, tail_entries=tail),
        capture=lambda: Capture(meta(LAST_INDEX, 3), new_state()),
        oldest_in_use=lambda: None,
        slowest_index=lambda: LAST_INDEX,
        store=SnapshotStore(disk, FakeClock()),
        journal=journal,
        save_events=save_no_events,
        clock=FakeClock(),
        spawner=tasks,
        metrics=FakeMetrics(),
        logger=RecordingLogger(),
    )
    disk_bytes = journal.disk_bytes()

    assert (await compactor.write_now()).index == LAST_INDEX
    await settle()

    def send(_, message):
        sent.append(message)
        return True

    followers = Followers(journal, send, lambda _: True, needed.append)
    followers.set_members({"C": "iC"}, 0.0)
    behind = followers.get("C")
    behind.next_index = LAST_INDEX - tail + 2
    leader = LeaderState(term=3, commit_index=LAST_INDEX, is_sure=True, now_s=0.0)
    followers.send(leader, is_heartbeat_due=False, is_round=False)

    assert journal.disk_bytes() < disk_bytes
    assert needed == []
    assert [len(message.entries) for message in sent] == [tail - 1]


# Proposals


@with_cluster()
async def test_a_proposal_that_could_not_be_sent_is_retried_once_sending_works(
    cluster, follower
):
    """h3: the leader is known, and not connected; it is asked as soon as it is."""

    leader_id = cluster.leader().server_id
    send = follower.replica.peers.send
    follower.replica.peers.send = lambda peer_id, message: False
    proposing = asyncio.create_task(register(follower))
    await asyncio.sleep(0.01)
    assert follower.replica.status().leader_id == leader_id
    assert not proposing.done()
    follower.replica.peers.send = send
    outcome = await proposing
    assert isinstance(outcome, Accepted)
    assert follower.clock.monotonic_s() < 10.0


async def until_all_that_answer_have_the_log(leader):
    engine = leader.replica.engine
    await until(lambda: engine.slowest_index() == engine.applied_index())


async def write_until_the_log_is_shortened(cluster, server):
    await register(server, "other")
    await until_all_that_answer_have_the_log(server)
    for number in range(60):
        await register(server, f"other{number}")
    await until(lambda: server.replica._journal.base_index() > 10)


async def fall_behind_and_install(cluster, leader, follower):
    """Return the segments that the follower had filled before the install."""
    disk, journal = cluster.disks[follower.server_id], follower.replica._journal
    await until(lambda: journal.durable_index() == leader.replica.applied_index())
    filled = {segment.number for segment in journal._segments} - {journal._number}
    cluster.network.cut(leader.server_id, follower.server_id)
    for _ in range(5):
        await register(leader)
    await until_all_that_answer_have_the_log(leader)
    saved = await leader.replica.snapshots.save(deadline_s=3.0)
    await leader.replica.snapshots._compactor.wait_for_current()
    cluster.network.break_connections(leader.server_id, follower.server_id)
    cluster.network.heal()
    await until(lambda: saved.name in disk.names())
    await until(lambda: journal.base_index() == saved.index)
    return filled


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("loses_power", [False, True])
@with_cluster(snapshot_tail_entries=2, segment_bytes=4096)
async def test_an_install_frees_the_segments_that_it_supersedes(
    loses_power, cluster, leader, follower
):
    name, disk = follower.server_id, cluster.disks[follower.server_id]
    for number in range(40):
        await register(leader, f"other{number}")
    if loses_power:
        disk.discard_file = lambda _: asyncio.Event().wait()
    filled = await fall_behind_and_install(cluster, leader, follower)
    if loses_power:
        cluster.kill(name, has_power_loss=True)
        del disk.discard_file
        await cluster.start(name)
    await asyncio.sleep(2)

    assert len(filled) > 1
    assert filled.isdisjoint(present_segments(cluster.disks[name].names()))
    assert not cluster.judge.violations


@with_cluster(snapshot_tail_entries=2)
async def test_compaction_keeps_the_entries_that_a_recently_heard_follower_needs(
    cluster, leader, follower
):
    await register(follower)
    cluster.network.cut(leader.server_id, follower.server_id)
    for number in range(5):
        await register(leader, f"other{number}")
    saved = await leader.replica.snapshots.save(deadline_s=3.0)
    await leader.replica.snapshots._compactor.wait_for_current()
    cluster.network.break_connections(leader.server_id, follower.server_id)
    cluster.network.heal()
    await until(lambda: follower.replica.applied_index() >= saved.index)
    assert cluster.judge.counts["snapshots installed"] == 0


@pytest.mark.slow
@with_cluster(snapshot_tail_entries=2)
async def test_installed_snapshots_do_not_pile_up(cluster, leader, follower):
    for _ in range(KEPT + 1):
        await fall_behind_and_install(cluster, leader, follower)
    await asyncio.sleep(2)

    names = cluster.disks[follower.server_id].names()
    assert sum(name.endswith(".snap") for name in names) == KEPT


@pytest.mark.slow
@with_cluster(**SNAPSHOTS_SOON)
async def test_a_proposal_whose_entry_comes_with_a_snapshot_is_answered(
    cluster, leader, follower
):
    """h5: it is never applied as an entry here, and nothing else ends the wait."""

    cluster.network.cut(leader.server_id, follower.server_id)
    proposing = asyncio.create_task(register(follower, deadline_s=30.0))
    await until(lambda: leader.replica.state().node(KEY) is not None)
    await write_until_the_log_is_shortened(cluster, leader)
    assert not proposing.done()
    follower.replica.proposals.on_disconnected = lambda peer_id: None
    cluster.network.break_connections(leader.server_id, follower.server_id)
    cluster.network.heal()

    outcome = await proposing
    assert isinstance(outcome, Accepted)
    assert len(follower.replica.state().node(KEY).events) == 1
    assert cluster.judge.counts["snapshots installed"] == 1
    assert not follower.replica.proposals._by_index


@pytest.mark.slow
@with_cluster(**SNAPSHOTS_SOON)
async def test_a_deposed_leaders_proposal_is_retried_after_a_snapshot_install(cluster):
    """h6: its entry was replaced by what is in the snapshot."""

    old = await leader_of(cluster)
    isolate(cluster, old)
    proposing = asyncio.create_task(register(old, deadline_s=60.0))
    await until(lambda: cluster.leader() is not None and cluster.leader() is not old)
    await write_until_the_log_is_shortened(cluster, cluster.leader())
    cluster.network.heal()

    outcome = await proposing
    assert isinstance(outcome, Accepted)
    assert len(old.replica.state().node(KEY).events) == 1
    assert cluster.judge.counts["snapshots installed"] == 1
    assert not old.replica.proposals._by_index
