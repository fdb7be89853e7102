"""Tests that each request to the leader is answered, certainly not taken, or
unknown, but never lost.
"""

import asyncio

import pytest

from nodestate.errors import (
    JournalError,
    NoLeaderError,
    OutcomeUnknownError,
    TooBusyError,
)
from nodestate.raft.messages import PeerReply, PeerRequest
from nodestate.replication import leader_calls
from nodestate.replication.leader_calls import (
    METRICS,
    READ_INDEX,
    PeerRequests,
    Reads,
    SharedRounds,
)
from tests.fakes import FakeClock, settle
from tests.replication.clusters import until, with_cluster
from tests.replication.networks import TaskList
from tests.replication.tasks import Tasks

DEADLINE_S = 2.0


class Wire:
    """Keeps what is sent, while it is up."""

    def __init__(self):
        self.sent = []
        self.is_up = True

    def send(self, peer_id, message):
        if self.is_up:
            self.sent.append((peer_id, message))
        return self.is_up


class Engine:
    """Knows who leads; this is server1."""

    def __init__(self, leader_id):
        self._leader_id = leader_id

    def leader_id(self):
        return self._leader_id

    def is_leader(self):
        return self._leader_id == "server1"


class Desk:
    """One server's questions, with a wire, a clock and tasks of its own."""

    def __init__(self):
        self.wire, self.clock, self.tasks = Wire(), FakeClock(), Tasks()
        self.peer_requests = PeerRequests(
            send=self.wire.send, clock=self.clock, spawner=self.tasks
        )

    def follow(self, leader_id):
        engine = Engine(leader_id)
        self.peer_requests.attach(engine)

    def ask(self):
        return asyncio.ensure_future(
            self.peer_requests.ask("server2", b"who?", deadline_s=DEADLINE_S)
        )


@pytest.fixture
def desk():
    return Desk()


async def echo(body):
    return b"answer to " + body


async def asked(desk):
    """Ask, and return the task and the id that the question went out under."""
    task = desk.ask()
    await asyncio.sleep(0)
    _, question = desk.wire.sent[-1]
    return task, question.request_id


async def test_each_reply_reaches_the_request_with_its_id(desk):
    first, first_id = await asked(desk)
    second, second_id = await asked(desk)

    desk.peer_requests.on_answer("server2", PeerReply(second_id, b"b", ""))
    desk.peer_requests.on_answer("server2", PeerReply(first_id, b"a", ""))

    assert (await first, await second) == (b"a", b"b")


async def test_a_request_without_a_connection_raises_no_leader(desk):
    desk.wire.is_up = False

    with pytest.raises(NoLeaderError):
        await desk.ask()


async def test_a_refused_request_raises_no_leader(desk):
    task, request_id = await asked(desk)

    desk.peer_requests.on_answer("server2", PeerReply(request_id, b"", "no leader"))

    with pytest.raises(NoLeaderError, match="no leader"):
        await task


async def test_past_the_deadline_the_outcome_is_unknown(desk):
    task, request_id = await asked(desk)

    await desk.clock.step(DEADLINE_S)
    desk.peer_requests.on_answer("server2", PeerReply(request_id, b"too late", ""))

    with pytest.raises(OutcomeUnknownError):
        await task


async def test_a_lost_connection_ends_only_that_peers_requests_as_unknown(desk):
    task, request_id = await asked(desk)

    desk.peer_requests.on_disconnected("server3")
    assert not task.done()
    desk.peer_requests.on_disconnected("server2")

    with pytest.raises(OutcomeUnknownError, match="connection broke"):
        await task
    desk.peer_requests.on_answer("server2", PeerReply(request_id, b"late", ""))


async def test_a_reply_from_a_server_that_was_not_asked_is_ignored(desk):
    task, request_id = await asked(desk)

    desk.peer_requests.on_answer("server3", PeerReply(request_id, b"forged", ""))
    desk.peer_requests.on_answer("server2", PeerReply(request_id, b"true", ""))

    assert await task == b"true"


async def test_the_number_of_unanswered_requests_is_limited(desk, monkeypatch):
    monkeypatch.setattr(leader_calls, "PEER_REQUESTS_MAX", 1)
    task, request_id = await asked(desk)

    with pytest.raises(TooBusyError, match="too many requests"):
        await desk.ask()

    desk.peer_requests.on_answer("server2", PeerReply(request_id, b"a", ""))
    await task
    again, again_id = await asked(desk)
    desk.peer_requests.on_answer("server2", PeerReply(again_id, b"b", ""))
    assert await again == b"b"


async def test_requests_that_wait_do_not_crowd_out_quick_ones(desk, monkeypatch):
    monkeypatch.setattr(leader_calls, "PEER_REQUESTS_MAX", 1)
    desk.peer_requests.answer_with(echo, at_once={b"quick": b"at once"}.get)
    desk.follow("server1")

    for number, body in enumerate([b"slow", b"slow", b"quick"]):
        desk.peer_requests.on_request("server3", PeerRequest(number, body))
    await desk.tasks.run()

    assert [reply for _, reply in desk.wire.sent] == [
        PeerReply(1, b"", leader_calls.TOO_MANY_PEER_REQUESTS),
        PeerReply(2, b"at once", ""),
        PeerReply(0, b"answer to slow", ""),
    ]


async def test_a_leader_answers_its_peers(desk):
    desk.peer_requests.answer_with(echo)

    desk.follow("server1")
    desk.peer_requests.on_request("server3", PeerRequest(7, b"x"))
    await desk.tasks.run()

    assert desk.wire.sent == [("server3", PeerReply(7, b"answer to x", ""))]


@pytest.mark.parametrize("has_answerer", [False, True])
async def test_a_follower_or_a_leader_without_a_handler_refuses_a_request_at_once(
    desk, has_answerer
):
    if has_answerer:
        desk.peer_requests.answer_with(echo)

    desk.follow("server2" if has_answerer else "server1")
    desk.peer_requests.on_request("server3", PeerRequest(7, b"x"))

    ((peer_id, answer),) = desk.wire.sent
    assert (peer_id, answer.request_id) == ("server3", 7)
    assert answer.reason
    assert desk.tasks.waiting == []


async def test_a_request_with_an_immediate_handler_is_answered_at_once(desk):
    desk.peer_requests.answer_with(
        echo, at_once=lambda body: b"quick" if body == b"x" else None
    )

    desk.follow("server1")
    desk.peer_requests.on_request("server3", PeerRequest(7, b"x"))

    assert desk.wire.sent == [("server3", PeerReply(7, b"quick", ""))]
    assert await desk.peer_requests.answer_here(b"x", deadline_s=DEADLINE_S) == b"quick"
    slow = await desk.peer_requests.answer_here(b"y", deadline_s=DEADLINE_S)
    assert slow == b"answer to y"


async def test_leadership_lost_during_a_request_is_replied_as_a_refusal(desk):
    async def lose(body):
        raise NoLeaderError("lost it")

    desk.peer_requests.answer_with(lose)
    desk.follow("server1")
    desk.peer_requests.on_request("server3", PeerRequest(7, b"x"))
    await desk.tasks.run()

    assert desk.wire.sent == [("server3", PeerReply(7, b"", "lost it"))]


@pytest.mark.parametrize("error", [JournalError("disk full"), ValueError("a defect")])
async def test_a_request_that_may_have_had_an_effect_gets_no_refusal(desk, error):
    """And ends no server, whatever it is."""

    async def fail(body):
        raise error

    desk.peer_requests.answer_with(fail)
    desk.follow("server1")
    desk.peer_requests.on_request("server3", PeerRequest(7, b"x"))
    await desk.tasks.run()

    assert desk.wire.sent == []


async def test_ask_leader_asks_the_current_leader_remote_or_local(desk):
    with pytest.raises(NoLeaderError):
        await desk.peer_requests.ask_leader(b"x", deadline_s=DEADLINE_S)
    desk.follow(None)
    with pytest.raises(NoLeaderError):
        await desk.peer_requests.ask_leader(b"x", deadline_s=DEADLINE_S)

    desk.follow("server2")
    asking = asyncio.ensure_future(
        desk.peer_requests.ask_leader(b"x", deadline_s=DEADLINE_S, kind=5)
    )
    await asyncio.sleep(0)
    ((peer_id, question),) = desk.wire.sent
    assert (peer_id, question.kind) == ("server2", 5)
    desk.peer_requests.on_answer("server2", PeerReply(question.request_id, b"y", ""))
    assert await asking == b"y"

    desk.follow("server1")
    desk.peer_requests.answer_with(echo)
    answer = await desk.peer_requests.ask_leader(b"x", deadline_s=DEADLINE_S)
    assert answer == b"answer to x"


async def test_the_leader_answers_its_own_request_without_the_network(desk):
    with pytest.raises(NoLeaderError):
        await desk.peer_requests.answer_here(b"x", deadline_s=DEADLINE_S)
    desk.peer_requests.answer_with(echo)

    answer = await desk.peer_requests.answer_here(b"x", deadline_s=DEADLINE_S)

    assert answer == b"answer to x"
    assert desk.wire.sent == []


async def test_a_server_without_a_leader_answers_for_its_metrics():
    asker, peer = Desk(), Desk()
    peer.peer_requests.plain_answers[METRICS] = lambda: b"figures"
    asking = asyncio.create_task(
        asker.peer_requests.ask_metrics("server2", deadline_s=DEADLINE_S)
    )
    await asyncio.sleep(0)

    peer.peer_requests.on_request("server1", asker.wire.sent[0][1])
    asker.peer_requests.on_answer("server2", peer.wire.sent[0][1])

    assert await asking == b"figures"


# Rounds that many reads share, and none that began too late for it


class Rounds:
    """Rounds that end when a test says so."""

    def __init__(self):
        self.begun = []
        self.tasks = TaskList()
        self.clock = FakeClock()
        self.shared = SharedRounds(self._run, clock=self.clock, spawner=self.tasks)

    async def _run(self):
        future = asyncio.get_running_loop().create_future()
        self.begun.append(future)
        return await future

    def join(self, **how):
        return asyncio.create_task(self.shared.join(**how))


@pytest.fixture
def rounds():
    return Rounds()


async def test_simultaneous_readers_share_one_read_index_round(rounds):
    readers = [rounds.join() for _ in range(5)]
    await settle()

    assert len(rounds.begun) == 1
    rounds.begun[0].set_result(7)
    assert await asyncio.gather(*readers) == [7] * 5


async def test_readers_that_arrive_during_a_round_share_the_next_round(rounds):
    """Something may have been committed since the one under way began."""
    first = rounds.join()
    await settle()
    late = [rounds.join(), rounds.join()]
    await settle()

    rounds.begun[0].set_result(7)
    assert await first == 7
    await settle()
    assert not any(reader.done() for reader in late)
    assert len(rounds.begun) == 2
    rounds.begun[1].set_result(9)
    assert await asyncio.gather(*late) == [9, 9]


async def test_a_failed_read_index_round_fails_only_its_own_readers(rounds):
    first = rounds.join()
    await settle()
    second = rounds.join()
    await settle()
    rounds.begun[0].set_exception(NoLeaderError("none"))
    await settle()
    rounds.begun[1].set_result(3)

    with pytest.raises(NoLeaderError):
        await first
    assert await second == 3
    assert rounds.tasks.errors() == []


async def test_a_cancelled_reader_does_not_cancel_the_shared_round(rounds):
    gone, stays = rounds.join(), rounds.join()
    await settle()
    gone.cancel()
    await settle()
    rounds.begun[0].set_result(4)

    assert await stays == 4


async def test_a_readers_timeout_does_not_fail_the_other_readers_of_its_round(rounds):
    hasty, patient = (
        rounds.join(give_up_at_s=rounds.clock.monotonic_s() + 1),
        rounds.join(),
    )
    await settle()
    late = rounds.join(give_up_at_s=rounds.clock.monotonic_s() + 1)
    await rounds.clock.step(0.9)
    assert not hasty.done()
    await rounds.clock.step(0.2)

    for gone in (hasty, late):
        with pytest.raises(NoLeaderError):
            await gone
    assert not patient.done()
    rounds.begun[0].set_result(4)
    assert await patient == 4
    await settle()
    assert len(rounds.begun) == 2, "the next was due before its reader left"


class Follower:
    """A replica that asks; a test answers."""

    engine = None

    def __init__(self):
        self.clock = FakeClock()
        self.peer_requests = self
        self.kinds = []
        self.answers = []
        self.applied = 0
        self.waits = 0
        replica = self
        self.reads = Reads(replica, clock=self.clock, spawner=TaskList())
        self.engine = self

    def answer_with(self, answerer, *, kind):
        self.answerer = kind, answerer

    def is_leader(self):
        return False

    def term(self):
        return 7

    def last_contact_s(self):
        return None

    async def ask_leader(self, question, *, deadline_s, kind):
        self.kinds.append(kind)
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def wait_until_applied(self, index, *, deadline_s):
        return index <= self.applied

    async def wait_for_change(self, timeout_s):
        self.waits += 1
        self.clock.pause(timeout_s)


async def test_a_follower_asks_for_the_read_index_and_waits_until_it_is_applied():
    follower = Follower()
    follower.applied = 12
    follower.answers = [(12).to_bytes(8, "big")]

    assert await follower.reads.wait_until_fresh(deadline_s=1.0) == 12
    assert follower.kinds == [READ_INDEX]


async def test_a_read_fails_if_the_replica_stays_behind_the_read_index():
    follower = Follower()
    follower.answers = [(12).to_bytes(8, "big")]

    with pytest.raises(NoLeaderError):
        await follower.reads.wait_until_fresh(deadline_s=1.0)


async def test_a_lost_answer_is_asked_for_again_until_the_deadline():
    follower = Follower()
    follower.applied = 1
    lost = [OutcomeUnknownError("lost"), NoLeaderError("none"), b"too short"]
    follower.answers = [*lost, (1).to_bytes(8, "big")]
    assert await follower.reads.wait_until_fresh(deadline_s=1.0) == 1
    assert follower.waits == 3

    follower.answers = [NoLeaderError("none")] * 100
    with pytest.raises(NoLeaderError):
        await follower.reads.wait_until_fresh(deadline_s=1.0)


@with_cluster(election_timeout_s_min=2.0, election_timeout_s_max=4.0)
async def test_a_restarted_leader_is_not_asked_before_it_can_answer(
    cluster, leader, follower
):
    name, replica = leader.server_id, follower.replica
    cluster.kill(name, has_power_loss=False)
    await until(lambda: not replica.peers.is_connected(name))
    # The follower's connection is back before the one on which the answer is sent.
    cluster.network.slow(name, follower.server_id, 0.3)
    await cluster.start(name)
    await until(lambda: replica.peers.is_connected(name))

    with pytest.raises(NoLeaderError):
        await replica.peer_requests.ask_leader(b"", deadline_s=DEADLINE_S)
