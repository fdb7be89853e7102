"""Failover between servers, shared by all nodes of a fleet.

Each node prefers one server, which spreads the fleet evenly. After a failure the whole
fleet backs off from that server, so other nodes need not discover it again.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Generic, TypeVar

from nodestate.clock import Clock, IdSource
from nodestate.errors import (
    NodestateError,
    OutcomeUnknownError,
    ResponseError,
    UnreachableError,
)

REST_S_MIN: Final = 0.5
REST_S_MAX: Final = 10.0
REPORTS_AT_ONCE_MAX: Final = 48
"""Concurrent reports per process; more would only open more connections."""
ATTEMPTS_S_MAX: Final = 60.0
"""How long one call is retried across servers."""

T = TypeVar("T")
C = TypeVar("C")
"""The client or link for one server."""


class _Standing(Generic[C]):
    """A server and its back-off."""

    def __init__(self, client: C) -> None:
        self.client = client
        self.rests_until_s = 0.0
        self.rest_s = REST_S_MIN


class Servers(Generic[C]):
    """A cluster's servers, as a fleet sees them.

    `error_count` and `last_error` record failed calls. `latency_s` simulates a slow
    network. The `reporting` semaphore limits reports only, never heartbeats.
    """

    def __init__(
        self,
        clients: Sequence[C],
        *,
        clock: Clock,
        ids: IdSource,
        latency_s: float = 0.0,
        on_error: Callable[[NodestateError], None] | None = None,
    ) -> None:
        assert clients, "a fleet needs a server to talk to"
        self._servers = [_Standing(client) for client in clients]
        self._clock = clock
        self._ids = ids
        self._on_error = on_error
        self.reporting = asyncio.Semaphore(REPORTS_AT_ONCE_MAX)
        self.latency_s = latency_s
        self.error_count = 0
        self.last_error = ""

    async def ask(self, number: int, question: Callable[[C], Awaitable[T]]) -> T:
        """Make a call for node `number`, failing over until a server answers.

        The call must be idempotent: an unanswered one may have been applied. Raises a
        permanent `ResponseError` at once, and the last failure after `ATTEMPTS_S_MAX`.
        """
        deadline_s = self._clock.monotonic_s() + ATTEMPTS_S_MAX
        while True:
            await self._delay()
            server = self._server_for(number)
            await self._wait_for(server)
            try:
                answer = await question(server.client)
            except (UnreachableError, OutcomeUnknownError, ResponseError) as error:
                if not may_pass(error):
                    raise
                self._rest(server, error)
                if self._clock.monotonic_s() >= deadline_s:
                    raise
            else:
                server.rest_s = REST_S_MIN
                return answer

    def note(self, error: NodestateError) -> None:
        """Count an error."""
        self.error_count += 1
        self.last_error = str(error)
        if self._on_error is not None:
            self._on_error(error)

    async def pause(self, seconds: float) -> None:
        """Sleep with jitter, so that nodes do not retry in step."""
        await self._clock.sleep(seconds * (0.5 + self._ids.jitter()))

    def _server_for(self, number: int) -> _Standing[C]:
        """Return the node's preferred server, or another during its back-off.

        A failed server's nodes are spread over all the others.
        """
        now_s = self._clock.monotonic_s()
        round_number, own = divmod(number, len(self._servers))
        if self._servers[own].rests_until_s <= now_s:
            return self._servers[own]
        others = self._servers[own + 1 :] + self._servers[:own]
        first = round_number % max(len(others), 1)
        turns = [*others[first:], *others[:first], self._servers[own]]
        awake = [server for server in turns if server.rests_until_s <= now_s]
        return awake[0] if awake else min(turns, key=lambda one: one.rests_until_s)

    async def _wait_for(self, server: _Standing[C]) -> None:
        remaining_s = server.rests_until_s - self._clock.monotonic_s()
        if remaining_s > 0:
            await self._clock.sleep(remaining_s + REST_S_MIN * self._ids.jitter())

    async def _delay(self) -> None:
        if self.latency_s > 0:
            await self.pause(self.latency_s)

    def _rest(self, server: _Standing[C], error: NodestateError) -> None:
        self.note(error)
        now_s = self._clock.monotonic_s()
        if server.rests_until_s > now_s:
            return  # others were told the same at the same time
        server.rests_until_s = now_s + server.rest_s
        server.rest_s = min(server.rest_s * 2, REST_S_MAX)


def may_pass(error: NodestateError) -> bool:
    """Say whether an error is temporary, such as no leader or overload."""
    if isinstance(error, ResponseError):
        return error.status >= 500 or error.status == 429
    return isinstance(error, UnreachableError | OutcomeUnknownError)
