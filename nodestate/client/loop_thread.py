"""An event loop in a background thread, on which code without a loop runs awaitables."""

import asyncio
import concurrent
import contextlib
import os
import sys
import threading
import weakref
from collections.abc import (
    Awaitable,
    Callable,
)
from typing import Any, Final

from nodestate.system.portable import wait_interruptibly
from nodestate.system.resolving import ResolvingLoop

END_S: Final = 2.0
"""Longest wait for a cancellation or for the loop to stop."""


async def _nothing() -> None:
    pass


class _Call[T]:
    """Runs one awaitable on the loop, for a calling thread that may be interrupted at any point.

    This is not a `concurrent.futures.Future`, because a KeyboardInterrupt can leave a future's
    lock held, which would block the loop for ever. Here the loop never acquires a lock: it only
    releases `_ending`, on which the calling thread waits.
    """

    def __init__(self, awaitable: Awaitable[T]) -> None:
        self._awaitable = awaitable
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[T] | None = None
        self._failure: Exception | None = None
        self._on_end: Callable[[_Call[T]], None] = lambda _: None
        self._ending = threading.Lock()
        self._ending.acquire()

    def begin_in(
        self, loop: asyncio.AbstractEventLoop, on_end: Callable[[_Call[T]], None]
    ) -> None:
        self._loop = loop
        self._on_end = on_end
        loop.call_soon_threadsafe(self._begin)

    def wait(self) -> None:
        wait_interruptibly(self._ending.acquire)

    def result(self) -> T:
        if self._failure is not None:
            raise self._failure
        assert self._task is not None
        return self._task.result()

    def give_up(self) -> None:
        """Cancel the call, and wait up to `END_S` for it to end."""
        if self._loop is None:
            self._close_coroutine()
        elif self._task is None or not self._task.done():
            # If the loop is closed, the call has ended already.
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._cancel)
                self._ending.acquire(timeout=END_S)

    # These run on the loop's thread.

    def fail(self, error: Exception) -> None:
        """End the call, because its loop has died."""
        self._failure = error
        self._end()

    def _begin(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._outcome())
        self._task.add_done_callback(self._end)

    async def _outcome(self) -> T:
        return await self._awaitable

    def _cancel(self) -> None:
        if self._task is None:
            self._end()
        else:
            self._task.cancel()

    def _end(self, _: object = None) -> None:
        self._close_coroutine()
        self._on_end(self)
        self._ending.release()

    def _close_coroutine(self) -> None:
        """Close the coroutine, or Python would warn if it was never awaited."""
        if asyncio.iscoroutine(self._awaitable):
            self._awaitable.close()


class _RunningLoop:
    """One event loop and its thread. If the loop dies, each call raises instead of hanging."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._calls: set[_Call[Any]] = set()
        self._cause: BaseException | None = None
        self._thread = threading.Thread(
            target=self._run, name="nodestate-client", daemon=True
        )
        try:
            self._thread.start()
        except RuntimeError as error:
            self._give_up(error)

    def begin(self, call: _Call[Any]) -> None:
        # Add the call before checking `_cause`: a dying loop then either finds the call and fails
        # it, or has already set the cause.
        self._calls.add(call)
        if self._cause is not None:
            raise _loop_failure(self._cause)
        call.begin_in(self._loop, self._calls.discard)

    def end(self, closing: Callable[[], Awaitable[Any]]) -> None:
        """Cancel the loop's tasks, run `closing`, stop the loop, and wait for its thread."""
        if self._cause is None:
            asyncio.run_coroutine_threadsafe(self._finish(closing), self._loop)
            # The finalizer may run on the loop's own thread, which cannot join itself.
            if threading.current_thread() is not self._thread:
                self._thread.join(END_S)

    def _run(self) -> None:
        try:
            self._loop.run_forever()
        except BaseException as error:  # noqa: BLE001  each caller gets it as a cause
            self._give_up(error)
        else:
            self._loop.close()

    def _give_up(self, cause: BaseException) -> None:
        self._cause = cause
        self._loop.close()
        for call in self._calls.copy():
            call.fail(_loop_failure(cause))

    async def _finish(self, closing: Callable[[], Awaitable[Any]]) -> None:
        try:
            # Cancel all tasks, or the threads waiting for them would hang.
            others = asyncio.all_tasks() - {asyncio.current_task()}
            for task in others:
                task.cancel()
            if others:
                await asyncio.wait(others, timeout=END_S)
            await closing()
            await self._loop.shutdown_asyncgens()
            # A generator that another thread has dropped meanwhile is closed by a task of its own.
            await asyncio.sleep(0)
            if late := asyncio.all_tasks() - {asyncio.current_task()}:
                await asyncio.wait(late, timeout=END_S)
        finally:
            self._loop.stop()


def _loop_failure(cause: BaseException) -> RuntimeError:
    text = f"the client's event loop cannot run: {cause!r}"
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_anything_patched():
        text += (
            ". SyncClient does not support gevent, under which at most one client works"
        )
    error = RuntimeError(text)
    error.__cause__ = cause
    return error


class LoopThread:
    """An event loop in a background thread, which runs awaitables for other threads.

    The thread starts on first use, and runs `opening` before anything else. `closing` runs at
    `stop`, when this object is garbage-collected, or when the process exits.
    """

    def __init__(
        self,
        opening: Callable[[], Awaitable[object]] = _nothing,
        closing: Callable[[], Awaitable[object]] = _nothing,
        *,
        new_loop: Callable[[], asyncio.AbstractEventLoop] = ResolvingLoop,
    ) -> None:
        self._new_loop = new_loop
        self._opening = opening
        self._closing = closing
        self._changing = threading.Lock()
        self._loop: _RunningLoop | None = None
        self._end: weakref.finalize[..., LoopThread] | None = None
        self._was_stopped = False
        self._process_id = os.getpid()

    @property
    def is_running(self) -> bool:
        return self._loop is not None

    def start(self) -> None:
        """Start the daemon thread unless it runs; this also works after `stop`.

        Raises `RuntimeError` if the thread cannot start, and in a process that was forked while
        the thread ran.
        """
        self._expect_own_process()
        with self._changing:
            self._running_loop()

    def _running_loop(self) -> _RunningLoop:
        if self._loop is None:
            self._process_id = os.getpid()
            self._loop = self._started()
        return self._loop

    def _is_forked_copy(self) -> bool:
        """Say whether the process was forked while the loop ran, so that this copy has no thread.

        Leave such a copy alone: closing its connections, or letting them be collected,
        would unregister them from the selector that the parent shares.
        """
        return self._loop is not None and self._process_id != os.getpid()

    def _expect_own_process(self) -> None:
        if self._is_forked_copy():
            raise RuntimeError(
                "the client was used before a fork: make another one after it"
            )

    def _started(self) -> _RunningLoop:
        """Start a new loop in a new thread, run `opening` on it, and return the loop."""
        loop = _RunningLoop(self._new_loop())
        opening = _Call(self._opening())
        try:
            loop.begin(opening)
            opening.wait()
            opening.result()
        except BaseException:
            opening.give_up()
            loop.end(_nothing)
            raise
        # The finalizer must not refer to `self`, or `self` would never be collected.
        self._end = weakref.finalize(self, loop.end, self._closing)
        return loop

    def run[T](self, awaitable: Awaitable[T]) -> T:
        """Run an awaitable and return its result.

        If the caller is interrupted, the awaitable is cancelled before the exception propagates.
        Raises `RuntimeError` after `stop`, if `stop` cancels the awaitable, or in a process that
        was forked while the thread ran.
        """
        try:
            return self._run(_Call(awaitable))
        except Exception:
            if self._is_exiting() and threading.current_thread().daemon:
                raise SystemExit from None  # which ends a thread without a traceback
            raise

    def _is_exiting(self) -> bool:
        """Say whether the exit of the program has stopped the loop."""
        return self._end is not None and not self._end.alive

    def _run[T](self, call: _Call[T]) -> T:
        try:
            loop = self._begin(call)
            call.wait()
        except BaseException:
            call.give_up()
            raise
        try:
            return call.result()
        except asyncio.CancelledError as error:
            if self._loop is not loop:
                raise RuntimeError("the client was closed meanwhile") from error
            raise concurrent.futures.CancelledError from error

    def _begin[T](self, call: _Call[T]) -> _RunningLoop:
        self._expect_own_process()
        # Under the lock, a call either starts before `stop` cancels it or is refused.
        with self._changing:
            if (self._was_stopped and self._loop is None) or self._is_exiting():
                raise RuntimeError("the client is closed")
            loop = self._running_loop()
            loop.begin(call)
            return loop

    def stop(self) -> None:
        """Stop the loop and its thread; idempotent.

        Calls in progress on other threads raise `RuntimeError`, and so do later calls until
        `start`. In a process that was forked while the thread ran, this does nothing.
        """
        if self._is_forked_copy():
            return
        with self._changing:
            end, self._end = self._end, None
            self._loop = None
            self._was_stopped = True
        if end is not None:
            end()
