"""Requests between servers that never enter the log, and linearizable reads.

Most requests go to the leader. A request that is not answered in time, or whose connection is
lost, may still have been carried out.

A linearizable read needs the leader's commit index, confirmed by a majority in a round that began
after the read did (ReadIndex, Raft thesis, 6.4). All reads that wait share the next round. A
follower asks the leader for that index, and waits until it has applied the entry at that index.
The follower's request has its term, and so counts as its confirmation. With three voters, the
leader therefore answers without a round.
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
    TOO_MANY_PEER_REQUESTS,
    PeerReply,
    PeerRequest,
    Send,
    not_taken,
)

log = structlog.get_logger(__name__)

PEER_REQUESTS_MAX: Final = 8192

# The kinds of request. The numbers are sent between servers, and never change. Only the leader
# answers these:
SERVICES: Final = 0
READ_INDEX: Final = 1
ADMINISTRATION: Final = 2
KEYRING_BY_LEADER: Final = 9
# Any server answers these:
METRICS: Final = 3
TUNNELS: Final = 4
CLOCK: Final = 5
KEYRING: Final = 6
HISTORY: Final = 7
CHECKUP: Final = 8

Answerer = Callable[[bytes], Awaitable[bytes]]
QuickAnswerer = Callable[[bytes], bytes | None]
"""A handler that needs no task: it returns the answer at once, or `None` to leave the request to
the `Answerer`."""


class _OpenRequest:
    __slots__ = ("answer", "kind", "peer_id")

    def __init__(self, peer_id: str, kind: int) -> None:
        self.peer_id = peer_id
        self.kind = kind
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def fail(self, error: NodestateError) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)

    def expire(self) -> None:
        self.fail(OutcomeUnknownError("outcome unknown: the leader did not answer"))


class PeerRequests:
    """Sends requests to peers, and answers their requests; implements `interfaces.LeaderCalls`."""

    def __init__(
        self,
        *,
        send: Send,
        clock: Clock,
        spawner: Spawner,
        is_heard: Callable[[str], bool] = lambda _: True,
    ) -> None:
        self._send = send
        self._is_heard = is_heard
        self._clock = clock
        self._spawner = spawner
        self._last_id = 0
        self._open: dict[int, _OpenRequest] = {}
        self._answering_count = 0
        self._answerers: dict[int, Answerer] = {}
        self._quick_answerers: dict[int, QuickAnswerer] = {}
        self._engine: Engine | None = None
        self.plain_answers: dict[int, Callable[[], bytes]] = {}
        """For some kinds of request, a function that returns the answer. These kinds are answered
        in any role and under any load."""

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
        """Register the handlers for a kind of request.

        `at_once` is tried first. If it returns `None`, `answerer` is awaited.
        """
        self._answerers[kind] = answerer
        self._quick_answerers[kind] = at_once

    async def ask_leader(
        self, request: bytes, *, deadline_s: float, kind: int = SERVICES
    ) -> bytes:
        """Return the leader's answer to a request; if this server leads, it answers itself.

        Raises `NoLeaderError` at once if no leader is known or its answer could not arrive, and
        otherwise the errors of `ask`, or of `answer_here` if this server leads.
        """
        engine = self._engine
        leader_id = None if engine is None else engine.leader_id()
        if engine is None or leader_id is None:
            raise NoLeaderError(NO_LEADER)
        if engine.is_leader():
            return await self.answer_here(request, deadline_s=deadline_s, kind=kind)
        # After a restart, the connection to the leader may be back before the one from the leader.
        if not self._is_heard(leader_id):
            raise NoLeaderError(NO_LEADER)
        return await self.ask(leader_id, request, deadline_s=deadline_s, kind=kind)

    async def ask(
        self, peer_id: str, body: bytes, *, deadline_s: float, kind: int = SERVICES
    ) -> bytes:
        """Send a request to a peer, and return its answer.

        Raises `NoLeaderError` if the peer certainly did nothing; its subclass `TooBusyError` if
        either server is overloaded. Raises `OutcomeUnknownError` if the connection breaks, or no
        answer comes within `deadline_s` seconds. Raises `FrameError` if `body` is too large.
        """
        if len(self._open) >= PEER_REQUESTS_MAX:
            raise TooBusyError(TOO_MANY_PEER_REQUESTS)
        self._last_id += 1
        request_id = self._last_id
        if not self._send(peer_id, PeerRequest(request_id, body, kind)):
            raise NoLeaderError(NO_LEADER)
        waiting = self._open[request_id] = _OpenRequest(peer_id, kind)
        timer = self._clock.call_later(deadline_s, waiting.expire)
        try:
            return await waiting.answer
        finally:
            timer.cancel()
            del self._open[request_id]

    async def ask_metrics(self, peer_id: str, *, deadline_s: float) -> bytes:
        """Return the summary of the peer's metrics; raises the errors of `ask`."""
        return await self.ask(peer_id, b"", deadline_s=deadline_s, kind=METRICS)

    async def answer_here(
        self, body: bytes, *, deadline_s: float, kind: int = SERVICES
    ) -> bytes:
        """Answer a request with this server's own handlers, whether or not it leads.

        Raises `NoLeaderError` if the kind has no handler, and `OutcomeUnknownError` after
        `deadline_s` seconds. A handler's own errors pass through.
        """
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

    def on_request(self, peer_id: str, request: PeerRequest) -> None:
        """Answer or refuse a peer's request; an answer that has to wait gets a task of its own.

        A kind in `plain_answers` is always answered. Any other request is refused in three cases:
        its kind has no handler; it is for the leader, and this server does not lead; or its answer
        has to wait, and `PEER_REQUESTS_MAX` answers are waiting already.
        """
        plain_answer = self.plain_answers.get(request.kind)
        if plain_answer is not None:
            self._send(peer_id, PeerReply(request.request_id, plain_answer(), ""))
            return
        is_leader = self._engine is not None and self._engine.is_leader()
        may_answer = is_leader or request.kind in {TUNNELS, KEYRING, HISTORY, CHECKUP}
        if not may_answer or request.kind not in self._answerers:
            self._send(peer_id, PeerReply(request.request_id, b"", NO_LEADER))
            return
        answer = self._quick_answerers[request.kind](request.body)
        if answer is not None:
            self._send(peer_id, PeerReply(request.request_id, answer, ""))
            return
        if self._answering_count >= PEER_REQUESTS_MAX:
            reply = PeerReply(request.request_id, b"", TOO_MANY_PEER_REQUESTS)
            self._send(peer_id, reply)
            return
        self._answering_count += 1
        self._spawner.spawn(self._answer(peer_id, request), name="answer")

    async def _answer(self, peer_id: str, request: PeerRequest) -> None:
        try:
            body = await self._answerers[request.kind](request.body)
        except NoLeaderError as error:
            self._send(peer_id, PeerReply(request.request_id, b"", str(error)))
        except NodestateError:
            # The request may have had an effect, so the caller must not be told that it failed.
            # Without a reply, the caller's deadline ends in "outcome unknown".
            return
        except AssertionError:
            raise
        except Exception:  # a faulty request must not stop the server
            log.exception("request not answered", peer_id=peer_id)
        else:
            self._send(peer_id, PeerReply(request.request_id, body, ""))
        finally:
            self._answering_count -= 1

    def on_answer(self, peer_id: str, answer: PeerReply) -> None:
        """Hand an answer to the call that waits for it."""
        waiting = self._open.get(answer.request_id)
        if waiting is None or waiting.peer_id != peer_id or waiting.answer.done():
            return
        if answer.reason:
            waiting.fail(not_taken(answer.reason))
        else:
            waiting.answer.set_result(answer.body)

    def on_disconnected(self, peer_id: str) -> None:
        """Fail the open requests to a peer with `OutcomeUnknownError`: no answer will come."""
        for waiting in self._open.values():
            if waiting.peer_id == peer_id:
                waiting.fail(
                    OutcomeUnknownError(
                        "outcome unknown: the leader's connection broke"
                    )
                )

    def on_leader_changed(self) -> None:
        """Fail the open ReadIndex requests, so that reads do not wait for a frozen leader."""
        for waiting in self._open.values():
            if waiting.kind == READ_INDEX:
                waiting.fail(NoLeaderError(NO_LEADER))


ANSWER_S_MIN: Final = 1.0
"""How long a follower at least waits for the answer to a ReadIndex request, before it asks again.
It adds the age of its last contact with the leader, which grows with the network's delay."""
RETRY_S: Final = 0.05
INDEX_BYTES: Final = 8
TERM_BYTES: Final = 8
DEADLINE_GRAIN_S: Final = 0.05
"""The deadlines of all reads are checked together at this interval: a timer for each read would
cost more."""


class ReadReplica(Protocol):
    """What `Reads` needs of the replica."""

    engine: Engine | None
    peer_requests: PeerRequests

    async def wait_until_applied(self, index: int, *, deadline_s: float) -> bool:
        """Return whether the entry was applied here in time."""

    async def wait_for_change(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for a change of leadership or members, or a new connection."""


class Reads:
    """The linearizable reads of one server."""

    def __init__(self, replica: ReadReplica, *, clock: Clock, spawner: Spawner) -> None:
        self._replica = replica
        self._clock = clock
        self._rounds = SharedRounds(self._confirm_index, clock=clock, spawner=spawner)
        replica.peer_requests.answer_with(self._answer, kind=READ_INDEX)

    async def wait_until_fresh(self, *, deadline_s: float) -> int:
        """Wait until the replica shows every write that was acknowledged before the call.

        Returns the index that the replica had to reach. Raises NoLeaderError if no leader
        confirms an index, or the replica does not apply it, within `deadline_s` seconds.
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
        """Run one ReadIndex round, here or on the leader, and return the confirmed commit index."""
        engine = self._replica.engine
        if engine is None:
            raise NoLeaderError(NO_LEADER)
        if not engine.is_leader():
            # The term is read here, after the round's last read has joined.
            answer = await self._replica.peer_requests.ask_leader(
                engine.term().to_bytes(TERM_BYTES, "big"),
                deadline_s=ANSWER_S_MIN + (engine.last_contact_s() or 0.0),
                kind=READ_INDEX,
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

    def reply_at_once(self, member_id: str, request: PeerRequest) -> PeerReply | None:
        """Return the reply to a member's ReadIndex request, or `None` if that takes a round."""
        engine = self._replica.engine
        if engine is None:
            return None
        index = engine.read_index_for(member_id, int.from_bytes(request.body, "big"))
        if index is None:
            return None
        return PeerReply(request.request_id, index.to_bytes(INDEX_BYTES, "big"), "")

    async def _answer(self, _: bytes) -> bytes:
        """Return the commit index for a follower's read, once a majority confirms this leader.

        The request shares that ReadIndex round with this server's own reads.
        """
        return (await self._rounds.join()).to_bytes(INDEX_BYTES, "big")


class _WaitingRead(NamedTuple):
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
    """Runs one ReadIndex round at a time; reads that arrive meanwhile share the next round.

    A read must not join the running round. A write may have been acknowledged after that round
    began but before the read arrived, and the read would miss that write.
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
        self._sharing: list[_WaitingRead] = []
        self._next: list[_WaitingRead] = []
        self._timer: Timer | None = None

    async def join(self, give_up_at_s: float = math.inf) -> int:
        """Return the index from a round that begins after this call, or raise that round's error.

        Raises `NoLeaderError` if the round has not ended by `give_up_at_s`.
        """
        read = _WaitingRead(asyncio.get_running_loop().create_future(), give_up_at_s)
        self._next.append(read)
        if not self._is_running:
            self._is_running = True
            self._spawner.spawn(self._run(), name="read rounds")
        if self._timer is None:
            self._timer = self._clock.call_later(DEADLINE_GRAIN_S, self._expire_reads)
        return await read.confirmed

    async def _run(self) -> None:
        try:
            while self._next:
                # Yield once, so that requests that have already arrived can join this round.
                await asyncio.sleep(0)
                self._sharing = self._next
                self._next = []
                try:
                    index = await self._run_round()
                except NodestateError as error:
                    for read in self._sharing:
                        read.fail(error)
                else:
                    for read in self._sharing:
                        read.succeed(index)
                self._sharing = []
        finally:
            self._is_running = False

    def _expire_reads(self) -> None:
        """Fail the reads whose deadline has passed, and set the timer again if any still wait."""
        self._timer = None
        now_s = self._clock.monotonic_s()
        is_anyone_left = False
        for read in (*self._sharing, *self._next):
            if read.give_up_at_s <= now_s:
                read.fail(NoLeaderError(NO_LEADER))
            elif not read.confirmed.done():
                is_anyone_left = True
        if is_anyone_left:
            self._timer = self._clock.call_later(DEADLINE_GRAIN_S, self._expire_reads)
