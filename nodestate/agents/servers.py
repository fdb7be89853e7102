"""Chooses the server for each call of an agent, and fails over to the others.

All nodes of a simulated fleet share one `Servers`. Each node prefers one server, which spreads the
fleet evenly. After a failure the whole fleet backs off from that server, so the other nodes need
not discover the failure again. An agent that keeps a WebSocket also has its own `View` of which
servers answer.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    asynccontextmanager,
    nullcontext,
    suppress,
)
from functools import partial
from typing import Any, Final

from nodestate.client.servers import LOOK_UP_EVERY_S
from nodestate.clock import Backoff, Clock, IdSource
from nodestate.errors import NodestateError, ResponseError, is_temporary

BACKOFF_S_MIN: Final = 0.5
BACKOFF_S_MAX: Final = 10.0
URGENT_WAIT_S_MAX: Final = 1.5
"""The longest time that an urgent call waits for a server's back-off to end."""
REPORTS_AT_ONCE_MAX: Final = 48
"""The maximum number of reports that one process sends at once; more would only open more
connections."""
ADOPTIONS_AT_ONCE_MAX: Final = 4
"""The maximum number of adopted nodes that read their allocations for the first time at once. A
whole fleet's first reads would starve the servers."""
ATTEMPTS_S_MAX: Final = 60.0
"""How long one call is retried across servers."""
STAGGER_S: Final = 0.5
"""A search for a server starts one more probe after each such interval, so that it need not wait
for a hung server's time-out."""
SEARCH_PAUSE_S_MAX: Final = 5.0
RETURN_EVERY_S: Final = 30.0
"""How often silent servers are probed. Jitter is added, so that a server's nodes return to it one
by one."""
ASIDE_S_MAX: Final = 12.0
"""The time limit of a call to any server but the agent's current one. The agent has no WebSocket
there to reveal that the server is silent. The limit is longer than a call's own time-out."""
UNSURE_S: Final = 20.0
"""How long a load balancer may still send new connections to a server that has frozen."""
UNSURE_WAIT_S_MIN: Final = 3.0
FIRST_LOOK_UP_S_MAX: Final = 2.0

type Split[C] = Callable[[C], Awaitable[Sequence[C]]]
"""Returns a client for each server behind one client's address: a DNS name may have several."""


class View[C]:
    """Tracks which servers answer one agent, and which of them the agent uses now: its home.

    All the agent's calls and its WebSocket share the view, and go to the home. A server that is
    marked as silent gets no calls until it answers a probe. Calls that are waiting at a silent
    server move only once another server has answered quickly: if all servers are slow, or the fault
    is the agent's own, new connections would make things worse. While no server answers, each new
    call is tried at all of them.
    """

    def __init__(
        self,
        clients: Sequence[C],
        number: int,
        probe: Callable[[C], Awaitable[object]],
        clock: Clock,
        ids: IdSource,
    ) -> None:
        self.home = self._preferred = clients[number % len(clients)]
        self.silent: dict[C, float] = {}
        """The servers that are marked as silent, each with the time at which it was marked."""
        self.leave_count = 0
        self.back_s = -math.inf
        self.is_doubted = asyncio.Event()
        """Set this event to have the home server probed, and marked as silent unless it answers."""
        # `clients` changes as the agent learns of servers; `_given` has only the configured ones.
        self._clients, self._given = clients, list(clients)
        self._parts: dict[C, Sequence[C]] = {one: [one] for one in clients}
        """For each configured client, the servers that its address resolves to."""
        self._number = number
        self._anew_s = -math.inf
        self._ranks: defaultdict[C, float] = defaultdict(ids.jitter)
        self._calls: dict[asyncio.Timeout, C] = {}
        self._probe, self._clock, self._ids = probe, clock, ids

    @property
    def has_home(self) -> bool:
        return self.home not in self.silent

    @property
    def may_be_balanced(self) -> bool:
        """Say whether the agent was given only one address, which may be a load balancer's.

        Only in that case should the agent open new connections to an address that has fallen
        silent. An agent with several addresses stays at a silent one only if all servers are slow,
        and then a fleet's new connections would keep the overloaded servers from recovering.
        """
        return len(self._parts) == 1

    def good(self) -> list[C]:
        """Return the servers that are not silent, the best first; all servers if all are silent."""
        turns = sorted(self._servers(), key=self._turn)
        return [one for one in turns if one not in self.silent] or turns

    def _servers(self) -> list[C]:
        return [x for one in self._clients for x in self._parts.get(one, [one])]

    async def begin_at_names(self, split: Split[C]) -> None:
        """Resolve the configured addresses, and choose one of the servers found to begin with.

        If DNS takes longer than `FIRST_LOOK_UP_S_MAX`, choose among the addresses themselves.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_LOOK_UP_S_MAX):
                await self._look_up(split)
        self.home = self._preferred

    async def follow_names(self, split: Split[C]) -> None:
        """Resolve the configured addresses again and again, until cancelled.

        If the agent's current server is no longer among the servers, mark it as silent, so that the
        agent moves on.
        """
        while True:
            await self._clock.sleep(LOOK_UP_EVERY_S)
            await self._look_up(split)
            servers = self._servers()
            if self.has_home and self.home not in servers:
                self.leave(self.home)
            for lost in self._ranks.keys() - {self.home, *servers}:
                del self._ranks[lost]
                self.silent.pop(lost, None)

    async def _look_up(self, split: Split[C]) -> None:
        found = await asyncio.gather(*map(split, self._parts))
        self._parts = dict(zip(self._parts, found, strict=True))
        self._given = [one for parts in found for one in parts]
        self._preferred = self._given[self._number % len(self._given)]

    def _turn(self, one: C) -> tuple[float, bool, bool, float]:
        left_s = self.silent.get(one, -math.inf)
        return left_s, one is not self.home, one not in self._given, self._ranks[one]

    def leave(self, client: C) -> None:
        self.silent[client] = self._clock.monotonic_s()
        self.leave_count += 1
        self.is_doubted.set()

    def settle(self, home: C) -> None:
        """Switch to the server `home`, which has just answered, and move all calls there."""
        self.home = home
        self.back_s = self._clock.monotonic_s()
        self.silent.pop(home, None)
        for limit, called in self._calls.items():
            if called is not home and not limit.expired():
                limit.reschedule(0)

    def begin_anew(self, client: C) -> None:
        """Restart the calls under way; call this once silence has closed the socket to `client`.

        This acts only if `client` is the current server and its address may be a load balancer's. A
        balancer's address keeps answering although the server that has the calls is frozen.
        """
        if client is not self.home or not self.may_be_balanced:
            return
        self._anew_s = self._clock.monotonic_s()
        for limit in self._calls:
            if not limit.expired():
                limit.reschedule(0)

    def _limit_s(self, client: C) -> float | None:
        if client is not self.home:
            return ASIDE_S_MAX
        # The limit is the time since `begin_anew`, so it doubles with each attempt, and a call that
        # is merely slow gets through.
        since_s = self._clock.monotonic_s() - self._anew_s
        return max(since_s, UNSURE_WAIT_S_MIN) if since_s < UNSURE_S else None

    @asynccontextmanager
    async def calling(self, client: C) -> AsyncIterator[None]:
        """Wrap one call to `client`, so that the view can interrupt it.

        If the call is moved to another server, restarted or out of time, the block ends early and
        without an error. The caller must then make the call again.
        """
        limit = asyncio.timeout(self._limit_s(client))
        self._calls[limit] = client
        try:
            async with limit:
                yield
        except TimeoutError:
            if not limit.expired():
                raise
        finally:
            del self._calls[limit]

    async def run(self) -> None:
        """Probe servers until cancelled.

        The agent's current server is probed when `is_doubted` is set, and replaced if it is silent.
        Silent servers are probed from time to time, and used again once they answer.
        """
        backoff = Backoff(STAGGER_S, SEARCH_PAUSE_S_MAX)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._take_back())
            while await self.is_doubted.wait():
                home = self.home
                if home not in self.silent and not await self._answers(home):
                    self.leave(home)
                if not self.has_home:
                    await self._search(sorted(self._servers(), key=self._turn))
                if self.has_home:
                    self.is_doubted.clear()
                    backoff.reset()
                pause_s = backoff.next_pause_s() * (0.5 + self._ids.jitter())
                await self._clock.sleep(pause_s)

    async def _search(self, turns: Sequence[C]) -> None:
        """Probe the servers in this order, and switch to the first one that answers.

        The search ends early if the agent has a working server again by then.
        """

        async def probe(turn: int, client: C) -> None:
            await self._clock.sleep(turn * STAGGER_S)
            if await self._answers(client) and not self.has_home:
                for slower in turns[:turn]:
                    self.leave(slower)
                self.settle(client)
            if self.has_home:
                for task in tasks:
                    task.cancel()

        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(probe(*one)) for one in enumerate(turns)]

    async def _take_back(self) -> None:
        while True:
            await self._clock.sleep(RETURN_EVERY_S * (0.5 + self._ids.jitter()))
            for client in [one for one in self._servers() if one in self.silent]:
                if await self._answers(client):
                    self.silent.pop(client, None)
                    if client in (self._preferred, self.home):
                        self.settle(client)

    async def _answers(self, client: C) -> bool:
        try:
            await self._probe(client)
        except (TimeoutError, NodestateError) as error:
            return not (isinstance(error, TimeoutError) or is_temporary(error))
        return True


class Servers[C]:
    """Makes calls to a cluster's servers, with failover and back-off, for one or many nodes.

    `error_count` and `last_error` record failed calls. `latency_s` simulates a slow network.
    Callers hold `reporting` to limit the reports under way, and `beating`, which by default has no
    limit, for heartbeats.

    A node whose number is in `views` calls only the servers that its `View.good` returns.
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
        self._clients = clients
        new_backoff = partial(Backoff, BACKOFF_S_MIN, BACKOFF_S_MAX)
        self._backoffs: defaultdict[object, Backoff] = defaultdict(new_backoff)
        self._clock = clock
        self._ids = ids
        self._on_error = on_error
        self.reporting = asyncio.Semaphore(REPORTS_AT_ONCE_MAX)
        self.adopting = asyncio.Semaphore(ADOPTIONS_AT_ONCE_MAX)
        self.latency_s = latency_s
        self.error_count = 0
        self.last_error = ""
        self.views: dict[int, View[Any]] = {}
        self.beating: AbstractAsyncContextManager[None] = nullcontext()

    def apart(self) -> Servers[C]:
        """Return a `Servers` with the same servers and views, but with back-offs of its own.

        It is for a caller whose failed calls must not delay the agent's other calls.
        """
        other = Servers(self._clients, clock=self._clock, ids=self._ids)
        other.views = self.views
        return other

    async def ask[T](
        self,
        number: int,
        question: Callable[[C], Awaitable[T]],
        *,
        is_urgent: bool = False,
    ) -> T:
        """Make a call for node `number`, failing over until a server answers.

        The call must be idempotent: an unanswered call may have been applied. A permanent
        `ResponseError` is raised at once. After `ATTEMPTS_S_MAX`, the last failure is raised.
        """
        deadline_s = self._clock.monotonic_s() + ATTEMPTS_S_MAX
        view = self.views.get(number)
        while True:
            if self.latency_s > 0:
                await self.pause(self.latency_s)
            now_s = self._clock.monotonic_s()
            turns = view.good() if view else self._turns(number)
            client = min(turns, key=lambda one: max(self._backoffs[one].due_s, now_s))
            backoff = self._backoffs[client]
            remaining_s = backoff.due_s - now_s
            if is_urgent:
                remaining_s = min(remaining_s, URGENT_WAIT_S_MAX)
            if remaining_s > 0:
                await self._clock.sleep(
                    remaining_s + BACKOFF_S_MIN * self._ids.jitter()
                )
                if view and client not in view.good():
                    continue
            try:
                async with view.calling(client) if view else nullcontext():
                    answer = await question(client)
                    # Reset the back-off's length, but let a pause that other calls began run out.
                    backoff.pause_s = 0.0
                    return answer
            except NodestateError as error:
                if not is_temporary(error):
                    raise
                self.note(error)
                now_s = self._clock.monotonic_s()
                # If a pause is running, another call has just had the same failure.
                if backoff.due_s <= now_s:
                    backoff.next_pause_s(now_s)
                if view and isinstance(error, ResponseError):
                    view.is_doubted.set()
                elif view:
                    view.leave(client)
                if now_s >= deadline_s:
                    raise

    def note(self, error: NodestateError) -> None:
        """Count an error."""
        self.error_count += 1
        self.last_error = str(error)
        if self._on_error is not None:
            self._on_error(error)

    def end_backoffs(self) -> None:
        """Clear all back-offs, because a pause after earlier failures could outlast a short TTL."""
        self._backoffs.clear()

    async def pause(self, seconds: float) -> None:
        """Sleep with jitter, so that nodes do not retry in step."""
        await self._clock.sleep(seconds * (0.5 + self._ids.jitter()))

    def _turns(self, number: int) -> Sequence[C]:
        """Return the servers in the order in which a node tries them, its preferred server first.

        The order of the others varies by node, so that a failed server's nodes spread evenly.
        """
        round_number, own = divmod(number, len(self._clients))
        others = [*self._clients[own + 1 :], *self._clients[:own]]
        first = round_number % max(len(others), 1)
        return [self._clients[own], *others[first:], *others[:first]]
