"""A timer for each node."""

from collections.abc import Iterable, KeysView
from math import ceil, floor
from typing import Final

from nodestate.model.node import NodeKey

TICK_S: Final = 0.25
"""A timer fires up to this much late, and never early."""


class NodeTimers:
    """A timer wheel on the monotonic clock, with one timer per node.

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

    def keys(self) -> KeysView[NodeKey]:
        """Return the nodes that have a timer."""
        return self._due_ticks.keys()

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

    def put_off(self, keys: Iterable[NodeKey], due_s: float) -> None:
        """Start or delay these nodes' timers, so that none fires before `due_s`.

        A timer that is already set to a later time stays as it is.
        """
        tick = self._tick_of(due_s)
        for key in [key for key in keys if self._due_ticks.get(key, 0) < tick]:
            self.start(key, due_s)

    def take_due(self, now_s: float) -> list[NodeKey]:
        """Remove the timers that have run out, and return their nodes, the earliest first."""
        tick = floor(now_s / TICK_S)
        due: list[NodeKey] = []
        for passed in range(self._taken_tick + 1, tick + 1):
            due += self._buckets.pop(passed, ())
        self._taken_tick = max(tick, self._taken_tick)
        for key in due:
            del self._due_ticks[key]
        return due

    def _tick_of(self, due_s: float) -> int:
        # `take_due` never returns to a tick that it has passed, so a timer that is already
        # overdue goes into the next tick.
        return max(ceil(due_s / TICK_S), self._taken_tick + 1)
