"""Tests that each proposed command ends in exactly one way: applied, certainly not in the
log, or unknown.

Among them are the schedules of h1 in our audit of PySyncObj. `SCHEDULES` in `faults.py` shortens
their labels: h1.2 is h2 there.
"""

import asyncio
from functools import partial

import pytest

from cluster.simulation.sender import registration
from cluster.simulation.servers import SimulatedCluster
from cluster.simulation.storm import SETTINGS
from nodestate.config.settings import ServerConfig
from nodestate.errors import (
    BehindError,
    NoLeaderError,
    OutcomeUnknownError,
    RequestError,
    TooBusyError,
)
from nodestate.fsm import machine
from nodestate.model.allocation import ReportedAllocation
from nodestate.model.command import (
    AgentReport,
    EmitNodeEvents,
    RaiseVersion,
    RegisterNodes,
    ReportAllocations,
    UpsertNodePools,
)
from nodestate.model.node import NodeEvent, NodeKey, NodePool
from nodestate.model.outcome import (
    KEY_REUSED,
    STALE_REQUEST,
    Accepted,
    IdempotencyKey,
    RefusalCode,
    Refused,
)
from nodestate.model.versions import LATEST_VERSION, OLDEST_LIVE_VERSION
from nodestate.raft import core, entries
from nodestate.raft.entries import Envelope
from nodestate.raft.messages import TOO_MUCH_UNCOMMITTED, ProposalReply
from nodestate.replication.attempts import NotAppended, PendingProposals, Resolved
from nodestate.replication.cluster_time import STAMP_ERROR_NS_MAX, ClusterClock
from nodestate.replication.proposer import LogProposer
from tests.build import new_state
from tests.fakes import START_NS, FakeClock, FakeMetrics, SequentialIds, settle
from tests.replication.clusters import (
    KEY,
    in_virtual_time,
    isolate,
    register,
    running,
    servers,
    until,
    with_cluster,
)


@with_cluster()
async def test_a_follower_reads_its_own_write(follower):
    outcome = await register(follower)
    assert isinstance(outcome, Accepted)
    assert follower.replica.state().node(KEY) is not None
    assert follower.replica.applied_index() >= outcome.index


@with_cluster(raft_heartbeat_s=0.15)
async def test_a_follower_is_not_kept_waiting_for_a_heartbeat(follower, monkeypatch):
    monkeypatch.setattr(core, "STREAK_COMMITS_MIN", 0)
    monkeypatch.setattr(core, "COMMIT_HOLD_S_MAX", 60.0)
    started_s = follower.clock.monotonic_s()
    for number in range(5):
        key = NodeKey(f"n{number}")
        await register(follower, key)
    assert follower.clock.monotonic_s() - started_s < 0.3


@with_cluster()
async def test_a_large_report_is_compressed(leader):
    said = tuple(
        ReportedAllocation(id=f"a{one}", client_status="running") for one in range(999)
    )
    command = ReportAllocations(
        at_ns=START_NS, reports=(AgentReport(KEY, bytes(32), said),), seed=bytes(16)
    )

    await leader.proposer.propose(command, deadline_s=2.0)

    entry = leader.replica._journal.entry(leader.replica.applied_index())
    assert entry.body[0] == entries.COMPRESSED_COMMAND


@with_cluster(version=OLDEST_LIVE_VERSION - 1)
async def test_an_old_state_takes_no_command(leader, follower):
    before = leader.replica.applied_index()
    command = UpsertNodePools(at_ns=START_NS, pools=(NodePool(name="gpu"),))
    term = leader.replica.status().term

    for server in leader, follower:
        with pytest.raises(BehindError, match="state_version is below"):
            await server.proposer.propose(command, deadline_s=1.0)
    with pytest.raises(BehindError):
        await leader.proposer.propose_as_leader(command, term=term, deadline_s=1.0)

    assert leader.replica.applied_index() == before


@with_cluster(version=LATEST_VERSION - 1)
async def test_a_replica_that_replays_below_the_latest_version_proposes_nothing(
    follower,
):
    # The cluster may have left that version, and the command would lose its newer fields.
    command = UpsertNodePools(at_ns=START_NS, pools=(NodePool(name="gpu"),))
    follower.replica.is_caught_up = lambda: False

    with pytest.raises(BehindError):
        await follower.proposer.propose(command, deadline_s=1.0)


@with_cluster(version=OLDEST_LIVE_VERSION - 1)
async def test_a_command_waits_until_an_old_state_is_raised(leader, follower):
    waiting = asyncio.create_task(register(follower))
    await asyncio.sleep(0.5)
    raising = RaiseVersion(at_ns=START_NS, version=OLDEST_LIVE_VERSION)

    raised = await leader.proposer.propose(raising, deadline_s=1.0)

    assert (await waiting).index == raised.index + 1


@with_cluster()
async def test_a_follower_whose_disk_hangs_still_gets_the_outcomes_of_its_writes(
    cluster, follower
):
    cluster.disks[follower.server_id].delay = partial(asyncio.sleep, 60.0)
    for number in range(3):
        key = NodeKey(f"n{number}")
        await register(follower, key, deadline_s=1.0)


@with_cluster()
async def test_a_barrier_returns_an_index_that_is_applied(leader, follower):
    outcome = await register(leader)
    index = await follower.proposer.barrier(deadline_s=2.0)
    assert index > outcome.index
    assert follower.replica.applied_index() >= index
    assert follower.replica.state().node(KEY) is not None


@in_virtual_time
async def test_without_a_leader_nothing_is_sent_and_the_caller_is_told():
    cluster = SimulatedCluster(1, 3, SETTINGS)
    server = await cluster.start("server1")
    with pytest.raises(NoLeaderError, match=r"^No cluster leader$"):
        await register(server, deadline_s=0.5)
    assert server.clock.monotonic_s() == pytest.approx(0.5, abs=0.1)
    await cluster.stop()


@in_virtual_time
async def test_a_proposal_waits_for_a_leader():
    async with running() as cluster:
        cluster.kill(cluster.leader().server_id, has_power_loss=False)
        proposals = [
            register(server, server.server_id, deadline_s=10.0)
            for server in servers(cluster)
        ]
        outcomes = await asyncio.gather(*proposals)
        assert all(isinstance(outcome, Accepted) for outcome in outcomes)


@with_cluster(election_timeout_s_min=2.0, election_timeout_s_max=4.0)
async def test_a_waiting_write_succeeds_when_the_restarted_leader_is_elected_again(
    cluster, leader, follower
):
    name = leader.server_id
    cluster.kill(name, has_power_loss=False)
    await until(lambda: not follower.replica.peers.is_connected(name))
    # The follower's connection is back before the one on which a refusal could be sent.
    cluster.network.slow(name, follower.server_id, 0.3)
    proposing = asyncio.create_task(register(follower, deadline_s=10.0))
    restarted = await cluster.start(name)
    await until(lambda: restarted.replica.peers.is_connected(follower.server_id))

    restarted.replica.engine.campaign_at_once()

    assert isinstance(await proposing, Accepted)
    assert cluster.leader() is restarted


@with_cluster()
async def test_a_write_is_tried_again_in_a_new_term_of_the_same_leader(
    cluster, leader, follower, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.setattr(leader.replica.appender, "on_proposal", lambda *_: None)
        proposing = asyncio.create_task(register(follower))
        await asyncio.sleep(0.1)
    engine = leader.replica.engine

    engine._follow(engine.term(), None)
    engine.campaign_at_once()

    assert isinstance(await proposing, Accepted)
    assert cluster.leader() is leader


@with_cluster()
async def test_a_leadership_notice_within_the_same_term_retries_no_write(follower):
    proposing = asyncio.create_task(register(follower))
    await asyncio.sleep(0)
    (attempt,) = follower.replica.proposals._by_id.values()

    follower.replica._on_leadership_changed(follower.replica.engine)

    await proposing
    assert isinstance(attempt.ending.result(), Resolved)


@with_cluster()
async def test_a_write_is_not_tried_again_while_a_new_term_has_no_leader(follower):
    replica = follower.replica
    proposing = asyncio.create_task(register(follower, deadline_s=10.0))
    await asyncio.sleep(0)
    (attempt,) = replica.proposals._by_id.values()

    replica.engine._follow(replica.engine.term() + 1, None)
    replica._on_leadership_changed(replica.engine)

    assert not attempt.ending.done()
    assert isinstance(await proposing, Accepted)


@with_cluster()
async def test_a_write_succeeds_although_its_connection_breaks_after_the_request(
    cluster, follower
):
    """h1.1, h1.2: whether it arrived or not, it is asked again and happens once."""

    leader_id = cluster.leader().server_id
    proposing = asyncio.create_task(register(follower))
    await asyncio.sleep(0)
    cluster.network.break_connections(follower.server_id, leader_id)
    await asyncio.wait([proposing])
    assert isinstance(proposing.result(), Accepted)
    assert follower.replica.state().node(KEY) is not None
    assert not follower.replica.proposals._by_id


@with_cluster()
async def test_a_reply_that_is_lost_does_not_matter_if_the_entry_comes(follower):
    """h1.2, h1.4: the outcome is known from the own replica, whoever leads by then."""

    replica = follower.replica
    replica.appender.on_reply = lambda peer_id, reply: None
    outcome = await register(follower)
    assert isinstance(outcome, Accepted)


@with_cluster()
async def test_a_write_that_the_leader_never_answers_ends_as_unknown(
    cluster, leader, follower
):
    isolate(cluster, leader, can_hear=True)
    with pytest.raises(OutcomeUnknownError, match=r"^outcome unknown: "):
        await register(follower, deadline_s=0.2)
    cluster.network.heal()


@with_cluster()
async def test_an_entry_that_was_replaced_is_proposed_again(cluster, leader):
    """h1.6, h1.7: a deposed leader's own entry is certainly lost, so it is safe."""

    isolate(cluster, leader)
    proposing = asyncio.create_task(register(leader, deadline_s=20.0))
    await until(lambda: cluster.leader() not in (None, leader))
    await register(cluster.leader(), "n2")
    cluster.network.heal()

    outcome = await proposing
    assert isinstance(outcome, Accepted)
    assert all(
        [
            await s.replica.wait_until_applied(outcome.index, deadline_s=5.0)
            for s in servers(cluster)
        ]
    )
    assert all(s.replica.state().node(KEY) for s in servers(cluster))


@with_cluster()
async def test_a_leaders_refusal_is_tried_again(leader, follower):
    real = leader.replica.appender.on_proposal
    refusals = []

    def refuse_once(peer_id, proposal):
        if refusals:
            real(peer_id, proposal)
            return
        refusals.append(proposal)
        leader.replica.peers.send(
            peer_id, ProposalReply(proposal.proposal_id, 0, 0, "not now")
        )

    leader.replica.appender.on_proposal = refuse_once
    outcome = await register(follower)
    assert refusals
    assert isinstance(outcome, Accepted)


@with_cluster(1, proposals_max=2)
async def test_proposals_in_flight_are_bounded(leader):
    first = [
        asyncio.create_task(register(leader, f"n{number}", deadline_s=1.0))
        for number in range(2)
    ]
    await asyncio.sleep(0)
    with pytest.raises(TooBusyError, match="proposals_max"):
        await register(leader, deadline_s=1.0)
    await asyncio.gather(*first)
    await register(leader, deadline_s=1.0)


@with_cluster()
async def test_propose_as_leader_works_only_on_the_leader_in_the_given_term(
    leader, follower
):
    term = leader.replica.status().term
    command = registration(KEY)
    for server, said_in in ((leader, term - 1), (follower, term)):
        with pytest.raises(NoLeaderError, match=r"^No cluster leader$"):
            await server.proposer.propose_as_leader(
                command, term=said_in, deadline_s=1.0
            )
    outcome = await leader.proposer.propose_as_leader(
        command, term=term, deadline_s=1.0
    )
    assert isinstance(outcome, Accepted)


@with_cluster()
async def test_a_leader_whose_disk_has_failed_appends_nothing_and_says_so(
    cluster, leader
):
    term = leader.replica.status().term
    cluster.disks[leader.server_id].failing["write"] = 5
    doomed = asyncio.create_task(register(leader))
    await until(lambda: leader.spawner.error is not None)
    journal = leader.replica._journal
    last_index = journal.last_index()
    for proposing in (
        register(leader, deadline_s=0.1),
        leader.proposer.propose_as_leader(registration(KEY), term=term, deadline_s=0.1),
    ):
        with pytest.raises(NoLeaderError, match=r"^No cluster leader$"):
            await proposing
    assert journal.last_index() == last_index
    doomed.cancel()


@with_cluster(1)
async def test_a_command_that_cannot_be_decided_is_never_proposed(monkeypatch, leader):
    last_index = leader.replica._journal.last_index()
    monkeypatch.setattr(machine, "check", _raise)
    with pytest.raises(ZeroDivisionError):
        await register(leader, deadline_s=1.0)
    assert leader.replica._journal.last_index() == last_index


def _raise(state, command):
    raise ZeroDivisionError


@pytest.mark.slow
@with_cluster()
async def test_a_command_that_is_too_large_is_refused_on_any_server(cluster, follower):
    command = registration(NodeKey("n" * (9 << 20)))
    for server in (follower, cluster.leader()):
        with pytest.raises(RequestError, match="entry of"):
            await server.proposer.propose(command, deadline_s=1.0)


# Tried again under its id


def entries_of(server):
    """Return the commands in a server's log, each with whose request it is."""
    journal = server.replica._journal
    found = []
    for index in range(1, journal.last_index() + 1):
        body = entries.decode_body(journal.entry(index).body)
        if isinstance(body, Envelope):
            found.append(body)
    return found


@with_cluster()
async def test_a_proposal_that_is_in_the_log_twice_is_applied_once(
    cluster, leader, follower
):
    """h1.2: the leader has the entry, the follower hears nothing and asks again."""

    await register(follower)
    proposing = asyncio.create_task(follower.proposer.propose(line(), deadline_s=5.0))
    await asyncio.sleep(0)
    follower.replica.proposals.on_disconnected(leader.server_id)
    outcome = await proposing
    await until(lambda: len(entries_of(leader)) == 4)
    *_, first, again = entries_of(leader)
    assert first == again
    last_index = leader.replica._journal.last_index()
    assert outcome.index < last_index
    await until(
        lambda: all(s.replica.applied_index() >= last_index for s in servers(cluster))
    )
    for server in servers(cluster):
        assert messages(server) == ["Node registered", "line"]


@with_cluster()
async def test_a_write_retried_with_a_new_leader_is_applied_once(
    cluster, leader, follower
):
    """h1.6, h1.7: the old leader's entry is in its log alone, or in all of them."""

    await register(follower)
    isolate(cluster, leader, can_hear=True)
    started_s = follower.clock.monotonic_s()
    proposing = asyncio.create_task(follower.proposer.propose(line(), deadline_s=60.0))
    outcome = await proposing
    assert follower.clock.monotonic_s() - started_s < 10.0
    assert isinstance(outcome, Accepted)
    cluster.network.heal()
    await until(
        lambda: all(
            s.replica.applied_index() >= outcome.index for s in servers(cluster)
        )
    )
    for server in servers(cluster):
        assert messages(server) == ["Node registered", "line"]


@with_cluster()
async def test_an_idempotency_key_is_applied_once_and_replayed_through_any_server(
    cluster, follower
):
    await register(follower)
    key = IdempotencyKey("k", b"f" * 32)
    outcomes = [
        await server.proposer.propose(line(), deadline_s=2.0, idempotency=key)
        for server in servers(cluster)
    ]
    other = await follower.proposer.propose(
        line(), deadline_s=2.0, idempotency=IdempotencyKey("k", b"g" * 32)
    )

    assert [outcome.is_replayed for outcome in outcomes] == [False, True, True]
    assert len({outcome.index for outcome in outcomes}) == 1
    assert other == Refused(RefusalCode.KEY_REUSED, KEY_REUSED)
    assert messages(follower) == ["Node registered", "line"]


@with_cluster(1)
async def test_a_server_whose_session_was_evicted_continues_with_a_new_boot_id(leader):
    await register(leader)
    before = leader.replica.proposals.begin().origin
    leader.replica.state().sessions.clear()

    outcome = await leader.proposer.propose(line(), deadline_s=2.0)

    assert isinstance(outcome, Accepted)
    assert messages(leader) == ["Node registered", "line"]
    assert leader.replica.proposals.begin().origin.boot_id != before.boot_id


def messages(server):
    return [event.message for event in server.replica.state().node(KEY).events]


def secret_sha256():
    command = registration(KEY)
    assert isinstance(command, RegisterNodes)
    return command.registrations[0].secret_sha256


def line():
    return EmitNodeEvents(
        at_ns=START_NS,
        key=KEY,
        secret_sha256=secret_sha256(),
        events=(NodeEvent(message="line"),),
    )


# The rules, against a replica that does as it is told


def envelope(body):
    decoded = entries.decode_body(body)
    assert isinstance(decoded, Envelope)
    return decoded


class ScriptedReplica:
    """Keeps what is submitted; `accepts` says whether there is anybody to take it."""

    def __init__(self):
        self.proposals = PendingProposals("A", "boot")
        self.appender = self
        self.accepts = True
        self.submitted = []
        self.leader_id = "B"
        self.changed = asyncio.Event()

    def state(self):
        return new_state()

    def is_caught_up(self):
        return True

    def submit(self, attempt, body):
        if self.accepts:
            attempt.peer_id = self.leader_id
            self.submitted.append((attempt, body))
        return self.accepts

    def append_as_leader(self, attempt, body, *, term):
        self.submit(attempt, body)
        self.proposals.place(attempt, 7, term)

    async def wait_for_change(self, timeout_s):
        self.changed.clear()
        await self.changed.wait()

    def origin(self, number=-1):
        return envelope(self.submitted[number][1]).origin

    def apply(self, outcome, number=-1):
        self.proposals.resolve(self.origin(number), Resolved(9, outcome))


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
def replica():
    return ScriptedReplica()


@pytest.fixture
def cluster_clock(clock):
    clock = ClusterClock(clock)
    clock.set(None)
    return clock


@pytest.fixture
def proposer(replica, cluster_clock):
    return LogProposer(
        replica,
        config=ServerConfig(name="A"),
        clock=cluster_clock,
        ids=SequentialIds(),
        metrics=FakeMetrics(),
    )


@pytest.fixture
async def propose(proposer, replica):
    """Start a proposal; afterwards, nothing is left of it."""
    tasks = []

    async def start(coroutine=None):
        coroutine = coroutine or proposer.propose(line(), deadline_s=4.0)
        tasks.append(asyncio.create_task(coroutine))
        await settle()
        return tasks[-1]

    yield start
    await asyncio.wait(tasks)
    book = replica.proposals
    assert not book._pending
    assert not book._by_id
    assert not book._by_index


OUTCOME = Accepted(index=9)
STALE = Refused(RefusalCode.STALE_REQUEST, STALE_REQUEST)


async def test_a_proposal_is_resubmitted_with_the_same_bytes_after_a_disconnect(
    replica, propose
):
    task = await propose()
    replica.proposals.on_disconnected("B")
    await settle()

    (first, body), (second, again) = replica.submitted
    assert first is not second
    assert again == body
    replica.apply(OUTCOME)
    assert await task == OUTCOME


async def test_a_proposal_already_sent_is_not_refused_after_a_clock_correction(
    replica, cluster_clock, propose
):
    task = await propose()
    cluster_clock.set(START_NS + 2 * STAMP_ERROR_NS_MAX, request_s_max=5.0)

    replica.proposals.on_disconnected("B")
    await settle()
    replica.apply(OUTCOME)

    assert await task == OUTCOME


async def test_a_barrier_is_submitted_just_after_the_time_was_corrected(
    replica, cluster_clock, proposer, propose
):
    cluster_clock.set(START_NS + 2 * STAMP_ERROR_NS_MAX, request_s_max=5.0)

    task = await propose(proposer.propose(None, deadline_s=1.0))

    ((_, body),) = replica.submitted
    replica.proposals.resolve(entries.decode_body(body).origin, Resolved(9, OUTCOME))
    assert await task == OUTCOME


async def test_a_proposal_is_resubmitted_to_a_new_leader(replica, propose):
    task = await propose()

    replica.leader_id = "C"
    replica.proposals.on_leader_known(2)
    await settle()

    assert [attempt.peer_id for attempt, _ in replica.submitted] == ["B", "C"]
    replica.apply(OUTCOME)
    await task


async def test_an_outcome_that_arrives_between_two_attempts_is_returned(
    replica, propose
):
    task = await propose()
    replica.accepts = False
    replica.proposals.on_disconnected("B")
    await settle()

    replica.apply(OUTCOME)
    replica.changed.set()

    assert await task == OUTCOME


async def test_a_sent_proposal_without_an_outcome_ends_as_unknown_at_the_deadline(
    replica, clock, propose
):
    """h1: never "not sent" once anything was, whatever became of later attempts."""
    task = await propose()
    replica.accepts = False
    replica.proposals.on_disconnected("B")
    await clock.step(5.0)
    replica.changed.set()

    with pytest.raises(OutcomeUnknownError, match=r"^outcome unknown: "):
        await task


async def test_a_refused_retry_after_a_disconnect_leaves_the_outcome_unknown(
    replica, clock, propose
):
    task = await propose()
    replica.proposals.on_disconnected("B")
    await settle()
    replica.accepts = False
    replica.submitted[-1][0].end(NotAppended("no"))
    await clock.step(5.0)
    replica.changed.set()

    with pytest.raises(OutcomeUnknownError, match=r"^outcome unknown: "):
        await task


async def test_each_proposal_times_out_at_its_own_deadline(
    clock, proposer, propose, monkeypatch
):
    """Also on a loop that counts whole milliseconds, and runs timers a moment early."""
    call_later = clock.call_later
    monkeypatch.setattr(
        clock, "call_later", lambda seconds, run: call_later(seconds - 0.0009, run)
    )
    long = await propose(proposer.propose(line(), deadline_s=2.0))
    short = await propose(proposer.propose(line(), deadline_s=1.0))

    endings = []
    for _ in range(3):
        await clock.step(1.001)
        endings.append((short.done(), long.done()))

    assert endings == [(True, False), (True, True), (True, True)]
    for task in (short, long):
        assert isinstance(task.exception(), OutcomeUnknownError)


@pytest.mark.parametrize(
    ("reason", "error", "text"),
    [
        ("no", NoLeaderError, "no"),
        (TOO_MUCH_UNCOMMITTED, TooBusyError, TOO_MUCH_UNCOMMITTED),
    ],
)
async def test_a_proposal_that_was_never_appended_fails_with_a_definite_error(
    replica, clock, propose, reason, error, text
):
    task = await propose()
    replica.submitted[-1][0].end(NotAppended(reason))
    await clock.step(5.0)
    replica.changed.set()

    with pytest.raises(error, match=f"^{text}$") as raised:
        await task
    assert type(raised.value) is error


async def test_a_stale_first_attempt_is_resubmitted_under_a_new_boot_id(
    replica, propose
):
    task = await propose()

    replica.apply(STALE)
    await settle()

    assert replica.origin(0).boot_id != replica.origin(1).boot_id
    replica.apply(OUTCOME)
    assert await task == OUTCOME


async def test_a_stale_answer_after_a_second_attempt_leaves_the_outcome_unknown(
    replica, propose
):
    task = await propose()
    replica.proposals.on_disconnected("B")
    await settle()

    replica.apply(STALE)

    with pytest.raises(OutcomeUnknownError, match="no longer remembered"):
        await task
    assert len(replica.submitted) == 2


async def test_propose_as_leader_never_resubmits(replica, proposer, propose):
    for end, error in (
        (lambda: replica.apply(STALE), NoLeaderError),
        (lambda: replica.proposals.on_installed(9, lambda origin: None), OutcomeUnknownError),
        (lambda: replica.proposals.on_applied(range(7, 8), lambda _: 9), NoLeaderError),
    ):  # fmt: skip
        task = await propose(proposer.propose_as_leader(line(), term=1, deadline_s=1.0))
        count = len(replica.submitted)
        end()
        with pytest.raises(error):
            await task
        assert len(replica.submitted) == count
    assert replica.proposals.begin().origin.boot_id != "boot"
    replica.proposals._pending.clear()


async def test_propose_as_leader_waits_for_its_entry_after_a_leader_change(
    replica, proposer, propose
):
    """Its entry may be in the new leader's log, and its services must not repeat it."""
    task = await propose(proposer.propose_as_leader(line(), term=1, deadline_s=1.0))

    replica.proposals.on_leader_known(2)
    replica.proposals.on_disconnected("B")
    await settle()
    assert not task.done()

    replica.apply(OUTCOME)
    assert await task == OUTCOME


async def test_the_callers_key_and_the_floor_are_in_the_entry(replica, proposer, propose):  # fmt: skip
    key = IdempotencyKey("k", b"f" * 32)
    await propose(proposer.propose(line(), deadline_s=1.0, idempotency=key))
    replica.apply(OUTCOME)
    await settle()
    await propose()

    first, second = (envelope(body) for _, body in replica.submitted)
    assert (first.idempotency, first.floor) == (key, 1)
    assert (second.idempotency, second.floor) == (None, 2)
    replica.apply(OUTCOME)


async def test_a_proposal_is_too_busy_when_no_more_outcomes_can_be_remembered(
    replica, proposer
):
    replica.proposals.has_room = lambda: False

    with pytest.raises(TooBusyError, match="proposals_max"):
        await proposer.propose(line(), deadline_s=1.0)
