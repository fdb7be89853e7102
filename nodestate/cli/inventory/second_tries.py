"""Decides when `node probe` gives each machine that has failed a probe its second try.

A firewall with a rate limit drops most of a burst. If the second tries were all sent at once, as
the first tries are, the firewall would drop them too, and living machines would be reported as
down.
"""

import asyncio
import math
from bisect import insort
from collections.abc import Iterator
from operator import attrgetter
from typing import Final, NamedTuple, NoReturn

from nodestate.cli.inventory.dialing import RESEND_S
from nodestate.clock import TIMER_GRAIN_S, Clock
from nodestate.model.node import Node, NodeStatus
from nodestate.model.text import NANOSECONDS

SECOND_TRY_S: Final = 1.0
"""The pause after a first try, before the node joins the queue."""
APART_S: Final = 0.01
QUEUED_S_MAX: Final = 10.0
TTL_SHARE_MAX: Final = 0.25
"""The largest fraction of a node's TTL that the pause and the wait in the queue may take
together."""
BURST_S: Final = 0.25
"""How long it takes to send the first tries of a pass, and for a firewall's rate limit to recover
from them."""
DEADLINES_MAX: Final = 64
"""How many deadlines are sampled at most, evenly from a long queue, to decide the pace."""


class _Turn(NamedTuple):
    deadline_s: float
    has_come: asyncio.Event


class SecondTries:
    """A queue that spreads the second tries of probes over time.

    A node waits in `wait_for_turn`, and takes one place in the queue for each of its ports. `run`
    must be running: it gives the nodes their turns.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # Nodes that are still `ready` go first: they may be alive, and their TTLs are running out.
        # Both lists are sorted by deadline.
        self._ready: list[_Turn] = []
        self._others: list[_Turn] = []
        self._joined = asyncio.Event()
        self._burst_began_s = -math.inf

    def give_way(self) -> None:
        """Note that a new pass begins, so that the queued second tries avoid its burst.

        No turns are given while the pass's first packets are sent or resent, unless the nodes'
        deadlines leave no time for that.
        """
        if self._ready or self._others:
            self._burst_began_s = self._clock.monotonic_s()

    async def wait_for_turn(self, node: Node, port_count: int) -> None:
        wait_s_max = SECOND_TRY_S + QUEUED_S_MAX
        if node.ttl:
            wait_s_max = min(wait_s_max, TTL_SHARE_MAX * node.ttl / NANOSECONDS)
        turn = _Turn(self._clock.monotonic_s() + wait_s_max, asyncio.Event())
        await self._clock.sleep(min(SECOND_TRY_S, wait_s_max))
        if wait_s_max > SECOND_TRY_S:
            queue = self._ready if node.status is NodeStatus.READY else self._others
            # A firewall counts packets, so the node takes one place for each port. It tries all its
            # ports when its first place comes up; its other places only delay the next node.
            for _ in range(port_count):
                insort(queue, turn, key=attrgetter("deadline_s"))
            self._joined.set()
            await turn.has_come.wait()

    async def run(self) -> NoReturn:
        while True:
            await self._joined.wait()
            while self._ready or self._others:
                await self._clock.sleep(self._give_turns())
            self._joined.clear()

    def _give_turns(self) -> float:
        """Give the next turn, and any that cannot wait; return the seconds until the next call."""
        now_s = self._clock.monotonic_s()
        gap_s = min(APART_S, *self._gaps_s(now_s))
        pause_s = max(gap_s, TIMER_GRAIN_S)
        since_s = now_s - self._burst_began_s
        is_in_burst = since_s < BURST_S or 0 <= since_s - RESEND_S < BURST_S
        turn_count = 0 if is_in_burst and gap_s == APART_S else round(pause_s / gap_s)
        for _ in range(turn_count):
            (self._ready or self._others).pop(0).has_come.set()
        for queue in (self._ready, self._others):
            while queue and queue[0].deadline_s < now_s + pause_s:
                queue.pop(0).has_come.set()
        return pause_s

    def _gaps_s(self, now_s: float) -> Iterator[float]:
        """Yield upper bounds for the time between two turns, so that the deadlines are met.

        The first bound lets the whole queue finish by its last deadline. Each further bound lets
        the first nodes of the queue, up to a sampled one, finish by that node's deadline.
        """

        def gap_s(deadline_s: float, count: int) -> float:
            return max(deadline_s - now_s, TIMER_GRAIN_S) / count

        last_s = max(one.deadline_s for one in self._ready[-1:] + self._others[-1:])
        yield gap_s(last_s, len(self._ready) + len(self._others))
        # Only the list that is served first is sampled. A dead machine with a short TTL must not
        # rush all ready nodes, so `_give_turns` lets it go out of turn instead.
        front = self._ready or self._others
        stride = len(front) // DEADLINES_MAX + 1
        for count in range(len(front), 0, -stride):
            yield gap_s(front[count - 1].deadline_s, count)
