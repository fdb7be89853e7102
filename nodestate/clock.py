"""Provides time and randomness. Only this module reads either, with the help of `portable`.

Everything else is handed a `Clock` and an `IdSource`, so that a test or a simulation
can decide what time it is and which ids come next.
"""

import asyncio
import math
import os
import random
import time
import uuid
from collections.abc import Callable, Generator
from typing import Final, Protocol
from weakref import WeakKeyDictionary

from nodestate.system.portable import sleepless_s

__all__ = ["SystemClock", "SystemIdSource"]

TIMER_GRAIN_S: Final = 0.001
"""How much too early a timer may run, because an event loop may count whole milliseconds."""


class Timer(Protocol):
    """A scheduled callback that can be cancelled."""

    def cancel(self) -> None:
        """Cancel the callback; harmless if it has already run."""


class Clock(Protocol):
    """A source of the current time and of timers, which tests can replace."""

    def now_ns(self) -> int:
        """Unix time in nanoseconds; may jump, in both directions."""

    def monotonic_s(self) -> float:
        """Seconds since a fixed point; never decreases, and counts while the machine sleeps."""

    async def sleep(self, seconds: float) -> None:
        """Return after that many seconds."""

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Timer:
        """Run the callback on the loop after that many seconds."""


class IdSource(Protocol):
    """A source of random ids, and of the jitter that keeps servers and waiters out of step."""

    def new_id(self) -> str:
        """Return a random UUID in its usual text form."""

    def new_seed(self) -> bytes:
        """Return 16 random bytes from which a state machine may derive ids."""

    def jitter(self) -> float:
        """Return a random number from 0 up to, and not including, 1."""


class SystemClock:
    """The machine's clock, and the running event loop's timers."""

    # Bound directly, without a wrapper method: each request and log entry calls these often.
    now_ns = staticmethod(time.time_ns)
    monotonic_s = staticmethod(sleepless_s)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Timer:
        return asyncio.get_running_loop().call_later(seconds, callback)


async def wait_or_set(
    event: asyncio.Event, clock: Clock, after_s: float | None
) -> None:
    """Wait for the event, and set it after `after_s` seconds; `None` means no time limit."""
    timer = None if after_s is None else clock.call_later(max(after_s, 0.0), event.set)
    try:
        await event.wait()
    finally:
        if timer is not None:
            timer.cancel()


class Wakeup:
    """An `asyncio.Event` for a single waiter, for loops that wake up with every write."""

    __slots__ = ("_future", "is_set")

    def __init__(self) -> None:
        self.is_set = False
        self._future: asyncio.Future[None] | None = None

    def set(self) -> None:
        if not self.is_set:
            self.is_set = True
            if self._future is not None and not self._future.done():
                self._future.set_result(None)

    def next(self) -> asyncio.Future[None]:
        """Return a future that the next `set` completes."""
        self.is_set = False
        self._future = asyncio.Future()
        return self._future


class AwakeTime:
    """A monotonic time for the limits of a loop that polls, which a machine's sleep cannot run out.

    The time between two readings counts as `GAP_S_MAX` at most.
    """

    GAP_S_MAX: Final = 30.0

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._read_s = self._awake_s = clock.monotonic_s()

    def now_s(self) -> float:
        read_s = self._clock.monotonic_s()
        self._awake_s += min(read_s - self._read_s, self.GAP_S_MAX)
        self._read_s = read_s
        return self._awake_s


class Backoff:
    """Exponential back-off: each pause is twice the last, from `min_s` up to `max_s`.

    `due_s` is the time at which the latest pause ends.
    """

    def __init__(self, min_s: float, max_s: float) -> None:
        self._min_s, self._max_s = min_s, max_s
        self.reset()

    def reset(self) -> None:
        self.pause_s, self.due_s = 0.0, -math.inf

    def next_pause_s(self, now_s: float = 0.0) -> float:
        self.pause_s = min(max(2 * self.pause_s, self._min_s), self._max_s)
        self.due_s = now_s + self.pause_s
        return self.pause_s


SEED_BYTES: Final = 16
SEEDS_DRAWN: Final = 256


class SystemIdSource:
    """The real `IdSource`, which takes its randomness from the operating system."""

    def __init__(self) -> None:
        self._drawn = b""
        self._used_bytes = 0

    def new_id(self) -> str:
        return str(uuid.uuid4())

    def new_seed(self) -> bytes:
        """Return 16 random bytes; the system is asked for many at a time."""
        if self._used_bytes == len(self._drawn):
            self._drawn = os.urandom(SEED_BYTES * SEEDS_DRAWN)
            self._used_bytes = 0
        start = self._used_bytes
        self._used_bytes += SEED_BYTES
        return self._drawn[start : self._used_bytes]

    def jitter(self) -> float:
        """Return a random number in [0, 1), without using `random`'s global generator.

        The client runs inside other people's programs, and must not disturb their random sequence.
        """
        return random.SystemRandom().random()


# Long work on the event loop is cut into slices, so that other tasks can run between them.
#
# However many such tasks there are, the loop makes a turn after each slice. So a hundred lists that
# are built at the same time delay a small read by a slice or two, and not by a hundred.


SLICE_S_MAX: Final = 0.004
"""How long work may run before it yields to the event loop; the last step may overrun."""
SLICE_STEPS_MAX: Final = 64
"""The maximum number of steps that work takes before it yields to the event loop. This limit makes
work yield in simulated time too, where steps take no time."""

_turns: Final[WeakKeyDictionary[Clock, asyncio.Lock]] = WeakKeyDictionary()
"""One lock for each server, keyed by its clock: one slice runs per turn of the event loop."""


async def give_way(clock: Clock) -> None:
    """Yield to the event loop, so that requests that have already arrived are answered first.

    That takes two turns of uvloop: the first only reads them, and queues their
    handlers behind the caller.
    """
    await clock.sleep(0)
    await clock.sleep(0)


async def take_turn(clock: Clock) -> None:
    """Yield to the event loop, and wait behind the other tasks that work in slices."""
    async with _turns.setdefault(clock, asyncio.Lock()):
        await give_way(clock)


class Pace:
    """Cuts long work into slices: counts its steps, and yields to the event loop after a slice."""

    def __init__(self, clock: Clock, *, steps_max: int = SLICE_STEPS_MAX) -> None:
        self._clock = clock
        self._steps_max = steps_max
        self._begin()

    def _begin(self) -> None:
        self._began_s = self._clock.monotonic_s()
        self._step_count = 0

    async def pause_if_due(self) -> None:
        """Call this after each step of the work."""
        self._step_count += 1
        elapsed_s = self._clock.monotonic_s() - self._began_s
        if elapsed_s >= SLICE_S_MAX or self._step_count >= self._steps_max:
            await take_turn(self._clock)
            self._begin()


async def in_slices[T](work: Generator[None, None, T], clock: Clock) -> T:
    """Run a generator that yields after each step, pausing between slices; return its result."""
    pace = Pace(clock)
    while True:
        try:
            next(work)
        except StopIteration as end:
            result: T = end.value
            return result
        await pace.pause_if_due()
