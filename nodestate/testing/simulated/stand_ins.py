"""A simulated server's clock, ids, task spawner and disk delay."""

import asyncio
import random  # noqa: TID251  seeded
from collections.abc import Callable, Coroutine
from typing import Any, Final
from uuid import UUID

from nodestate.clock import Timer
from nodestate.testing.simulated.loop import START_NS, Process

SYNC_S_MAX: Final = 0.003


class SimulatedClock:
    """The loop's virtual time, as one server process reads it.

    `offset_ns` is the error of its wall clock, and may change at any time. `boot_s` is
    the offset of its monotonic clock from the loop's time. A machine's sleep raises both.
    """

    def __init__(self, *, offset_ns: int = 0, boot_s: float = 0.0) -> None:
        self.offset_ns = offset_ns
        self.boot_s = boot_s
        self._loop = asyncio.get_running_loop()

    def now_ns(self) -> int:
        return START_NS + round(self._loop.time() * 1e9) + self.offset_ns

    def monotonic_s(self) -> float:
        return self._loop.time() + self.boot_s

    def sleep(self, seconds: float) -> Coroutine[Any, Any, None]:
        return asyncio.sleep(seconds)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Timer:
        return self._loop.call_later(seconds, callback)


class SeededIds:
    """An `IdSource` whose ids and jitter come from a seeded generator, so that runs repeat."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    def new_id(self) -> str:
        """Return an id that looks like a UUID."""
        return str(UUID(int=self._rng.getrandbits(128)))

    def new_seed(self) -> bytes:
        return self._rng.randbytes(16)

    def jitter(self) -> float:
        return self._rng.random()


class SimulatedSpawner:
    """Starts a server's tasks; keeps the first error, and passes it to `on_error`.

    Tasks run in the server's process, whichever process starts them.
    """

    def __init__(
        self, process: Process, on_error: Callable[[BaseException], None]
    ) -> None:
        self.error: BaseException | None = None
        self._process = process
        self._on_error = on_error

    def spawn(self, coroutine: Coroutine[Any, Any, None], *, name: str) -> None:
        del name
        task = self._process.spawn(coroutine)
        task.add_done_callback(self._on_done, context=self._process.context)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None and self.error is None:
            self.error = error
            self._on_error(error)


class Delay:
    """The random latency of one simulated disk; awaiting a call of it waits that long.

    `on_wait` gets the length of each wait, in seconds, before the wait begins. `slow_count` counts
    the waits that `extra_s` prolonged. `busy_until_s` is the loop time at which all waits that have
    begun are over.
    """

    def __init__(self, rng: random.Random, *, s_max: float = SYNC_S_MAX) -> None:
        self._rng = rng
        self.s_max = s_max
        self.extra_s = 0.0
        self.slow_count = 0
        self.busy_until_s = 0.0
        self.on_wait: Callable[[float], None] | None = None

    async def __call__(self) -> None:
        delay_s = self._rng.random() * self.s_max + self.extra_s
        if self.extra_s:
            self.slow_count += 1
        if self.on_wait is not None:
            self.on_wait(delay_s)
        until_s = asyncio.get_running_loop().time() + delay_s
        self.busy_until_s = max(self.busy_until_s, until_s)
        await asyncio.sleep(delay_s)
