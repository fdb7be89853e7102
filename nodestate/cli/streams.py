"""Makes the standard streams wait for their pipe, even if another program made it non-blocking.

On a non-blocking pipe, Python would cut the output short when the pipe is full, and take an empty
pipe for the end of the input. The pipe cannot simply be made blocking again, since its mode is
shared with that other program.
"""

import io
import select
import sys
from typing import Any

from typing_extensions import override


class WaitingFile(io.FileIO):
    """A file that waits until it can read or write, even if its descriptor is non-blocking."""

    @override
    def write(self, content: Any, /) -> int:
        while (count := super().write(content)) is None:
            self._wait_for(select.POLLOUT)
        return count

    @override
    def readinto(self, buffer: Any, /) -> int:
        while (count := super().readinto(buffer)) is None:
            self._wait_for(select.POLLIN)
        return count

    def _wait_for(self, event: int) -> None:
        poll = select.poll()
        poll.register(self, event)
        poll.poll()


def let_streams_wait() -> None:
    """Replace the standard streams that the process began with; call before they are used."""
    for name in ("stdin", "stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is not None and stream is getattr(sys, f"__{name}__"):
            setattr(sys, name, _waiting(stream))


def _waiting(stream: io.TextIOWrapper) -> io.TextIOWrapper:
    is_output = stream.writable()
    file = WaitingFile(stream.fileno(), "w" if is_output else "r", closefd=False)
    return io.TextIOWrapper(
        io.BufferedWriter(file) if is_output else io.BufferedReader(file),
        encoding=stream.encoding,
        errors=stream.errors,
        newline="\n",
        line_buffering=stream.line_buffering or stream.write_through,
    )
