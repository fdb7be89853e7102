"""Holding a variable's lock: waiting for it, renewing it, and knowing when it is lost.

The lease is the time for which the client relies on the lock. It is counted from just before
each request was sent, so it ends in the client before the lock ends on the leader, however long
the request took.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from types import TracebackType
from typing import Final, Self

from nodestate.client.connections import log_warning
from nodestate.client.reads import NOW, Query, Reading
from nodestate.clock import Clock
from nodestate.errors import NodestateError, OutcomeUnknownError, ResponseError
from nodestate.model.outcome import LOCK_NOT_HELD, LOCKED
from nodestate.wire.variables import VariableShown, VariableStub
from nodestate.wire.waits import WATCH_WAIT_S

DEFAULT_S: Final = 15.0
"""The default of both a lock's TTL and its lock delay."""
POLL_S: Final = 1.0
"""The pause between attempts of a contender that cannot watch the variable."""
RETRY_S: Final = 0.25
"""The pause after a renewal that failed."""
CHECK_S_MAX: Final = 1.0
"""Longest sleep between two readings of the clock: timers stand still while a machine sleeps."""
_TICK_S: Final = 0.001
TRUSTED_PART: Final = 0.9
"""The lease is at most this share of TTL plus delay, since clocks may run at different rates."""


class LockBusyError(NodestateError):
    """Another holder kept the lock for as long as the caller would wait."""


class LockLostError(NodestateError):
    """The lock has ended, or was not renewed in time; another client may hold it by now."""


@dataclass(frozen=True)
class LockCalls:
    """The requests that a `Lock` makes.

    `acquire` takes an idempotency key; `renew` and `release` take the lock's id. `list_variable`
    lists the variable, to see whether it is locked.
    """

    acquire: Callable[[str], Awaitable[VariableShown]]
    renew: Callable[[str], Awaitable[object]]
    release: Callable[[str], Awaitable[object]]
    list_variable: Callable[[Query], Reading[list[VariableStub]]]


class Lock:
    """A lock for `async with`, which cancels the block and raises `LockLostError` if it is lost.

    `index` is the fencing number, and `id` the secret with which the holder writes the variable.
    To hold the lock without any cancellation, call `acquire` and `release` instead.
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
        self._unsettled_key = ""
        """The idempotency key of an acquisition whose outcome is unknown, to be sent again."""
        self._tasks: list[asyncio.Task[None]] = []
        self._block: asyncio.Timeout | None = None

    @property
    def remaining_s(self) -> float:
        """Return for how many more seconds the lock is certainly held; 0 if it is not held."""
        return max(self.ends_at_s - self._clock.monotonic_s(), 0.0)

    @property
    def is_held(self) -> bool:
        """Say whether the lease still runs.

        This reads the clock, so it is right even just after the process was paused.
        """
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
        was_held = self.is_held
        block, self._block = self._block, None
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
        """Wait for the lock, then keep renewing it in the background.

        `on_end` is called when the renewals stop, because the lock is lost or released. Raises
        `LockBusyError` if the lock has not become free within `wait_s`. Any other failure of an
        attempt, such as `OutcomeUnknownError`, ends the wait and is raised.
        """
        if self._tasks:
            raise RuntimeError("the lock is in use: each holder needs its own")
        give_up_at_s = self._clock.monotonic_s() + self._wait_s
        while not await self._try_to_acquire():
            if self._clock.monotonic_s() >= give_up_at_s:
                raise LockBusyError(f'another holder has the lock on "{self.path}"')
            await self._wait_until_free(give_up_at_s)

        def end(_: object) -> None:
            if self._tasks is tasks:  # else a later `acquire` may own `ends_at_s`
                self.ends_at_s = -inf
            for task in tasks:
                task.cancel()

        # One task renews, and the other sleeps until the lease is over. When either task ends,
        # the lock counts as lost and the other is cancelled.
        renewing = asyncio.create_task(self._keep_renewing())
        expiring = asyncio.create_task(self._sleep_until(0.0))
        tasks = self._tasks = [renewing, expiring]
        for task in tasks:
            task.add_done_callback(end)
        renewing.add_done_callback(lambda _: on_end())

    async def release(self) -> None:
        """Stop renewing, and free the lock; if that request fails, warn and let it expire.

        If the lease is over already, or the lock was never acquired, no request is sent.
        """
        was_held = self.is_held
        self.ends_at_s = -inf
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        try:
            if was_held:
                await self._calls.release(self.id)
        except NodestateError as error:
            # "Not held" needs no warning: the holder may have deleted the variable itself.
            if not _says(error, LOCK_NOT_HELD):
                log_warning(f'the lock on "{self.path}" is left to run out: {error}')

    async def _try_to_acquire(self) -> bool:
        """Try once to get the lock, and say whether it is now held.

        The answer is `False` if the servers refuse because of another holder, or if the lock was
        granted but its lease is already over. Any other error is raised.
        """
        sent_s = self._clock.monotonic_s()
        key = self._unsettled_key
        self._unsettled_key = ""
        try:
            lock = (await self._calls.acquire(key)).lock
            assert lock, "`acquire_lock` has checked that"
            if self._clock.monotonic_s() - sent_s > self.lease_s / 2:
                # A slow answer, as after a failover, has used up much of the lease: renew at once.
                sent_s = self._clock.monotonic_s()
                await self._calls.renew(lock.id)
        except OutcomeUnknownError as error:
            # The lock may have been acquired. With a new key, the next attempt would wait for
            # this client's own lock.
            self._unsettled_key = error.idempotency_key
            raise
        except NodestateError as error:
            if _says(error, LOCKED) or _says(error, LOCK_NOT_HELD):
                return False
            self._unsettled_key = key
            raise
        self.id = lock.id
        self.index = lock.index
        self._failure = ""
        self.ends_at_s = sent_s + self.lease_s
        return self.is_held

    async def _wait_until_free(self, give_up_at_s: float) -> None:
        """Wait until another attempt is worthwhile, at most until `give_up_at_s`.

        Watch the variable until its lock is gone. If the lock cannot be seen, pause for
        `poll_s`.
        """
        clock = self._clock
        index = 0
        with suppress(NodestateError):  # if the error lasts, the next attempt raises it
            while (left_s := give_up_at_s - clock.monotonic_s()) > 0:
                wait_s = min(left_s, WATCH_WAIT_S)
                query = Query(index=index, wait_s=wait_s) if index else NOW
                read = await self._calls.list_variable(query).answer()
                is_locked = any(
                    one.path == self.path and one.lock for one in read.value
                )
                if not is_locked:
                    if index:  # an earlier answer showed the lock
                        return
                    # Even the first answer shows no lock. The token may lack the right to list
                    # the variable, or the server may lag, so poll instead.
                    break
                index = read.index
        left_s = max(give_up_at_s - clock.monotonic_s(), 0)
        await clock.sleep(min(self._poll_s, left_s))

    async def _keep_renewing(self) -> None:
        """Renew each time a third of the lease has passed; return when the lock is lost.

        It returns if a server says that the lock is not held, or if a renewal succeeds only
        after the lease is over. After any other failure it retries without end: `acquire` has it
        cancelled when the lease runs out.
        """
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
                # The lease ran out during the request. The holder may have seen `is_held` turn
                # false, so it must not turn true again.
                return
            self.ends_at_s = sent_s + self.lease_s
            self._failure = ""

    async def _sleep_until(self, remaining_s: float) -> None:
        """Sleep until at most `remaining_s` seconds of the lease are left."""
        while (left_s := self.remaining_s - remaining_s) > 0:
            await self._clock.sleep(min(max(left_s, _TICK_S), CHECK_S_MAX))


def _says(error: NodestateError, text: str) -> bool:
    return isinstance(error, ResponseError) and error.text == text
