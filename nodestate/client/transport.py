"""Retries and failover, shared by all parts of the client.

The pure function `judge` decides whether to try again, and `Transport` acts on that.
"""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from datetime import timedelta
from enum import Enum, auto
from functools import partial
from http import HTTPStatus
from typing import Final
from weakref import WeakSet

import aiohttp
import msgspec
from msgspec.structs import replace

from nodestate.client.connections import Connections, Stream, log_warning
from nodestate.client.long_waits import ask_through_outage, ask_until_changed
from nodestate.client.lookout import Lookout, ServerLeftError
from nodestate.client.messages import (
    OK,
    REQUEST_TIMEOUT_S,
    WARNING_HEADER,
    Repeat,
    Reply,
    Request,
    differ,
)
from nodestate.client.reads import NOW, Ask, Query, Read, Reading, nonempty_strings
from nodestate.client.servers import LookUp, ServerList, as_given, one_server
from nodestate.client.times import in_seconds
from nodestate.clock import Clock, IdSource
from nodestate.errors import (
    NodestateError,
    OutcomeUnknownError,
    ResponseError,
    UnreachableError,
    is_temporary,
)
from nodestate.model.encoding import encode_json
from nodestate.system.portable import REFUSAL_S_MAX
from nodestate.wire.events import position_after
from nodestate.wire.history import AT_INDEX_HEADER
from nodestate.wire.nodes import INDEX_CLUSTER_HEADER
from nodestate.wire.work import CURSOR_HEADER, PARTIAL_HEADER

NO_PAST: Final = "this server cannot read the past: it answered with the present"
PAUSE_S_MIN: Final = 0.1
PAUSE_S_MAX: Final = 2.0
RATE_LIMIT_PAUSE_S: Final = 1.0
MOVES_PER_SERVER_MAX: Final = 2
"""How often the lookout may restart one read, for each other server that the client has.

After that the read stays where it is: a large answer may keep every server in turn from
answering its probes, and the read would never end.
"""
_TEMPORARY_STATUSES: Final = frozenset({429, 502, 503, 504})
OnAttempt = Callable[[str, NodestateError | None], None]
_Waiting = Callable[[str], contextlib.AbstractAsyncContextManager[object]]


class Retries(msgspec.Struct, frozen=True, kw_only=True):
    """Retry limits: rounds over all servers, and a deadline for starting an attempt.

    Rounds are separated by exponential back-off with jitter. With `watch_forever`, a watch
    or event stream that reaches these limits logs the failure and begins again. A refusal,
    such as a denied permission, still ends it. If a server has answered with 429, the rounds
    begin again each second, for up to `rate_limit_wait_s`.
    """

    rounds: int = 8
    deadline_s: float | timedelta = 20.0
    watch_forever: bool = False
    rate_limit_wait_s: float = 0.0


ONCE: Final = Retries(rounds=1)
"""Try each server at most once."""


class Fate(Enum):
    """The outcome of an attempt, as far as the client can tell.

    `ANSWERED` is final, whether a success or a refusal. After `NOT_DONE`, the attempt had
    no effect and may be repeated. After `IN_DOUBT`, a write may have been applied.
    """

    ANSWERED = auto()
    NOT_DONE = auto()
    IN_DOUBT = auto()


def judge(request: Request, result: Reply | NodestateError, *, in_doubt: bool) -> Fate:
    """Classify one attempt by whether it settles the request, and whether it may be repeated.

    `in_doubt` means that an earlier attempt may have been applied, or may still be. Then only a
    success or a replayed refusal, which a server has stored under the idempotency key, settles
    the request.
    """
    if isinstance(result, OutcomeUnknownError):
        return Fate.IN_DOUBT
    if isinstance(result, NodestateError):
        return Fate.NOT_DONE
    if result.status in request.answers:
        return Fate.ANSWERED
    if request.repeat is Repeat.HARMLESS:
        return Fate.NOT_DONE if result.status in _TEMPORARY_STATUSES else Fate.ANSWERED
    if result.is_replayed:
        return Fate.ANSWERED
    if result.outcome == "unknown":
        return Fate.IN_DOUBT
    if result.status in _TEMPORARY_STATUSES:
        # Without the header the answer came from a proxy, which may have forwarded it.
        return Fate.NOT_DONE if result.outcome == "none" else Fate.IN_DOUBT
    return Fate.NOT_DONE if in_doubt else Fate.ANSWERED


def _says_less(failure: NodestateError, earlier: NodestateError, server: str) -> bool:
    """Say whether `failure` is an unreachable IP address of a name that gave the `earlier` answer.

    Such a failure must not hide that answer: a name often has IPv6 addresses at which nothing
    listens.
    """
    return (
        isinstance(failure, UnreachableError)
        and isinstance(earlier, ResponseError)
        and server.startswith(f"{earlier.address}#")
    )


class Transport:
    """Sends requests to the server that last answered, failing over to the next.

    `read`, `question`, `write` and `change` build requests; `send` and `stream` choose the server
    and retry. If `past` has an `at` or `at_index`, it applies to every read that has neither.
    """

    def __init__(
        self,
        connections: Connections,
        addresses: Sequence[str],
        retries: Retries,
        *,
        clock: Clock,
        ids: IdSource,
        past: Query = NOW,
        on_attempt: OnAttempt | None = None,
        look_up: LookUp = one_server,
    ) -> None:
        self.connections = connections
        self._past = past
        self._on_attempt = on_attempt or (lambda _address, _error: None)
        self._given_count = len(addresses)
        self._retries = retries
        self.clock = clock
        self._ids = ids
        self.tasks: WeakSet[asyncio.Task[object]] = WeakSet()
        """Background tasks, which `close` cancels."""
        self._servers = ServerList(
            connections, addresses, clock, tasks=self.tasks, look_up=look_up
        )
        self.look_up = look_up
        self.move_on = self._servers.move_on
        self.lookout = Lookout(connections, self._servers, clock, tasks=self.tasks)

    @property
    def addresses(self) -> tuple[str, ...]:
        """Return all servers that are known by now."""
        return self._servers.all

    @property
    def address(self) -> str:
        """Return the server that gets the next request."""
        return self._servers.current

    def only_to(self, server: str) -> Transport:
        """Return a transport for one server, on the same connections; it needs no closing."""
        return Transport(
            self.connections,
            [server],
            self._retries,
            clock=self.clock,
            ids=self._ids,
            on_attempt=self._on_attempt,
        )

    def new_number(self) -> int:
        """Return a random positive number."""
        return 1 + int(self._ids.jitter() * 2**31)

    async def close(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)

    async def turn_back(self, reply: Reply, cluster_id: str, left: str = "") -> bool:
        """If the reply is from another cluster, switch to a healthy server of `cluster_id`.

        Return whether to ask again: true if such a server was found, unless its address is
        `left`. Return false without a search if the ids are equal, or if either is unknown.
        """
        if not differ(reply.cluster_id, cluster_id):
            return False
        found = await self.lookout.find(self.address, cluster_id)
        return found is not None and found != left

    async def outlasting[T](self, ask: Callable[..., Awaitable[T]], *args: object) -> T:
        """Return `await ask(*args)`; with `watch_forever`, retry every temporary failure.

        Temporary are `UnreachableError`, `OutcomeUnknownError`, status 429, and any 5xx but 501.
        """
        while True:
            try:
                return await ask(*args)
            except NodestateError as error:
                if not (self._retries.watch_forever and is_temporary(error)):
                    raise
                log_warning(f"{error}; asking again")
            await self.clock.sleep(PAUSE_S_MAX * (0.5 + self._ids.jitter()))

    async def send(self, request: Request) -> Reply:
        """Send with retries, and return a successful reply.

        Raises `ResponseError` for an error status, `UnreachableError` if no server
        answered and nothing was applied, `OutcomeUnknownError` if a write may have been
        applied or may still be. A read starts over at another server if the lookout finds
        that its own is silent or has no leader.
        """
        if request.repeat is Repeat.HARMLESS and request.method in {"GET", "HEAD"}:
            await self._servers.refresh()  # to know the number of servers
            for _ in range(MOVES_PER_SERVER_MAX * (len(self.addresses) - 1)):
                with contextlib.suppress(ServerLeftError):
                    return await self._send(request, self.lookout.waiting_at)
        return await self._send(request, contextlib.nullcontext)

    async def _send(self, request: Request, waiting_at: _Waiting) -> Reply:
        """Try servers until the request is settled; return and raise as `send` does.

        A write that may have been applied is tried again only if it has an idempotency key. Each
        attempt runs inside the context `waiting_at(address)`. With `Lookout.waiting_at`, the
        server is probed meanwhile, and `ServerLeftError` is raised if the client switches away
        from it.
        """
        if request.repeat is Repeat.KEYED and not request.key:
            # Even a single attempt needs a key: aiohttp repeats some methods by itself,
            # and the caller can use the key to resolve an unknown outcome.
            key = self._ids.new_id()
            headers = {**request.headers, "Idempotency-Key": key}
            request = replace(request, key=key, headers=headers)
        last: NodestateError = UnreachableError("no server was asked")
        doubts: list[NodestateError] = []
        limited: set[str] = set()
        async with contextlib.aclosing(
            self._attempts_while_limited(request, limited)
        ) as attempts:
            async for address in attempts:
                result: Reply | NodestateError
                try:
                    async with waiting_at(address):
                        result = await self.connections.send(address, request)
                except (UnreachableError, OutcomeUnknownError) as error:
                    result = error
                if isinstance(result, Reply) and result.status in request.answers:
                    self._on_attempt(as_given(address), None)
                    return result
                failure = result.error() if isinstance(result, Reply) else result
                failure.address = as_given(address)
                if not _says_less(failure, last, address):
                    last = failure
                self._on_attempt(last.address, last)
                fate = judge(request, result, in_doubt=bool(doubts))
                if fate is Fate.ANSWERED:
                    raise last
                if self._waits_after(result):
                    limited.add(address)
                if fate is Fate.IN_DOUBT:
                    doubts.append(last)
                    is_waiting = request.key and self._waits_after(result)
                    if not (is_waiting or self._may_repeat(request, len(doubts))):
                        break
        if not doubts:
            raise last
        raise OutcomeUnknownError(
            str(doubts[0]), idempotency_key=request.key
        ) from doubts[0]

    def _waits_after(self, result: Reply | NodestateError) -> bool:
        is_429 = (
            isinstance(result, Reply) and result.status == HTTPStatus.TOO_MANY_REQUESTS
        )
        return is_429 and self._retries.rate_limit_wait_s > 0

    def _may_repeat(self, request: Request, sent_count: int) -> bool:
        """Say whether to send a write again that may have been applied.

        Nomad ignores idempotency keys. So unless the servers are known to be nodestate's, the limit
        counts the addresses that were given, not the servers behind them: with one address and
        `ONCE`, the write is sent only once.
        """
        is_asked_for = sent_count < self._retries.rounds * self._given_count
        return bool(request.key) and (is_asked_for or self._servers.are_nodestate)

    async def stream(
        self, request: Request, waiting_at: _Waiting = contextlib.nullcontext
    ) -> Stream:
        """Open a streaming response at the first server that answers.

        Opening is retried if a server cannot be reached, or after an error status that `judge`
        does not find `ANSWERED`, such as 503. Any other error status raises `ResponseError` at
        once. When the retries are used up, the last error is raised. `waiting_at` is as in
        `_send`.

        A later break raises `UnreachableError`, and the next request goes to the next server. If
        the request is not `Repeat.HARMLESS`, a break or a missing answer raises
        `OutcomeUnknownError` instead.
        """
        last: NodestateError = UnreachableError("no server was asked")
        async with contextlib.aclosing(self._attempts(request)) as attempts:
            async for address in attempts:
                move_on = partial(self.move_on, address)
                try:
                    async with waiting_at(address):
                        stream = await self.connections.stream(
                            address, request, move_on
                        )
                    if stream.response.status in request.answers:
                        return stream
                    async with stream as response:
                        body = await response.read()
                except UnreachableError as error:
                    last = error
                else:
                    reply = Reply(response.status, response.headers, body)
                    last = reply.error()
                    if judge(request, reply, in_doubt=False) is Fate.ANSWERED:
                        break
        raise last

    async def socket(self, request: Request) -> aiohttp.ClientWebSocketResponse:
        """Open a WebSocket at the first server that can be reached; the caller closes it.

        Raises `UnreachableError` if none can be. Raises `ResponseError` if a server refuses the
        handshake, and `OutcomeUnknownError` if the request may have been sent, got no answer and
        is not `Repeat.HARMLESS`. After either of these two, no other server is tried.
        """
        last = UnreachableError("no server was asked")
        async with contextlib.aclosing(self._attempts(request)) as attempts:
            async for address in attempts:
                try:
                    return await self.connections.socket(address, request)
                except UnreachableError as error:
                    last = error
        raise last

    async def _attempts_while_limited(
        self, request: Request, limited: set[str]
    ) -> AsyncGenerator[str]:
        """Yield the servers of `_attempts`, and start over after a pause if one was rate-limited.

        The caller adds each server that answers 429 to `limited`. The pauses end once they add up
        to `rate_limit_wait_s`.
        """
        left_s = self._retries.rate_limit_wait_s
        while True:
            async with contextlib.aclosing(self._attempts(request)) as attempts:
                async for address in attempts:
                    yield address
            if not limited or left_s <= 0:
                return
            limited.clear()
            await self.clock.sleep(RATE_LIMIT_PAUSE_S)
            left_s -= RATE_LIMIT_PAUSE_S

    async def _attempts(self, request: Request) -> AsyncGenerator[str]:
        """Yield the server for each attempt, until the rounds or the deadline are used up.

        Resuming the generator means that the attempt failed: the client switches to the
        next server, and backs off after each round over all servers.
        """
        ends_at_s = self.clock.monotonic_s() + in_seconds(self._retries.deadline_s)
        ends_at_s += request.wait_s
        for attempt in itertools.count(1):
            await self._servers.refresh()  # may change the number of servers
            attempts_max = self._retries.rounds * len(self.addresses)
            if attempt > attempts_max:
                return
            address = self.address
            began_s = self.clock.monotonic_s()
            yield address
            if attempt < len(self.addresses):
                # Slow refusals must not use up the deadline before each server had its turn.
                ends_at_s += min(self.clock.monotonic_s() - began_s, REFUSAL_S_MAX)
            self.move_on(address)
            rounds, position = divmod(attempt, len(self.addresses))
            pause_s = 0.0
            if position == 0 and attempt < attempts_max:
                pause_s = min(PAUSE_S_MIN * 2 ** (rounds - 1), PAUSE_S_MAX)
                pause_s *= 0.5 + self._ids.jitter()
            if self.clock.monotonic_s() + pause_s >= ends_at_s:
                return
            if pause_s > 0:
                await self.clock.sleep(pause_s)

    def read[T](
        self,
        path: str,
        kind: type[T],
        query: Query = NOW,
        parameters: Mapping[str, str] | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        slack_s: float = 0.0,
    ) -> Reading[T]:
        """Return an unsent read of `path` as `kind`; `slack_s` adds to its timeout."""

        async def ask(query: Query) -> Read[T]:
            if self._past.is_past and not query.is_past:
                query = replace(query, at=self._past.at, at_index=self._past.at_index)
            cluster_header = nonempty_strings(
                **{INDEX_CLUSTER_HEADER: query.cluster_id}
            )
            send = partial(
                self.ask,
                path,
                {**query.parameters(), **(parameters or {})},
                headers={**cluster_header, **(headers or {})},
                wait_s=query.longest_wait_s() + slack_s,
            )
            reply = await send()
            if await self.turn_back(reply, query.cluster_id):
                reply = await send()
            at_index = reply.headers.get(AT_INDEX_HEADER)
            if query.is_past and at_index is None:  # Nomad ignores the parameters
                raise ResponseError(501, NO_PAST)
            position = reply.position
            if at_index is not None:
                position = position_after(int(at_index), reply.cluster_id)
            is_later_page = (parameters or {}).get("next_token")
            return Read(
                value=reply.decoded(kind),
                body=reply.body,
                index=reply.index(),
                known_leader=reply.headers.get("X-Nomad-KnownLeader") == "true",
                last_contact_ms=int(reply.headers.get("X-Nomad-LastContact", "0")),
                next_token=reply.headers.get("X-Nomad-NextToken", ""),
                at_index=None if at_index is None else int(at_index),
                warnings=tuple(
                    text
                    for name, text in reply.headers.items()
                    if name.lower() == WARNING_HEADER.lower()
                ),
                cursor=reply.headers.get(CURSOR_HEADER, ""),
                is_partial=PARTIAL_HEADER in reply.headers,
                cluster_id=reply.cluster_id,
                position="" if is_later_page else position,
            )

        return self._reading(partial(ask_until_changed, ask, self.clock), query)

    def read_later[T](
        self, prepare: Callable[[], Awaitable[Reading[T]]], query: Query
    ) -> Reading[T]:
        """Return an unsent read that first awaits `prepare` to get the real one.

        A watch calls `prepare` only until it has succeeded, not for each blocking query.
        """
        reading: Reading[T] | None = None

        async def ask(query: Query) -> Read[T]:
            nonlocal reading
            reading = reading or await prepare()
            return await reading.ask(query)

        return self._reading(ask, query)

    def _reading[T](self, ask: Ask[T], query: Query) -> Reading[T]:
        async def watching(query: Query) -> Read[T]:
            return await self.outlasting(
                partial(ask_through_outage, ask, self.clock, query)
            )

        return Reading(ask, query, len(self.addresses), watching)

    async def ask(
        self,
        path: str,
        parameters: Mapping[str, str] | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        answers: frozenset[int] = OK,
        wait_s: float = 0.0,
    ) -> Reply:
        """GET a raw reply; `answers` are the statuses that count as success.

        `wait_s` extends the deadline, for a blocking query. Other statuses raise as in `send`.
        """
        request = Request(
            method="GET",
            path=path,
            parameters=parameters or {},
            headers=headers or {},
            repeat=Repeat.HARMLESS,
            answers=answers,
            wait_s=wait_s,
        )
        return await self.send(request)

    async def question[T](
        self,
        path: str,
        body: object,
        kind: type[T],
        parameters: Mapping[str, str] | None = None,
    ) -> T:
        """POST a request that is safe to repeat, and decode the reply as `kind`."""
        reply = await self.change(
            path, body, parameters=parameters, repeat=Repeat.HARMLESS
        )
        return reply.decoded(kind)

    async def write[T](
        self, path: str, body: object, kind: type[T], key: str = ""
    ) -> T:
        """POST a write and decode the reply; without `key`, generate an idempotency key."""
        return (await self.change(path, body, key=key)).decoded(kind)

    async def change(  # noqa: PLR0913  all but the path are options
        self,
        path: str,
        body: object = None,
        *,
        method: str = "POST",
        parameters: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        repeat: Repeat = Repeat.KEYED,
        key: str = "",
        answers: frozenset[int] = OK,
        timeout_s: float = REQUEST_TIMEOUT_S,
    ) -> Reply:
        """Send a write and return the raw reply; a status outside `answers` raises as in `send`.

        With `Repeat.KEYED` and no `key`, an idempotency key is generated.
        """
        all_headers = dict(headers or {})
        if key:
            all_headers["Idempotency-Key"] = key
        request = Request(
            method=method,
            path=path,
            parameters=parameters or {},
            body=None if body is None else encode_json(body),
            headers=all_headers,
            repeat=repeat,
            key=key,
            answers=answers,
            timeout_s=timeout_s,
        )
        return await self.send(request)


class Part:
    """The base of the client's groups of methods, such as `client.nodes`."""

    def __init__(self, calls: Transport) -> None:
        self._calls = calls
