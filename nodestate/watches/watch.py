"""Wakes blocking reads when a log entry changes the data that they watch.

A watch key is a short tuple that names a whole table, one record, the records under an id prefix,
or a group such as the allocations of one node. The replica calls `wake` with the keys that an entry
touched, after the entry is applied; a blocking read registers first, then reads, then waits, so
that no wake-up falls between.

Waking runs none of the readers' code, so a reader costs an applied entry only one place in a queue.
Each turn of the event loop wakes only a part of that queue.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Iterable
from types import TracebackType
from typing import Final, Self

from nodestate.clock import Clock

WatchKey = tuple[str, ...]

WOKEN_PER_TURN_MAX: Final = 64
"""The maximum number of readers woken in one turn of the event loop. Each may send its answer at
once, and this many answers take about one slice of work."""


def table_key(table: str) -> WatchKey:
    """Return the key of everything in a table."""
    return (table,)


def record_key(table: str, key: str) -> WatchKey:
    """Return the key of one record, which need not exist."""
    return (table, key)


class Waiter:
    """One blocking read's registration with a `Watch`, which lasts for a `with` block."""

    __slots__ = ("_future", "_is_woken", "_keys", "_watch")

    def __init__(self, watch: Watch, keys: tuple[WatchKey, ...]) -> None:
        self._watch = watch
        self._keys = keys
        self._is_woken = False
        self._future: asyncio.Future[None] | None = None

    def __enter__(self) -> Self:
        self._watch.add(self, self._keys)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._watch.discard(self, self._keys)

    def rearm(self) -> None:
        """Forget earlier wake-ups; call this before reading again."""
        self._is_woken = False

    def wake(self) -> None:
        """Mark as woken, and let a waiting reader go on."""
        self._is_woken = True
        if self._future is not None and not self._future.done():
            self._future.set_result(None)

    async def wait(self, clock: Clock, after_s: float) -> None:
        """Wait until woken, but at most `after_s` seconds; a wake-up since `rearm` counts."""
        timer = clock.call_later(after_s, self.wake)
        try:
            await self.wait_until_woken()
        finally:
            timer.cancel()

    async def wait_until_woken(self) -> None:
        """Wait until woken, without a time limit; a wake-up since `rearm` counts."""
        if self._is_woken:
            return
        self._future = asyncio.get_running_loop().create_future()
        try:
            await self._future
        finally:
            self._future = None


class Watch:
    """Tracks which blocking reads wait for which keys, and wakes them when those keys change."""

    def __init__(self) -> None:
        self._waiters: dict[WatchKey, dict[Waiter, None]] = {}
        self._prefixes: dict[WatchKey, dict[Waiter, None]] = {}
        self._waiter_count = 0
        self._due: OrderedDict[Waiter, None] = OrderedDict()
        """The queue of waiters that are yet to be woken, in the order of their arrival."""
        self._is_next_turn_booked = False

    def waiter(self, *keys: WatchKey) -> Waiter:
        """Return a waiter that is registered for these keys inside its `with` block."""
        return Waiter(self, keys)

    def waiter_count(self) -> int:
        """Return how many readers are registered now."""
        return self._waiter_count

    def add(self, waiter: Waiter, keys: tuple[WatchKey, ...]) -> None:
        """Register a waiter under its keys."""
        self._waiter_count += 1
        for key in keys:
            by_key = self._prefixes if is_prefix_key(key) else self._waiters
            by_key.setdefault(key, {})[waiter] = None

    def discard(self, waiter: Waiter, keys: tuple[WatchKey, ...]) -> None:
        """Unregister a waiter, and drop each key that has no other waiter."""
        self._waiter_count -= 1
        self._due.pop(waiter, None)
        for key in keys:
            by_key = self._prefixes if is_prefix_key(key) else self._waiters
            by_key[key].pop(waiter, None)
            if not by_key[key]:
                del by_key[key]

    def wake(self, keys: Iterable[WatchKey]) -> None:
        """Wake the waiters of these keys, some now and the rest in later turns of the loop.

        A record's key also wakes the waiters of each prefix of the record's id. The empty key
        wakes all waiters.
        """
        for key in keys:
            if not key:
                self.wake_all()
                return
            if key in self._waiters:
                self._due.update(self._waiters[key])
            if self._prefixes and len(key) == 2:  # the key of one record
                self._queue_prefixes(table=key[0], record=key[1])
        if self._due and not self._is_next_turn_booked:
            self._wake_some()

    def wake_all(self) -> None:
        """Wake every waiter, as when the state was replaced or the server is stopping."""
        for waiters in (*self._waiters.values(), *self._prefixes.values()):
            self._due.update(waiters)
        if not self._is_next_turn_booked:
            self._wake_some()

    def _queue_prefixes(self, table: str, record: str) -> None:
        for length in range(len(record) + 1):
            key = prefix_key(table, record[:length])
            if key in self._prefixes:
                self._due.update(self._prefixes[key])

    def _wake_some(self) -> None:
        """Wake up to `WOKEN_PER_TURN_MAX` queued waiters; leave the rest to the next turn."""
        for _ in range(min(len(self._due), WOKEN_PER_TURN_MAX)):
            waiter, _ = self._due.popitem(last=False)
            waiter.wake()
        self._is_next_turn_booked = bool(self._due)
        if self._is_next_turn_booked:
            asyncio.get_running_loop().call_soon(self._wake_some)


def prefix_key(table: str, prefix: str) -> WatchKey:
    """Return the key of the records whose id starts with `prefix`."""
    return (table, "^", prefix)


def is_prefix_key(key: WatchKey) -> bool:
    return len(key) == 3
