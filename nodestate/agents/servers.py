"""Failover between servers, shared by all nodes of a fleet.

Each node prefers one server, which spreads the fleet evenly. After a failure the whole
fleet backs off from that server, so other nodes need not discover it again.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Generic, TypeVar

from nodestate.clock import Backoff, Clock, IdSource
from nodestate.errors import (
    NodestateError,
    OutcomeUnknownError,
    ResponseError,
    UnreachableError,
    is_temporary,
)

BACKOFF_S_MIN: Final = 0.5
BACKOFF_S_MAX: Final = 10.0
URGENT_WAIT_S_MAX: Final = 1.5
"""How much of a back-off an urgent call waits for."""
REPORTS_AT_ONCE_MAX: Final = 48
"""Concurrent reports per process; more would only open more connections."""
ADOPTIONS_AT_ONCE_MAX: Final = 4
"""Concurrent first reads of adopted nodes; a whole fleet's would starve the servers."""
ATTEMPTS_S_MAX: Final = 60.0
"""How long one call is retried across servers."""

T = TypeVar("T")
C = TypeVar("C")
"""The client or link for one server."""


class _Server(Generic[C]):
    """A server and its back-off."""

    def __init__(self, client: C) -> None:
        self.client = client
        self.backoff = Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX)
        self.has_answered = False


class Servers(Generic[C]):
    """A cluster's servers, as a fleet sees them.

    `error_count` and `last_error` record failed calls. `latency_s` simulates a slow
    network. The `reporting` semaphore limits reports only, never heartbeats.

    What the owner of `clients` appends later is a learnt server, which may be removed again.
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
        self._servers = [_Server(client) for client in clients]
        self._clients = clients
        self._learnt: list[_Server[C]] = []
        self._clock = clock
        self._ids = ids
        self._on_error = on_error
        self.reporting = asyncio.Semaphore(REPORTS_AT_ONCE_MAX)
        self.adopting = asyncio.Semaphore(ADOPTIONS_AT_ONCE_MAX)
        self.latency_s = latency_s
        self.error_count = 0
        self.last_error = ""

    async def ask(
        self,
        number: int,
        question: Callable[[C], Awaitable[T]],
        *,
        is_urgent: bool = False,
    ) -> T:
        """Make a call for node `number`, failing over until a server answers.

        The call must be idempotent: an unanswered one may have been applied. Raises a
        permanent `ResponseError` at once, and the last failure after `ATTEMPTS_S_MAX`.
        """
        deadline_s = self._clock.monotonic_s() + ATTEMPTS_S_MAX
        server = None
        while True:
            if self.latency_s > 0:
                await self.pause(self.latency_s)
            server = self._next_server(number, server, is_urgent=is_urgent)
            remaining_s = server.backoff.due_s - self._clock.monotonic_s()
            if is_urgent:
                remaining_s = min(remaining_s, URGENT_WAIT_S_MAX)
            if remaining_s > 0:
                await self._clock.sleep(
                    remaining_s + BACKOFF_S_MIN * self._ids.jitter()
                )
            try:
                answer = await question(server.client)
            except (UnreachableError, OutcomeUnknownError, ResponseError) as error:
                if not is_temporary(error):
                    raise
                self._back_off(server, error)
                if self._clock.monotonic_s() >= deadline_s:
                    raise
            else:
                server.backoff.pause_s = 0.0  # a pause that others began goes on
                server.has_answered = True
                return answer

    def note(self, error: NodestateError) -> None:
        """Count an error."""
        self.error_count += 1
        self.last_error = str(error)
        if self._on_error is not None:
            self._on_error(error)

    def end_backoffs(self) -> None:
        """Forget earlier failures, whose pause could outlast a short TTL."""
        for one in self._servers:
            one.backoff.reset()

    async def pause(self, seconds: float) -> None:
        """Sleep with jitter, so that nodes do not retry in step."""
        await self._clock.sleep(seconds * (0.5 + self._ids.jitter()))

    def _next_server(
        self, number: int, failed: _Server[C] | None, *, is_urgent: bool
    ) -> _Server[C]:
        """Return a given server, or a learnt server once each given one has failed."""
        known = {one.client: one for one in self._learnt}
        self._learnt = [
            known.get(one) or _Server(one)
            for one in self._clients[len(self._servers) :]
        ]
        given = self._server_for(number)
        if not (given.backoff.pause_s and (self._learnt or is_urgent)):
            return given
        if failed in self._learnt and not failed.has_answered:
            return given  # behind NAT, each learnt address would cost a timeout
        is_any_sound = not all(one.backoff.pause_s for one in self._servers)
        if is_any_sound and not (failed or is_urgent):
            return given  # it may be back, and nodes are to spread again
        first = number % max(len(self._learnt), 1)
        turns = [*self._servers, *self._learnt[first:], *self._learnt[:first]]
        sound = (one for one in turns if not one.backoff.pause_s)
        return next(sound, min(turns, key=lambda one: one.backoff.due_s))

    def _server_for(self, number: int) -> _Server[C]:
        """Return the node's preferred server, or another during its back-off.

        A failed server's nodes are spread over all the others.
        """
        now_s = self._clock.monotonic_s()
        round_number, own = divmod(number, len(self._servers))
        if self._servers[own].backoff.due_s <= now_s:
            return self._servers[own]
        others = self._servers[own + 1 :] + self._servers[:own]
        first = round_number % max(len(others), 1)
        turns = [*others[first:], *others[:first], self._servers[own]]
        return min(turns, key=lambda one: max(one.backoff.due_s, now_s))

    def _back_off(self, server: _Server[C], error: NodestateError) -> None:
        self.note(error)
        now_s = self._clock.monotonic_s()
        if server.backoff.due_s <= now_s:  # else others were just told the same
            server.backoff.next_pause_s(now_s)
