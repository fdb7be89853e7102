"""Calls from any server to the leader that never enter the log, and linearizable reads.

A call that is not answered in time, or whose connection is lost, may have been carried out.

A linearizable read needs the leader's commit index, confirmed by a majority in a round that
began after the read did (ReadIndex, Raft thesis, 6.4). All reads that wait share the next
round. A follower asks the leader for that index, and waits until it has applied it.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, Protocol

import structlog

from nodestate.clock import Clock, Timer
from nodestate.errors import (
    NodestateError,
    NoLeaderError,
    OutcomeUnknownError,
    TooBusyError,
)
from nodestate.ports import Spawner
from nodestate.raft.core import NO_LEADER, Engine
from nodestate.raft.messages import (
    TOO_MANY_QUESTIONS,
    Answer,
    Question,
    Send,
    not_taken,
)

log = structlog.get_logger(__name__)

QUESTIONS_MAX: Final = 8192

SERVICES: Final = 0
READ_INDEX: Final = 1
ADMINISTRATION: Final = 2
"""Which part of the leader a question is for. The numbers never change."""
METRICS: Final = 3
TUNNELS: Final = 4
"""Kinds of question that followers answer, too."""

Answerer = Callable[[bytes], Awaitable[bytes]]
QuickAnswerer = Callable[[bytes], bytes | None]
"""Answers at once, or returns `None`: that saves the task for most questions."""


class _Asked:
    __slots__ = ("answer", "peer_id")

    def __init__(self, peer_id: str) -> None:
        self.peer_id = peer_id
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def fail(self, error: NodestateError) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)

    def expire(self) -> None:
        self.fail(OutcomeUnknownError("outcome unknown: the leader did not answer"))


class Questions:
    """`ports.LeaderCalls`: asks the leader, and answers when this server leads."""

    def __init__(self, *, send: Send, clock: Clock, spawner: Spawner) -> None:
        self._send = send
        self._clock = clock
        self._spawner = spawner
        self._last_id = 0
        self._asked: dict[int, _Asked] = {}
        self._answering_count = 0
        self._answerers: dict[int, Answerer] = {}
        self._quick_answerers: dict[int, QuickAnswerer] = {}
        self._engine: Engine | None = None
        self.encode_metrics: Callable[[], bytes] | None = None

    def attach(self, engine: Engine) -> None:
        """Set the engine, once this server belongs to a cluster."""
        self._engine = engine

    def answer_with(
        self,
        answerer: Answerer,
        *,
        kind: int = SERVICES,
        at_once: QuickAnswerer = lambda _: None,
    ) -> None:
        """Answer questions of a kind with `at_once`, or else with `answerer`."""
        self._answerers[kind] = answerer
        self._quick_answerers[kind] = at_once

    async def ask_leader(
        self, question: bytes, *, deadline_s: float, kind: int = SERVICES
    ) -> bytes:
        """Return the leader's answer; locally if this server leads."""
        engine = self._engine
        leader_id = None if engine is None else engine.leader_id()
        if engine is None or leader_id is None:
            raise NoLeaderError(NO_LEADER)
        if engine.is_leader():
            return await self.answer_here(question, deadline_s=deadline_s, kind=kind)
        return await self.ask(leader_id, question, deadline_s=deadline_s, kind=kind)

    async def ask(
        self, peer_id: str, body: bytes, *, deadline_s: float, kind: int = SERVICES
    ) -> bytes:
        """Return a peer's answer; `NoLeaderError` if it certainly did nothing."""
        if len(self._asked) >= QUESTIONS_MAX:
            raise TooBusyError(TOO_MANY_QUESTIONS)
        self._last_id += 1
        question_id = self._last_id
        if not self._send(peer_id, Question(question_id, body, kind)):
            raise NoLeaderError(NO_LEADER)
        asked = self._asked[question_id] = _Asked(peer_id)
        timer = self._clock.call_later(deadline_s, asked.expire)
        try:
            return await asked.answer
        finally:
            timer.cancel()
            del self._asked[question_id]

    async def ask_metrics(self, peer_id: str, *, deadline_s: float) -> bytes:
        """Return what the peer's `encode_metrics` does."""
        return await self.ask(peer_id, b"", deadline_s=deadline_s, kind=METRICS)

    async def answer_here(
        self, body: bytes, *, deadline_s: float, kind: int = SERVICES
    ) -> bytes:
        """Return this server's own answer."""
        if kind not in self._answerers:
            raise NoLeaderError(NO_LEADER)
        answer = self._quick_answerers[kind](body)
        if answer is not None:
            return answer
        try:
            async with asyncio.timeout(deadline_s):
                return await self._answerers[kind](body)
        except TimeoutError as error:
            raise OutcomeUnknownError(
                "outcome unknown: no answer before the deadline"
            ) from error

    def on_question(self, peer_id: str, question: Question) -> None:
        """Answer a peer, in a task of its own if that may take time."""
        if question.kind == METRICS and self.encode_metrics is not None:
            self._send(peer_id, Answer(question.question_id, self.encode_metrics(), ""))
            return
        is_leader = self._engine is not None and self._engine.is_leader()
        is_answered = (
            is_leader or question.kind == TUNNELS
        ) and question.kind in self._answerers
        reason = "" if is_answered else NO_LEADER
        if self._answering_count >= QUESTIONS_MAX:
            reason = TOO_MANY_QUESTIONS
        if reason:
            self._send(peer_id, Answer(question.question_id, b"", reason))
            return
        answer = self._quick_answerers[question.kind](question.body)
        if answer is not None:
            self._send(peer_id, Answer(question.question_id, answer, ""))
            return
        self._answering_count += 1
        self._spawner.spawn(self._answer(peer_id, question), name="answer")

    async def _answer(self, peer_id: str, question: Question) -> None:
        try:
            body = await self._answerers[question.kind](question.body)
        except NoLeaderError as error:
            self._send(peer_id, Answer(question.question_id, b"", str(error)))
        except NodestateError:
            # It may have had an effect, so the caller must not be told that it failed. No
            # answer means "outcome unknown".
            return
        except AssertionError:
            raise
        except Exception:  # a faulty request must not stop the server
            log.exception("question not answered", peer_id=peer_id)
        else:
            self._send(peer_id, Answer(question.question_id, body, ""))
        finally:
            self._answering_count -= 1

    def on_answer(self, peer_id: str, answer: Answer) -> None:
        """Hand an answer to the call that waits for it."""
        asked = self._asked.get(answer.question_id)
        if asked is None or asked.peer_id != peer_id or asked.answer.done():
            return
        if answer.reason:
            asked.fail(not_taken(answer.reason))
        else:
            asked.answer.set_result(answer.body)

    def on_disconnected(self, peer_id: str) -> None:
        """End the questions to that peer: no answer will come."""
        for asked in self._asked.values():
            if asked.peer_id == peer_id:
                asked.fail(
                    OutcomeUnknownError(
                        "outcome unknown: the leader's connection broke"
                    )
                )


ROUND_S_MAX: Final = 1.0
"""How long the leader's answer to a follower may take."""
RETRY_S: Final = 0.05
INDEX_BYTES: Final = 8
DEADLINE_GRAIN_S: Final = 0.05
"""Deadlines of reads are checked together, this often: a timer for each costs more."""


class Reader(Protocol):
    """What `Reads` needs of the replica."""

    engine: Engine | None
    questions: Questions

    async def wait_until_applied(self, index: int, *, deadline_s: float) -> bool:
        """Return whether the entry was applied here in time."""

    async def wait_for_change(self, timeout_s: float) -> None:
        """Return when leadership has changed, or the time is over."""


class Reads:
    """The linearizable reads of one server."""

    def __init__(self, replica: Reader, *, clock: Clock, spawner: Spawner) -> None:
        self._replica = replica
        self._clock = clock
        self._rounds = SharedRounds(self._confirm_index, clock=clock, spawner=spawner)
        replica.questions.answer_with(self._answer, kind=READ_INDEX)

    async def wait_until_fresh(self, *, deadline_s: float) -> int:
        """Return once the replica shows every write acknowledged before the call.

        Returns the index up to which it had to apply. Raises NoLeaderError if the leader
        cannot be confirmed in time.
        """
        give_up_at_s = self._clock.monotonic_s() + deadline_s
        while True:
            try:
                index = await self._rounds.join(give_up_at_s)
            except NodestateError as error:
                remaining_s = give_up_at_s - self._clock.monotonic_s()
                if remaining_s <= 0:
                    raise NoLeaderError(NO_LEADER) from error
                await self._replica.wait_for_change(min(RETRY_S, remaining_s))
                continue
            remaining_s = max(give_up_at_s - self._clock.monotonic_s(), 0.0)
            if await self._replica.wait_until_applied(index, deadline_s=remaining_s):
                return index
            raise NoLeaderError(NO_LEADER)

    async def _confirm_index(self) -> int:
        """Return an index at or above all that was acknowledged before the call."""
        engine = self._replica.engine
        if engine is None:
            raise NoLeaderError(NO_LEADER)
        if not engine.is_leader():
            answer = await self._replica.questions.ask_leader(
                b"", deadline_s=ROUND_S_MAX, kind=READ_INDEX
            )
            if len(answer) != INDEX_BYTES:
                raise NoLeaderError(f"the leader gave {len(answer)} bytes for an index")
            return int.from_bytes(answer, "big")
        confirmed: asyncio.Future[int | None]
        confirmed = asyncio.get_running_loop().create_future()
        engine.begin_read(confirmed.set_result)
        # Done when a majority has answered, or when this server stops leading.
        index = await confirmed
        if index is None:
            raise NoLeaderError(NO_LEADER)
        return index

    async def _answer(self, _: bytes) -> bytes:
        """Answer a follower, which shares the next round with the reads here."""
        return (await self._rounds.join()).to_bytes(INDEX_BYTES, "big")


class _Reader(NamedTuple):
    """A read that waits for a round."""

    confirmed: asyncio.Future[int]
    give_up_at_s: float

    def succeed(self, index: int) -> None:
        if not self.confirmed.done():
            self.confirmed.set_result(index)

    def fail(self, error: NodestateError) -> None:
        if not self.confirmed.done():
            self.confirmed.set_exception(error)


class SharedRounds:
    """Runs one round at a time; reads that come meanwhile share the next.

    They must not share the one that is running: it may have begun before a write that was
    acknowledged before the read.
    """

    def __init__(
        self,
        run_round: Callable[[], Awaitable[int]],
        *,
        clock: Clock,
        spawner: Spawner,
    ) -> None:
        self._run_round = run_round
        self._clock = clock
        self._spawner = spawner
        self._is_running = False
        self._sharing: list[_Reader] = []
        self._next: list[_Reader] = []
        self._timer: Timer | None = None

    async def join(self, give_up_at_s: float = math.inf) -> int:
        """Return the index of a round that begins after this call, or raise its error.

        Raises `NoLeaderError` if it has not ended by then.
        """
        reader = _Reader(asyncio.get_running_loop().create_future(), give_up_at_s)
        self._next.append(reader)
        if not self._is_running:
            self._is_running = True
            self._spawner.spawn(self._run(), name="read rounds")
        if self._timer is None:
            self._timer = self._clock.call_later(DEADLINE_GRAIN_S, self._give_up)
        return await reader.confirmed

    async def _run(self) -> None:
        try:
            while self._next:
                # Requests that have arrived already can still join.
                await asyncio.sleep(0)
                self._sharing, self._next = self._next, []
                try:
                    index = await self._run_round()
                except NodestateError as error:
                    for reader in self._sharing:
                        reader.fail(error)
                else:
                    for reader in self._sharing:
                        reader.succeed(index)
                self._sharing = []
        finally:
            self._is_running = False

    def _give_up(self) -> None:
        """End the reads whose time is over; runs again while any are left."""
        self._timer = None
        now_s = self._clock.monotonic_s()
        is_anyone_left = False
        for reader in (*self._sharing, *self._next):
            if reader.give_up_at_s <= now_s:
                reader.fail(NoLeaderError(NO_LEADER))
            elif not reader.confirmed.done():
                is_anyone_left = True
        if is_anyone_left:
            self._timer = self._clock.call_later(DEADLINE_GRAIN_S, self._give_up)
