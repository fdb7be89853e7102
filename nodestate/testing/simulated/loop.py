"""An event loop in which time passes only when nothing else is left to do.

It runs the callbacks of several simulated processes. A paused process's callbacks queue
up in order. A killed process's callbacks never run, not even a `finally`.
"""

import asyncio
import heapq
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, override

import msgspec

START_NS: Final = 1_700_000_000_000_000_000
CALLBACKS_MAX: Final = 2_000_000
"""The maximum number of callbacks in one simulation; more are taken for an endless loop."""
CLEANUPS_MAX: Final = 100
"""The maximum number of attempts to close a task, whose clean-up may await again each time."""

_PROCESS: ContextVar[Process | None] = ContextVar("process", default=None)


class SimulationError(Exception):
    """The simulation cannot go on: a deadlock or an endless loop."""


class _Closed(BaseException):
    """The exception that is thrown into an unfinished task to close it when the loop ends."""


class Handle(msgspec.Struct, eq=False):
    """A callback that waits for its turn."""

    callback: Callable[..., object]
    args: tuple[Any, ...]
    context: Context
    is_cancelled: bool = False

    def cancel(self) -> None:
        self.is_cancelled = True


class Process:
    """A simulated process, which can be paused and killed.

    It consists of all callbacks that run in its `context` or a copy of that. `gone` is set when the
    process is killed, and `held_count` counts the callbacks that its pauses delayed.
    """

    def __init__(self, loop: VirtualTimeLoop, name: str) -> None:
        self.name = name
        self.context = Context()
        self.context.run(_PROCESS.set, self)
        self.is_dead = False
        self.is_paused = False
        self.paused_s = 0.0
        self.held_count = 0
        self.gone: asyncio.Future[None] = loop.create_future()
        self._loop = loop
        self._paused_at_s = 0.0
        self._parked: list[Handle] = []

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task that belongs to this process."""
        context = self.context.copy()
        return self._loop.create_task(coroutine, context=context)

    def active_s(self) -> float:
        """Return the loop's time minus this process's pauses."""
        paused_s = self.paused_s
        if self.is_paused:
            paused_s += self._loop.time() - self._paused_at_s
        return self._loop.time() - paused_s

    def pause(self) -> None:
        """Queue the process's callbacks instead of running them."""
        if not (self.is_paused or self.is_dead):
            self.is_paused = True
            self._paused_at_s = self._loop.time()
            self._loop.halted_count += 1

    def resume(self) -> None:
        """Release the callbacks that were queued during the pause."""
        if self.is_paused:
            self.is_paused = False
            self.paused_s += self._loop.time() - self._paused_at_s
            self._loop.halted_count -= 1
            self._loop.add_ready(self._parked)
            self._parked = []

    def kill(self) -> None:
        """Drop the process's callbacks from now on."""
        self.resume()
        self.is_dead = True
        self._loop.halted_count += 1
        if not self.gone.done():
            self.gone.set_result(None)

    def take(self, handle: Handle) -> bool:
        """Withhold a callback if the process is not running, and say whether it was withheld.

        A dead process drops the callback, and a paused one queues it.
        """
        if self.is_dead:
            return True
        if self.is_paused:
            self.held_count += 1
            self._parked.append(handle)
        return self.is_paused


class VirtualTimeLoop(asyncio.AbstractEventLoop):
    """An event loop in virtual time, which jumps to the next timer when no callback is ready.

    Callbacks run in order, and `callback_count` counts them. That count is a finer clock than the
    time: killing a process between two callbacks kills it at some `await`.
    """

    def __init__(self) -> None:
        self.callback_count = 0
        self.halted_count = 0
        self.errors: list[BaseException] = []
        self._now_s = 0.0
        self._sequence = 0
        self._ready: deque[Handle] = deque()
        self._timers: list[tuple[float, int, Handle]] = []
        self._traps: list[tuple[int, int, Callable[[], None]]] = []
        self._context = copy_context()
        self._tasks: list[asyncio.Task[Any]] = []
        self._tasks_max = 256
        self._is_closed = False

    # The asyncio interface

    @override
    def time(self) -> float:
        """Return the virtual time in seconds, from 0."""
        return self._now_s

    @override
    def call_soon(  # type: ignore[override]  # our own handles
        self,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> Handle:
        handle = Handle(callback, args, self._context if context is None else context)
        self._ready.append(handle)
        return handle

    @override
    def call_later(  # type: ignore[override]  # our own handles
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> Handle:
        handle = Handle(callback, args, self._context if context is None else context)
        self._sequence += 1
        heapq.heappush(self._timers, (self._now_s + delay, self._sequence, handle))
        return handle

    @override
    def call_at(  # type: ignore[override]  # our own handles
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> Handle:
        """Schedule a callback; those with equal times run in the order of the calls."""
        handle = Handle(callback, args, self._context if context is None else context)
        self._sequence += 1
        heapq.heappush(self._timers, (when, self._sequence, handle))
        return handle

    @override
    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    @override
    def create_task[T](  # type: ignore[override]  # coroutines alone
        self,
        coro: Coroutine[Any, Any, T],
        *,
        name: str | None = None,
        context: Context | None = None,
    ) -> asyncio.Task[T]:
        """Start a task, and keep a reference to it until it is done."""
        if context is None:
            context = self._context.copy()
        task = asyncio.Task(coro, loop=self, name=name or "task", context=context)
        self._tasks.append(task)
        if len(self._tasks) > self._tasks_max:
            self._tasks = [task for task in self._tasks if not task.done()]
            self._tasks_max = max(256, 2 * len(self._tasks))
        return task

    @override
    def run_in_executor(  # type: ignore[override]  # any arguments
        self, executor: object, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        """Run `func` on the loop: a thread would finish at a different time each run."""

        async def call() -> Any:
            return func(*args)

        return self.create_task(call())

    get_debug: Any = bool  # always false, without a Python call: every future asks

    @override
    def is_running(self) -> bool:
        """Return true always, since only code that runs on the loop calls this."""
        return True

    @override
    def is_closed(self) -> bool:
        """Say whether `end` was called."""
        return self._is_closed

    @override
    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Do nothing: callback errors go to `errors`, task errors to their awaiters."""

    # The simulation's own interface

    def add_ready(self, handles: list[Handle]) -> None:
        self._ready.extend(handles)

    def call_after(self, callback_count: int, callback: Callable[[], None]) -> None:
        """Call `callback` after `callback_count` more callbacks have run."""
        self._sequence += 1
        count = self.callback_count + callback_count
        heapq.heappush(self._traps, (count, self._sequence, callback))

    @override
    def run_until_complete[T](  # type: ignore[override]  # no futures
        self, main: Coroutine[Any, Any, T]
    ) -> T:
        """Run until `main` ends; then cancel all other tasks."""
        with self.as_running():
            task = self.create_task(main)
            self._run(task.done)
            self._end_all()
            return task.result()

    def run_until(self, is_done: Callable[[], bool]) -> None:
        """Run until `is_done`; pending work continues in the next call."""
        outside = self._context
        try:
            with self.as_running():
                self._run(is_done)
        finally:
            self._context = outside

    def end(self) -> None:
        """Cancel the tasks that `run_until` has left, and close the loop."""
        self.callback_count = 0
        # aiohttp makes tasks without asking the loop.
        self._tasks += asyncio.all_tasks(self).difference(self._tasks)
        with self.as_running():
            self._end_all()
        self._is_closed = True

    @contextmanager
    def as_running(self) -> Iterator[None]:
        """Make this the loop that `asyncio.get_running_loop` returns."""
        before = asyncio._get_running_loop()  # noqa: SLF001  what every loop does
        asyncio._set_running_loop(self)  # noqa: SLF001
        try:
            yield
        finally:
            asyncio._set_running_loop(before)  # noqa: SLF001

    def _run(self, is_done: Callable[[], bool]) -> None:
        """Run callbacks until `is_done`; this is the simulation's hot path."""
        ready, traps = self._ready, self._traps
        pop_ready = ready.popleft
        while not is_done():
            if traps and traps[0][0] <= self.callback_count:
                heapq.heappop(traps)[2]()
            handle = pop_ready() if ready else self._next_due()
            if handle.is_cancelled:
                continue
            if self.halted_count:
                process = handle.context.get(_PROCESS)
                if process is not None and process.take(handle):
                    continue
            self._run_one(handle)

    def _next_due(self) -> Handle:
        """Pop the next timer, and advance the time to it."""
        timers = self._timers
        while timers:
            when, _, handle = heapq.heappop(timers)
            if not handle.is_cancelled:
                if when > self._now_s:
                    self._now_s = when
                return handle
        raise SimulationError("every task waits, and nothing will happen")

    def _run_one(self, handle: Handle) -> None:
        self.callback_count += 1
        if self.callback_count > CALLBACKS_MAX:
            raise SimulationError(f"still busy after {CALLBACKS_MAX} callbacks")
        context = self._context = handle.context
        try:
            context.run(handle.callback, *handle.args)
        except Exception as error:  # noqa: BLE001  judged with everything else
            self.errors.append(error)

    def _end_all(self) -> None:
        """Cancel all tasks, also of dead processes, so that none is left to the GC."""
        self.halted_count = 0
        self._traps.clear()
        for task in self._tasks:
            if not task.done():
                task.cancel()
        handle_count = 0
        while self._ready and handle_count < CALLBACKS_MAX:
            handle_count += 1
            handle = self._ready.popleft()
            if not handle.is_cancelled:
                self._run_one(handle)
        for task in self._tasks:
            if not task.done():
                _close(task)
        self._timers.clear()


def _close(task: asyncio.Task[Any]) -> None:
    """Close a task that ignored cancellation, as one of a dead process may."""
    coroutine: Any = task.get_coro()
    # Not `close`, which leaves a coroutine to the GC if that awaits in a `finally`.
    with suppress(Exception, BaseExceptionGroup, asyncio.CancelledError, _Closed):
        for _ in range(CLEANUPS_MAX):
            coroutine.throw(_Closed())


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on a new virtual-time loop."""
    loop = VirtualTimeLoop()  # type: ignore[abstract]  # nobody opens a socket here
    return loop.run_until_complete(main)
