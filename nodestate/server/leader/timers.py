"""A timer for each node, and the clock that these timers run on."""

from itertools import islice
from math import ceil, floor, inf
from typing import Final

from nodestate.interfaces import OUTAGE_S_MIN
from nodestate.model.node import NodeKey
from nodestate.model.text import NANOSECONDS
from nodestate.ports import Counter
from nodestate.server.leader.term import LeaderTerm

TICK_S: Final = 0.25
"""A timer fires up to this much late, and never early."""
STANDSTILL_S_MAX: Final = 1.0
"""A longer gap between two ticks means that the process stood still."""
STALL_S_MAX: Final = 3.0
"""A standstill shorter than this is a stall; any other is a pause (see `TimerClock`)."""
STALLED: Final = "process stood still, every node has that much longer"
PAUSED: Final = "process stood still, every node has a fresh period"


class NodeTimers:
    """A timer wheel with one timer per node.

    Starting and stopping take constant time: timers are restarted far more often than they
    fire.
    """

    def __init__(self, now_s: float) -> None:
        self._due_ticks: dict[NodeKey, int] = {}
        self._buckets: dict[int, dict[NodeKey, None]] = {}
        self._taken_tick = floor(now_s / TICK_S)

    def __len__(self) -> int:
        return len(self._due_ticks)

    def __contains__(self, key: NodeKey) -> bool:
        return key in self._due_ticks

    def start(self, key: NodeKey, due_s: float) -> None:
        """Set the node's timer to fire at `due_s`, replacing any timer that the node has.

        The time is rounded up to the next multiple of `TICK_S` that `take_due` has not passed.
        """
        self.stop(key)
        tick = self._tick_of(due_s)
        self._due_ticks[key] = tick
        self._buckets.setdefault(tick, {})[key] = None

    def stop(self, key: NodeKey) -> None:
        tick = self._due_ticks.pop(key, None)
        if tick is None:
            return
        bucket = self._buckets[tick]
        del bucket[key]
        if not bucket:
            del self._buckets[tick]

    def put_off(self, key: NodeKey, due_s: float) -> None:
        """Like `start`, but a timer that is already set to a later time stays as it is."""
        if key not in self._due_ticks or self._due_ticks[key] < self._tick_of(due_s):
            self.start(key, due_s)

    def take_due(self, now_s: float, count_max: int) -> list[NodeKey]:
        """Remove up to `count_max` timers that have run out; return their nodes, earliest first."""
        last_tick = floor(now_s / TICK_S)
        due: list[NodeKey] = []
        while self._taken_tick < last_tick and len(due) < count_max:
            tick = self._taken_tick + 1
            bucket = self._buckets.get(tick)
            if bucket:
                due += take_first(bucket, count_max - len(due))
            if not bucket:
                self._buckets.pop(tick, None)
                self._taken_tick = tick
        for key in due:
            del self._due_ticks[key]
        return due

    def _tick_of(self, due_s: float) -> int:
        # `take_due` never returns to a tick that it has passed, so a timer that is already
        # overdue goes into the next tick.
        return max(ceil(due_s / TICK_S), self._taken_tick + 1)


def take_first(queue: dict[NodeKey, None], count_max: int) -> list[NodeKey]:
    """Remove and return the oldest keys of a `dict` that serves as a queue."""
    taken = list(islice(queue, count_max))
    for key in taken:
        del queue[key]
    return taken


class TimerClock:
    """The time that the nodes' timers run on. It allows for standstills of this process.

    During a standstill, heartbeats wait in the sockets, and so it says nothing about nodes.
    A short one, a *stall*, is left out of this time, which delays all timers by its length.
    After a longer one, a *pause*, agents may have left for other servers. Its end is kept in
    `resumed_s`, and a timer that fires too soon after that is started again by its owner.
    """

    def __init__(self, term: LeaderTerm, standstills: Counter) -> None:
        self._term = term
        self._standstills = standstills
        self._monotonic_s = term.clock.monotonic_s()
        self._left_out_s = 0.0
        self._paused_s = 0.0
        self.now_s = self._monotonic_s
        """The time of the last `check`."""
        self.wall_ns = term.clock.now_ns()
        """The wall time of the last `check`."""
        self.resumed_s = -inf
        """When the last pause ended."""
        self.outage_ended_s = -inf
        """The end of the last pause that was long enough to count as an outage of all servers.

        If any majority had worked meanwhile, it would have elected another leader.
        """

    @property
    def running_s(self) -> float:
        """Return `now_s` with the pauses left out too, as the stalls are."""
        return self.now_s - self._paused_s

    def check(self) -> None:
        """Read the clocks. Call this before each use of the timers, and at least each tick."""
        monotonic_s = self._term.clock.monotonic_s()
        wall_ns = self._term.clock.now_ns()
        passed_s = monotonic_s - self._monotonic_s
        # On some systems the monotonic clock stops while the machine sleeps.
        gap_s = max(passed_s, (wall_ns - self.wall_ns) / NANOSECONDS)
        self._monotonic_s = monotonic_s
        self.wall_ns = wall_ns
        if gap_s <= STANDSTILL_S_MAX:
            self.now_s = monotonic_s - self._left_out_s
            return

        # At least a tick passes. Otherwise no timer would ever fire on a leader that stalls in
        # each turn, and what was heard before a sleep would seem to be heard after it.
        is_pause = gap_s >= STALL_S_MAX
        counted_s = max(passed_s, TICK_S) if is_pause else TICK_S
        self._left_out_s += passed_s - counted_s
        self.now_s = monotonic_s - self._left_out_s
        if is_pause:
            self.resumed_s = self.now_s
            self._paused_s += counted_s - TICK_S
        # Not `gap_s`: a step of the wall clock would put off the mending of a dead node.
        if passed_s >= OUTAGE_S_MIN:
            self.outage_ended_s = self.now_s
        self._standstills.add()
        self._term.logger.warning(
            PAUSED if is_pause else STALLED,
            gap_s=round(gap_s, 3),
            timer_count=len(self._term.view.state().budget_counts.alive),
        )
