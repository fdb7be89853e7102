"""The threads on which the agent uses files, so that its event loop waits for no disk.

A disk that hangs takes every thread that touches it. So each kind of work has threads of its
own, and none uses `asyncio.to_thread`, whose threads kill tasks.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from contextvars import copy_context
from functools import partial
from typing import Final, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class Threads:
    """A limited number of threads; further calls wait for their turn."""

    def __init__(self, name: str, count_max: int) -> None:
        self._pool = ThreadPoolExecutor(count_max, name)

    def run(
        self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> asyncio.Future[T]:
        """Call `work`. If that is cancelled, work that has begun goes on unobserved."""
        call = partial(work, *args, **kwargs)
        # Through the loop: the lab's loop has no threads, and makes the call itself.
        loop = asyncio.get_running_loop()
        return loop.run_in_executor(self._pool, copy_context().run, call)

    async def finish(
        self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call `work`, and wait for its end even if cancelled, so that nothing overtakes it."""
        working = self.run(work, *args, **kwargs)
        try:
            return await asyncio.shield(working)
        except asyncio.CancelledError:
            await asyncio.shield(asyncio.gather(working, return_exceptions=True))
            raise

    @asynccontextmanager
    async def exit_stack(self) -> AsyncIterator[ExitStack]:
        """Yield a stack that is left on a thread: closing a file waits for the disk too."""
        opened = ExitStack()
        leave: Callable[..., bool | None] = opened.__exit__
        async with AsyncExitStack() as leaving:
            leaving.push_async_exit(lambda *error: self.finish(leave, *error))
            yield opened


WRITERS: Final = Threads("write", 8)
READERS: Final = Threads("read", 8)
"""For work that changes no file, and so goes on while a file system is frozen."""
