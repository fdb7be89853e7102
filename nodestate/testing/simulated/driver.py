"""Runs ordinary blocking code in virtual time: the simulation advances while that code waits.

While a `Driver` is installed, `SyncClient`, `asyncio.run`, `time.sleep`, the clocks and the
client's ids are replaced by simulated ones, on the thread that installed the driver.
"""

import asyncio
import functools
import random  # noqa: TID251  always seeded
import socket
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar, copy_context
from typing import Any, Final
from unittest.mock import patch

import aiohttp.connector

from nodestate.client import loop_thread
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.system.resolving import ResolvingLoop
from nodestate.testing.simulated.loop import START_NS, SimulationError
from nodestate.testing.simulated.sockets import HOST, SocketLoop
from nodestate.testing.simulated.stand_ins import SeededIds

Step = Callable[[], Awaitable[object]]

_TASKS: Final[ContextVar[list[asyncio.Task[Any]]]] = ContextVar("tasks")
"""The tasks that were started within the current `asyncio.run`."""


class _Aborted(BaseException):
    """The exception that ends a test by passing up through the code of the tool under test.

    It is not an `Exception`, which a retrying tool would keep catching.
    """


class Driver:
    """Runs the simulation's event loop whenever a test's blocking code waits for something.

    `ports` are those of the simulated servers. The test fails after `limit_s` virtual seconds.
    """

    def __init__(
        self, loop: SocketLoop, ports: Collection[int], limit_s: float
    ) -> None:
        self._loop = loop
        self._ports = ports
        self._limit_s = limit_s
        self._thread_id = threading.get_ident()
        self._error: Exception | None = None

    def run[T](self, awaitable: Awaitable[T]) -> T:
        """Run the simulation until the awaitable is done."""
        __tracebackhide__ = True
        if asyncio._get_running_loop() is not None or not self._is_own_thread():  # noqa: SLF001  the public one raises
            self._error = self._error or RuntimeError(
                "a blocking call (SyncClient, time.sleep, a method of the cluster) in a"
                " coroutine or another thread: that needs real servers, not virtual time"
            )
        if self._error is None:
            task = self._loop.create_task(_awaited(awaitable), context=copy_context())
            try:
                self._loop.run_until(
                    lambda: task.done() or self._loop.time() >= self._limit_s
                )
            except SimulationError as error:
                self._error = AssertionError(f"the test does not end: {error}")
            if task.done():
                return task.result()
            self._error = self._error or AssertionError(
                f"the test has not ended after {self._limit_s:g} virtual seconds (time_limit_s)"
            )
        elif asyncio.iscoroutine(awaitable):
            awaitable.close()
        raise _Aborted

    @contextmanager
    def installed(self, seed: int) -> Iterator[None]:
        __tracebackhide__ = True
        with ExitStack() as undo:
            undo.callback(random.setstate, random.getstate())
            random.seed(seed)
            undo.callback(sys.set_asyncgen_hooks, *sys.get_asyncgen_hooks())
            sys.set_asyncgen_hooks(None, self._close_generator)
            for owner, name, simulated in self._replacements(seed):
                undo.enter_context(patch.object(owner, name, simulated))
            undo.callback(self._loop.end)
            try:
                yield
            except _Aborted as aborted:
                assert self._error is not None
                raise self._error.with_traceback(aborted.__traceback__) from None
            if self._error is not None:
                raise self._error

    def _replacements(self, seed: int) -> Iterator[tuple[object, str, object]]:
        loop = self._loop
        ids = SeededIds(random.Random(f"{seed}/clients"))  # noqa: S311  no secrets
        functions: dict[tuple[object, str], Callable[..., Any]] = {
            (time, "sleep"): lambda seconds: self.run(asyncio.sleep(seconds)),
            (time, "monotonic"): loop.time,
            (time, "monotonic_ns"): lambda: round(loop.time() * 1e9),
            (time, "time"): lambda: self._now_ns() / 1e9,
            (time, "time_ns"): self._now_ns,
            (asyncio, "run"): lambda main, **_: self.run(_as_main(main)),
            (ResolvingLoop, "run"): lambda main: self.run(_as_main(main)),
            (aiohttp.connector, "monotonic"): loop.time,
            (SystemIdSource, "new_id"): lambda _: ids.new_id(),
            (SystemIdSource, "new_seed"): lambda _: ids.new_seed(),
            (SystemIdSource, "jitter"): lambda _: ids.jitter(),
        }
        for (owner, name), function in functions.items():
            yield owner, name, self._on_own_thread(function, getattr(owner, name))
        for name, read in (("now_ns", self._now_ns), ("monotonic_s", loop.time)):
            chosen = self._on_own_thread(read, getattr(SystemClock, name))
            yield SystemClock, name, staticmethod(chosen)
        yield loop_thread, "LoopThread", functools.partial(_DrivenLoop, self)

        real_connect, real_create_task = socket.socket.connect, loop.create_task

        def connect(sock: socket.socket, address: Any) -> None:
            if address[0] != HOST or address[1] not in self._ports:
                return real_connect(sock, address)
            sock.close()
            self._error = RuntimeError(
                "the tool opened a real socket to a simulated server: in virtual time only"
                " nodestate.client and aiohttp reach it, others need real servers"
            )
            raise _Aborted

        def create_task(*args: Any, **kwargs: Any) -> asyncio.Task[Any]:
            task = real_create_task(*args, **kwargs)
            _TASKS.get([]).append(task)
            return task

        yield socket.socket, "connect", connect
        yield loop, "create_task", create_task

    def _now_ns(self) -> int:
        return START_NS + round(self._loop.time() * 1e9)

    def _is_own_thread(self) -> bool:
        return threading.get_ident() == self._thread_id and not self._loop.is_closed()

    def _on_own_thread[T](
        self, simulated: Callable[..., T], real: Callable[..., T]
    ) -> Callable[..., T]:
        # A module that is imported meanwhile may keep this wrapper, so it calls the
        # real function once the loop is closed.
        def call(*args: Any, **kwargs: Any) -> T:
            __tracebackhide__ = True
            chosen = simulated if self._is_own_thread() else real
            return chosen(*args, **kwargs)

        return call

    def _close_generator(self, generator: Any) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon(lambda: self._loop.create_task(generator.aclose()))


class _DrivenLoop:
    """Takes the place of the thread on which a `SyncClient` runs its event loop."""

    def __init__(
        self,
        driver: Driver,
        opening: Step | None = None,
        closing: Step | None = None,
        *,
        new_loop: object = None,
    ) -> None:
        del new_loop  # the simulation has one loop
        self._driver = driver
        self._opening = opening
        self._closing = closing
        self._life: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        return self._life is not None

    def start(self) -> None:
        if self._life is None:
            self._driver.run(self._open())

    def run[T](self, awaitable: Awaitable[T]) -> T:
        __tracebackhide__ = True
        with suppress(_Aborted):  # raised again below, where the awaitable is closed
            self.start()
        return self._driver.run(awaitable)

    def stop(self) -> None:
        life, self._life = self._life, None
        if life is not None and not life.done():
            life.cancel()
            self._driver.run(asyncio.wait([life]))

    async def _open(self) -> None:
        if self._opening is not None:
            await self._opening()
        self._life = asyncio.create_task(self._close_when_cancelled())
        await asyncio.sleep(0)

    async def _close_when_cancelled(self) -> None:
        """Wait to be cancelled by `stop`, or by the end of the simulation."""
        try:
            await asyncio.Event().wait()
        finally:
            if self._closing is not None:
                await self._closing()


async def _awaited[T](awaitable: Awaitable[T]) -> T:
    return await awaitable


async def _as_main[T](main: Coroutine[Any, Any, T]) -> T:
    """Await `main`, then cancel the tasks it left behind, as `asyncio.run` does."""
    tasks: list[asyncio.Task[Any]] = []
    _TASKS.set(tasks)
    try:
        return await main
    finally:
        if left := [task for task in tasks if task.cancel()]:
            await asyncio.wait(left)
