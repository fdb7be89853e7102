"""Runs a user's program, and passes its output on line by line."""

import asyncio
import os
import signal
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing, suppress
from typing import Final

OUTPUT_S_MAX: Final = 0.5
"""How long output is read after the program has ended."""
LINE_BYTES_MAX: Final = 64 << 10
END_S_MAX: Final = 5.0
"""The time between SIGTERM and SIGKILL."""


@asynccontextmanager
async def running(
    arguments: Sequence[str],
    write_line: Callable[[str], None],
    *,
    has_input: bool = False,
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Start a program and yield its process; each line of its output goes to `write_line`.

    Raises `OSError` if the program cannot be started. If it still runs when the context ends, its
    process group gets SIGTERM, and then SIGKILL.
    """
    # The pipe is made here, and not by asyncio. With asyncio's own pipes, `wait` would also wait
    # for a daemon that the program has started and that keeps them open.
    from_program, to_here = os.pipe()
    output = asyncio.StreamReader()
    with os.fdopen(to_here, "wb") as sink:
        pipe, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(output),
            os.fdopen(from_program, "rb"),
        )
        with closing(pipe):
            process = await asyncio.create_subprocess_exec(
                *arguments,
                stdin=PIPE if has_input else DEVNULL,
                stdout=sink,
                stderr=sink,
                start_new_session=True,
            )
            sink.close()
            copying = asyncio.create_task(_copy_lines(output, write_line))
            try:
                yield process
            finally:
                if process.returncode is None:
                    await _end(process)
                await asyncio.wait([copying], timeout=OUTPUT_S_MAX)
                pipe.close()
                await copying


async def _copy_lines(
    output: asyncio.StreamReader, write_line: Callable[[str], None]
) -> None:
    begun = b""
    while True:
        content = await output.read(LINE_BYTES_MAX)
        *lines, begun = (begun + content).split(b"\n")
        if begun and (not content or len(begun) >= LINE_BYTES_MAX):
            lines, begun = [*lines, begun], b""
        # The program must not block because nobody reads this command's output.
        with suppress(OSError):
            for line in lines:
                # Keep only the text after the last carriage return, which is what a terminal would
                # show of a progress bar in the end.
                write_line(
                    line.rstrip(b"\r").rpartition(b"\r")[2].decode(errors="replace")
                )
        if not content:
            return


async def _end(process: asyncio.subprocess.Process) -> None:
    for number in (signal.SIGTERM, signal.SIGKILL):
        with suppress(OSError):  # the group is gone, or the time is up
            os.killpg(process.pid, number)
            async with asyncio.timeout(END_S_MAX):
                await process.wait()
