"""Starts the agent's helper programs, with a pipe for orders and a pipe for answers.

They are started on a thread, whereas asyncio would start them on the event loop. A new process
first closes its copies of the agent's files, and the parent waits for that, which blocks if a
network share hangs.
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
    """A running helper program, which ends when `orders`, its standard input, is closed."""

    process: Popen[bytes]
    orders: asyncio.WriteTransport
    answers: asyncio.StreamReader

    async def end(self) -> int:
        """Close the program's input, wait for its end, and return its return code."""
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
    """Wait for a process that is about to end, and return its return code."""
    backoff = Backoff(REAP_PAUSE_S_MIN, REAP_PAUSE_S_MAX)
    while process.poll() is None:  # noqa: ASYNC110  a wait would take a thread
        await asyncio.sleep(backoff.next_pause_s())
    return process.returncode
