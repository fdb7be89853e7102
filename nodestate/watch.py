"""Wakes blocking reads when an entry touches their keys.

A key is a short tuple: a whole table, one record of it, the records under an id prefix,
or the allocations of one node. `replica` calls `wake` with the keys that an entry touched,
after the entry is applied; a blocking read registers first, then reads, then waits, so
that no wake-up falls between.
"""

import asyncio
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Self

from nodestate.clock import Clock

WatchKey = tuple[str, ...]


def table_key(table: str) -> WatchKey:
    """Return the key of everything in a table."""
    return (table,)


def record_key(table: str, key: str) -> WatchKey:
    """Return the key of one record, there or not."""
    return (table, key)


class Waiter:
    """One reader's registration, as a context manager.

    With `is_due`, a touched key wakes the reader only if that function says so.
    """

    __slots__ = ("_future", "_is_woken", "_keys", "_watch", "is_due")

    def __init__(self, watch: "Watch", keys: tuple[WatchKey, ...]) -> None:
        self._watch = watch
        self._keys = keys
        self.is_due: Callable[[], bool] | None = None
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

    def touch(self) -> None:
        """Wake the reader for one of its keys, unless the change is nothing to it."""
        try:
            if self._is_woken or (self.is_due is not None and not self.is_due()):
                return
        except Exception:  # noqa: BLE001, S110  the reader meets the error again, and reports it
            pass  # raised from here, it would stop the server
        self.wake()

    def wake(self) -> None:
        """Mark as woken, and let a waiting reader go on."""
        self._is_woken = True
        if self._future is not None and not self._future.done():
            self._future.set_result(None)

    async def wait(self, clock: Clock, after_s: float) -> None:
        """Return once woken since `rearm`, which happens at the latest `after_s` from now."""
        timer = clock.call_later(after_s, self.wake)
        try:
            await self.wait_until_woken()
        finally:
            timer.cancel()

    async def wait_until_woken(self) -> None:
        """Return once woken since `rearm`; the caller's own timer may call `wake`."""
        if self._is_woken:
            return
        self._future = asyncio.get_running_loop().create_future()
        try:
            await self._future
        finally:
            self._future = None


class Watch:
    """The registered waiters, by key."""

    def __init__(self) -> None:
        self._waiters: dict[WatchKey, dict[Waiter, None]] = {}
        self._prefixes: dict[WatchKey, dict[Waiter, None]] = {}
        self._waiter_count = 0
        self.on_wake_all: list[Callable[[], None]] = []

    def waiter(self, *keys: WatchKey) -> Waiter:
        """Return a registration to enter; a key of three parts is (table, "^", prefix)."""
        return Waiter(self, keys)

    def waiter_count(self) -> int:
        """Return how many readers are registered now."""
        return self._waiter_count

    def add(self, waiter: Waiter, keys: tuple[WatchKey, ...]) -> None:
        """Enter a waiter under its keys."""
        self._waiter_count += 1
        for key in keys:
            by_key = self._prefixes if is_prefix_key(key) else self._waiters
            by_key.setdefault(key, {})[waiter] = None

    def discard(self, waiter: Waiter, keys: tuple[WatchKey, ...]) -> None:
        """Take a waiter out, and leave no empty entry behind."""
        self._waiter_count -= 1
        for key in keys:
            by_key = self._prefixes if is_prefix_key(key) else self._waiters
            by_key[key].pop(waiter, None)
            if not by_key[key]:
                del by_key[key]

    def wake(self, keys: Iterable[WatchKey]) -> None:
        """Wake the waiters of these keys, and of prefixes of these records; `()` wakes all."""
        for key in keys:
            if not key:
                self.wake_all()
                return
            for waiter in self._waiters.get(key, ()):
                waiter.touch()
            if self._prefixes and len(key) == 2:
                self._wake_prefixes(key[0], key[1])

    def wake_all(self) -> None:
        """Wake everyone: the state was replaced as a whole."""
        for callback in self.on_wake_all:
            callback()
        for waiters in (*self._waiters.values(), *self._prefixes.values()):
            for waiter in waiters:
                waiter.wake()

    def _wake_prefixes(self, table: str, record: str) -> None:
        for length in range(len(record) + 1):
            for waiter in self._prefixes.get((table, "^", record[:length]), ()):
                waiter.touch()


def prefix_key(table: str, prefix: str) -> WatchKey:
    """Return the key of the records whose id starts with `prefix`."""
    return (table, "^", prefix)


def is_prefix_key(key: WatchKey) -> bool:
    return len(key) == 3
