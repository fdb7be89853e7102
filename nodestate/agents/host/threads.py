"""The threads on which the agent uses files, so that its event loop waits for no disk.

A disk that hangs blocks every thread that touches it. So each kind of work has its own pool. None
uses `asyncio.to_thread`, because that pool's threads must stay free to kill tasks.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from contextvars import copy_context
from functools import partial
from typing import Final


class Threads:
    """A pool with a limited number of threads; further calls wait for their turn."""

    def __init__(self, name: str, count_max: int) -> None:
        self._pool = ThreadPoolExecutor(count_max, name)

    def run[**P, T](
        self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> asyncio.Future[T]:
        """Run `work` on a thread. If the future is cancelled, work that has begun still goes on."""
        call = partial(work, *args, **kwargs)
        # Submit through the loop, because the test lab's loop has no threads and makes the call
        # itself.
        loop = asyncio.get_running_loop()
        return loop.run_in_executor(self._pool, copy_context().run, call)

    async def finish[**P, T](
        self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run `work` on a thread, and wait for its end even if the caller is cancelled.

        So nothing that the caller does next can overtake the work.
        """
        working = self.run(work, *args, **kwargs)
        try:
            return await asyncio.shield(working)
        except asyncio.CancelledError:
            await asyncio.shield(asyncio.gather(working, return_exceptions=True))
            raise

    @asynccontextmanager
    async def exit_stack(self) -> AsyncIterator[ExitStack]:
        """Yield an `ExitStack` that is closed on a thread, since closing a file may block too."""
        opened = ExitStack()
        leave: Callable[..., bool | None] = opened.__exit__
        async with AsyncExitStack() as leaving:
            leaving.push_async_exit(lambda *error: self.finish(leave, *error))
            yield opened


WRITERS: Final = Threads("write", 8)
READERS: Final = Threads("read", 8)
"""The thread pool for work that changes no file, and so goes on while a file system is frozen."""
