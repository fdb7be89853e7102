"""Questions to the leader: each is answered, certainly not taken, or unknown; never lost."""

import asyncio

import pytest

from nodestate.errors import (
    JournalError,
    NoLeaderError,
    OutcomeUnknownError,
    TooBusyError,
)
from nodestate.raft.messages import Answer, Question
from nodestate.replication import leader_calls
from nodestate.replication.leader_calls import Questions
from tests.fakes import FakeClock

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


class Tasks:
    """Keeps what was started, to be run by hand."""

    def __init__(self):
        self.waiting = []

    def spawn(self, coroutine, *, name):
        self.waiting.append(coroutine)

    async def run(self):
        while self.waiting:
            await self.waiting.pop()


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
        self.questions = Questions(
            send=self.wire.send, clock=self.clock, spawner=self.tasks
        )

    def follow(self, leader_id):
        engine = Engine(leader_id)
        self.questions.attach(engine)

    def ask(self):
        return asyncio.ensure_future(
            self.questions.ask("server2", b"who?", deadline_s=DEADLINE_S)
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
    return task, question.question_id


async def test_an_answer_reaches_whoever_asked_and_nobody_else(desk):
    first, first_id = await asked(desk)
    second, second_id = await asked(desk)

    desk.questions.on_answer("server2", Answer(second_id, b"b", ""))
    desk.questions.on_answer("server2", Answer(first_id, b"a", ""))

    assert (await first, await second) == (b"a", b"b")


async def test_without_a_connection_nothing_was_taken(desk):
    desk.wire.is_up = False

    with pytest.raises(NoLeaderError):
        await desk.ask()


async def test_a_refusal_says_that_nothing_was_taken(desk):
    task, question_id = await asked(desk)

    desk.questions.on_answer("server2", Answer(question_id, b"", "no leader"))

    with pytest.raises(NoLeaderError, match="no leader"):
        await task


async def test_past_the_deadline_the_outcome_is_unknown(desk):
    task, question_id = await asked(desk)

    await desk.clock.step(DEADLINE_S)
    desk.questions.on_answer("server2", Answer(question_id, b"too late", ""))

    with pytest.raises(OutcomeUnknownError):
        await task


async def test_a_lost_connection_leaves_its_own_questions_unknown(desk):
    task, question_id = await asked(desk)

    desk.questions.on_disconnected("server3")
    assert not task.done()
    desk.questions.on_disconnected("server2")

    with pytest.raises(OutcomeUnknownError, match="connection broke"):
        await task
    desk.questions.on_answer("server2", Answer(question_id, b"late", ""))


async def test_another_server_cannot_answer(desk):
    task, question_id = await asked(desk)

    desk.questions.on_answer("server3", Answer(question_id, b"forged", ""))
    desk.questions.on_answer("server2", Answer(question_id, b"true", ""))

    assert await task == b"true"


async def test_there_is_a_limit_to_what_may_be_unanswered(desk, monkeypatch):
    monkeypatch.setattr(leader_calls, "QUESTIONS_MAX", 1)
    task, question_id = await asked(desk)

    with pytest.raises(TooBusyError, match="too many requests"):
        await desk.ask()

    desk.questions.on_answer("server2", Answer(question_id, b"a", ""))
    await task
    again, again_id = await asked(desk)
    desk.questions.on_answer("server2", Answer(again_id, b"b", ""))
    assert await again == b"b"


async def test_a_leader_answers_its_peers(desk):
    desk.questions.answer_with(echo)

    desk.follow("server1")
    desk.questions.on_question("server3", Question(7, b"x"))
    await desk.tasks.run()

    assert desk.wire.sent == [("server3", Answer(7, b"answer to x", ""))]


@pytest.mark.parametrize("has_answerer", [False, True])
async def test_who_does_not_lead_or_cannot_answer_says_so_at_once(desk, has_answerer):
    if has_answerer:
        desk.questions.answer_with(echo)

    desk.follow("server2" if has_answerer else "server1")
    desk.questions.on_question("server3", Question(7, b"x"))

    ((peer_id, answer),) = desk.wire.sent
    assert (peer_id, answer.question_id) == ("server3", 7)
    assert answer.reason
    assert desk.tasks.waiting == []


async def test_what_needs_no_waiting_is_answered_at_once(desk):
    desk.questions.answer_with(
        echo, at_once=lambda body: b"quick" if body == b"x" else None
    )

    desk.follow("server1")
    desk.questions.on_question("server3", Question(7, b"x"))

    assert desk.wire.sent == [("server3", Answer(7, b"quick", ""))]
    assert await desk.questions.answer_here(b"x", deadline_s=DEADLINE_S) == b"quick"
    slow = await desk.questions.answer_here(b"y", deadline_s=DEADLINE_S)
    assert slow == b"answer to y"


async def test_leadership_lost_on_the_way_is_said(desk):
    async def lose(body):
        raise NoLeaderError("lost it")

    desk.questions.answer_with(lose)
    desk.follow("server1")
    desk.questions.on_question("server3", Question(7, b"x"))
    await desk.tasks.run()

    assert desk.wire.sent == [("server3", Answer(7, b"", "lost it"))]


@pytest.mark.parametrize("error", [JournalError("disk full"), ValueError("a defect")])
async def test_what_may_have_had_an_effect_is_not_called_refused(desk, error):
    """And ends no server, whatever it is."""

    async def fail(body):
        raise error

    desk.questions.answer_with(fail)
    desk.follow("server1")
    desk.questions.on_question("server3", Question(7, b"x"))
    await desk.tasks.run()

    assert desk.wire.sent == []


async def test_whoever_leads_is_asked(desk):
    with pytest.raises(NoLeaderError):
        await desk.questions.ask_leader(b"x", deadline_s=DEADLINE_S)
    desk.follow(None)
    with pytest.raises(NoLeaderError):
        await desk.questions.ask_leader(b"x", deadline_s=DEADLINE_S)

    desk.follow("server2")
    asking = asyncio.ensure_future(
        desk.questions.ask_leader(b"x", deadline_s=DEADLINE_S, kind=5)
    )
    await asyncio.sleep(0)
    ((peer_id, question),) = desk.wire.sent
    assert (peer_id, question.kind) == ("server2", 5)
    desk.questions.on_answer("server2", Answer(question.question_id, b"y", ""))
    assert await asking == b"y"

    desk.follow("server1")
    desk.questions.answer_with(echo)
    answer = await desk.questions.ask_leader(b"x", deadline_s=DEADLINE_S)
    assert answer == b"answer to x"


async def test_the_leader_asks_itself_without_the_wire(desk):
    with pytest.raises(NoLeaderError):
        await desk.questions.answer_here(b"x", deadline_s=DEADLINE_S)
    desk.questions.answer_with(echo)

    answer = await desk.questions.answer_here(b"x", deadline_s=DEADLINE_S)

    assert answer == b"answer to x"
    assert desk.wire.sent == []


async def test_a_server_without_a_leader_answers_for_its_metrics():
    asker, peer = Desk(), Desk()
    peer.questions.encode_metrics = lambda: b"figures"
    asking = asyncio.create_task(
        asker.questions.ask_metrics("server2", deadline_s=DEADLINE_S)
    )
    await asyncio.sleep(0)

    peer.questions.on_question("server1", asker.wire.sent[0][1])
    asker.questions.on_answer("server2", peer.wire.sent[0][1])

    assert await asking == b"figures"
