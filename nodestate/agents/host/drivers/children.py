"""Starts the agent's own programs, with a pipe for orders and a pipe for answers.

asyncio would start them on the event loop. But a new process first closes its copies of the
agent's files, and on a share that hangs the parent waits for that.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from subprocess import Popen
from typing import Final, NamedTuple

from nodestate.agents.host.threads import Threads
from nodestate.clock import Backoff

REAP_PAUSE_S_MIN: Final = 0.001
REAP_PAUSE_S_MAX: Final = 1.0

# Not `WRITERS`: script checks must go on while a file system is frozen.
_STARTERS: Final = Threads("start", 4)


class Child(NamedTuple):
    """A program that ends when `orders`, its standard input, is closed."""

    process: Popen[bytes]
    orders: asyncio.WriteTransport
    answers: asyncio.StreamReader

    async def end(self) -> int:
        """Close the orders, and return the return code."""
        self.orders.close()
        await self.answers.read()
        return await reaped(self.process)


@asynccontextmanager
async def running_child(
    words: Sequence[str],
    passed: Collection[int],
    environment: Mapping[str, str] | None = None,
) -> AsyncIterator[Child]:
    """Start a program in a new session, with the `passed` descriptors; raises `OSError`."""

    def start() -> Child:
        process = Popen(  # noqa: S603  our own programs
            words,
            stdin=stdin,
            stdout=stdout,
            env=environment,
            start_new_session=True,
            pass_fds=passed,
        )
        child = Child(process, orders, answers)
        ours.push_async_callback(child.end)  # here, since the caller may be cancelled
        return child

    loop = asyncio.get_running_loop()
    answers = asyncio.StreamReader()
    async with AsyncExitStack() as ours:
        with ExitStack() as theirs:
            stdin, writing = os.pipe()
            theirs.callback(os.close, stdin)
            orders, _ = await loop.connect_write_pipe(
                asyncio.Protocol, os.fdopen(writing, "wb", 0)
            )
            ours.callback(orders.close)
            reading, stdout = os.pipe()
            theirs.callback(os.close, stdout)
            answering, _ = await loop.connect_read_pipe(
                lambda: asyncio.StreamReaderProtocol(answers),
                os.fdopen(reading, "rb", 0),
            )
            ours.callback(answering.close)
            started = await _STARTERS.finish(start)
        yield started


async def reaped(process: Popen[bytes]) -> int:
    """Return the return code of a process that is ending."""
    backoff = Backoff(REAP_PAUSE_S_MIN, REAP_PAUSE_S_MAX)
    while process.poll() is None:  # noqa: ASYNC110  a wait would take a thread
        await asyncio.sleep(backoff.next_pause_s())
    return process.returncode
