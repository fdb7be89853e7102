"""Holding a variable's lock: waiting for it, renewing it, and knowing when it is lost.

The lease is counted from before each request was sent, so it ends here before it ends on
the leader, however long the request took.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from types import TracebackType
from typing import Final, Self

from nodestate.client.reads import NOW, WATCH_WAIT_S, Query, Reading
from nodestate.client.transport import log_warning
from nodestate.clock import Clock
from nodestate.errors import NodestateError, OutcomeUnknownError, ResponseError
from nodestate.model.outcome import LOCK_NOT_HELD, LOCKED
from nodestate.wire.variables import VariableShown, VariableStub

DEFAULT_S: Final = 15.0
"""Of both the TTL and the delay."""
POLL_S: Final = 1.0
"""The pause between attempts of a contender that cannot watch the variable."""
RETRY_S: Final = 0.25
"""The pause after a renewal that failed."""
CHECK_S_MAX: Final = 1.0
"""How often the clock is read: timers stand still while a machine sleeps."""
_TICK_S: Final = 0.001
TRUSTED_PART: Final = 0.9
"""Of TTL and delay together; the rest is for clocks that run at different rates."""


class LockBusyError(NodestateError):
    """Another holder kept the lock for as long as the caller would wait."""


class LockLostError(NodestateError):
    """The lock was not renewed in time, or has ended: another may have it soon, or now."""


@dataclass(frozen=True)
class LockCalls:
    """The requests about one lock: `acquire` takes an idempotency key, the next two its id."""

    acquire: Callable[[str], Awaitable[VariableShown]]
    renew: Callable[[str], Awaitable[object]]
    release: Callable[[str], Awaitable[object]]
    look: Callable[[Query], Reading[list[VariableStub]]]


class Lock:
    """A lock for `async with`, which cancels its block when the lock is lost.

    `index` is the fencing number, and `id` the secret with which the holder writes the
    variable. `acquire` and `release` hold the lock without cancelling anything.
    """

    def __init__(
        self,
        path: str,
        calls: LockCalls,
        clock: Clock,
        *,
        ttl_s: float,
        delay_s: float,
        wait_s: float = inf,
        poll_s: float = POLL_S,
    ) -> None:
        self.path = path
        self.id = ""
        self.index = 0
        self.lease_s = min(ttl_s, TRUSTED_PART * (ttl_s + delay_s))
        self.ends_at_s = -inf
        """When the lease is over, by the monotonic clock."""
        self._calls = calls
        self._clock = clock
        self._wait_s = wait_s
        self._poll_s = poll_s
        self._failure = ""
        self._open_key = ""
        self._tasks: list[asyncio.Task[None]] = []
        self._block: asyncio.Timeout | None = None

    @property
    def remaining_s(self) -> float:
        """Return for how long the lock is certain to be held, 0 if it is not."""
        return max(self.ends_at_s - self._clock.monotonic_s(), 0.0)

    @property
    def is_held(self) -> bool:
        """Say by the clock whether the lock is held, so also right after a pause."""
        return self.remaining_s > 0

    def lost_error(self) -> LockLostError:
        reason = self._failure or "it was not renewed in time"
        return LockLostError(f'the lock on "{self.path}" is lost: {reason}')

    async def __aenter__(self) -> Self:
        await self.acquire(self._cancel_block)
        self._block = await asyncio.timeout(None).__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        block, self._block, was_held = self._block, None, self.is_held
        assert block is not None
        try:
            await block.__aexit__(kind, error, traceback)
        except TimeoutError:
            raise self.lost_error() from error
        finally:
            await self.release()
        if error is None and not was_held:
            raise self.lost_error()

    def _cancel_block(self) -> None:
        if self._block is not None:
            self._block.reschedule(0)

    async def acquire(self, on_end: Callable[[], None] = lambda: None) -> None:
        """Wait for the lock, and renew it from then on; `on_end` hears when that is over."""
        if self._tasks:
            raise RuntimeError("the lock is in use: each holder needs its own")
        give_up_at_s = self._clock.monotonic_s() + self._wait_s
        while not await self._try_to_acquire():
            if self._clock.monotonic_s() >= give_up_at_s:
                raise LockBusyError(f'another holder has the lock on "{self.path}"')
            await self._wait_until_free(give_up_at_s)

        def end(_: object) -> None:
            if self._tasks is tasks:
                self.ends_at_s = -inf
            for task in tasks:
                task.cancel()

        tasks = self._tasks = [
            asyncio.create_task(self._keep_renewing()),
            asyncio.create_task(self._sleep_until(0.0)),
        ]
        for task in tasks:
            task.add_done_callback(end)
        tasks[0].add_done_callback(lambda _: on_end())

    async def release(self) -> None:
        """Stop renewing, and free the lock; if no server takes that, the lock runs out."""
        was_held, self.ends_at_s = self.is_held, -inf
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        try:
            if was_held:
                await self._calls.release(self.id)
        except NodestateError as error:
            if not _says(error, LOCK_NOT_HELD):  # the holder has deleted the variable
                log_warning(f'the lock on "{self.path}" is left to run out: {error}')

    async def _try_to_acquire(self) -> bool:
        sent_s, key, self._open_key = self._clock.monotonic_s(), self._open_key, ""
        try:
            lock = (await self._calls.acquire(key)).lock
            assert lock, "`acquire_lock` has checked that"
            if self._clock.monotonic_s() - sent_s > self.lease_s / 2:
                # After a failover, little or nothing of the lease is left to work in.
                sent_s = self._clock.monotonic_s()
                await self._calls.renew(lock.id)
        except OutcomeUnknownError as error:
            # Or the next attempt would wait for a lock that is its own.
            self._open_key = error.idempotency_key
            raise
        except NodestateError as error:
            if _says(error, LOCKED) or _says(error, LOCK_NOT_HELD):
                return False
            self._open_key = key
            raise
        self.id, self.index, self._failure = lock.id, lock.index, ""
        self.ends_at_s = sent_s + self.lease_s
        return self.is_held

    async def _wait_until_free(self, give_up_at_s: float) -> None:
        query, clock = NOW, self._clock
        with suppress(NodestateError):  # the next attempt tells what is wrong
            while (left_s := give_up_at_s - clock.monotonic_s()) > 0:
                read = await self._calls.look(query).answer()
                if not any(one.path == self.path and one.lock for one in read.value):
                    if query.index:
                        return
                    break  # the token may not list it, or the server is behind
                query = Query(index=read.index, wait_s=min(left_s, WATCH_WAIT_S))
        await clock.sleep(min(self._poll_s, max(give_up_at_s - clock.monotonic_s(), 0)))

    async def _keep_renewing(self) -> None:
        while True:
            await self._sleep_until(self.lease_s * 2 / 3)
            sent_s = self._clock.monotonic_s()
            try:
                await self._calls.renew(self.id)
            except NodestateError as error:
                self._failure = str(error)
                if _says(error, LOCK_NOT_HELD):
                    self.ends_at_s = -inf
                    return
                await self._clock.sleep(RETRY_S)
                continue
            if not self.is_held:
                return  # the holder may have seen that, and must not be told otherwise
            self.ends_at_s, self._failure = sent_s + self.lease_s, ""

    async def _sleep_until(self, remaining_s: float) -> None:
        while (left_s := self.remaining_s - remaining_s) > 0:
            await self._clock.sleep(min(max(left_s, _TICK_S), CHECK_S_MAX))


def _says(error: NodestateError, text: str) -> bool:
    return isinstance(error, ResponseError) and error.text == text
