"""Buffers the standard error of a server or an agent, so that logging never blocks the loop.

A pipe that nobody reads, a terminal after Ctrl-S and a hung disk all block a write. The
buffer lies under `sys.stderr`, so that log lines, warnings, tracebacks and the command's
last error keep their order, and none of them can hold up the process.
"""

import io
import os
import select
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, override

BUFFERED_BYTES_MAX: Final = 4 << 20
"""The maximum size of the buffer, about 20,000 lines. A write that hangs may hold as many again."""
EXIT_WAIT_S_MAX: Final = 3.0
"""How long an exit waits for the reader to take the last lines."""


class LogBuffer(io.RawIOBase):
    """A raw stream that writes to a file descriptor from a background thread.

    The thread runs between `start` and `finish`; before and after, writes are direct. Write errors
    are not raised. When the buffer is full its oldest lines are dropped, since the newest say why a
    process has ended.
    """

    def __init__(self, descriptor: int) -> None:
        self.name = descriptor
        """The descriptor, as for any file opened by descriptor; `TextIOWrapper.name` returns it."""
        self._descriptor = descriptor
        self._is_file = os.path.isfile(descriptor)  # noqa: PTH113  it is no path
        # The condition's lock is reentrant: a finalizer may write a warning during a write.
        self._changed = threading.Condition()
        self._waiting: deque[bytes] = deque()
        self._waiting_bytes = 0
        self._dropped_line_count = 0
        self._is_buffering = False
        self._is_writing = False
        self._is_finished = False
        self._is_within_line = False
        """Whether the output so far ends in the middle of a line, as after the disk ran full."""

    @override
    def writable(self) -> bool:
        return True

    @override
    def fileno(self) -> int:
        return self._descriptor

    @override
    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    @override
    def write(self, text: Any) -> int:
        lines = bytes(text)
        if not self._is_buffering:
            self._send(lines)
            return len(lines)
        with self._changed:
            self._waiting.append(lines)
            self._waiting_bytes += len(lines)
            while self._waiting_bytes > BUFFERED_BYTES_MAX and len(self._waiting) > 1:
                oldest = self._waiting.popleft()
                self._waiting_bytes -= len(oldest)
                self._dropped_line_count += oldest.count(b"\n")
            self._changed.notify_all()
        return len(lines)

    def start(self, describe_gap: Callable[[int], bytes]) -> None:
        """Start the thread; `describe_gap(count)` returns the line that reports dropped lines."""
        # The thread is a daemon, or else Python would wait at exit for a write that hangs.
        thread = threading.Thread(
            target=self._write_out, args=(describe_gap,), name="log", daemon=True
        )
        thread.start()
        self._is_buffering = True

    def finish(self) -> None:
        """Wait up to `EXIT_WAIT_S_MAX` for the buffered lines to be written, and stop buffering.

        Later lines are written directly, or discarded if the output hangs.
        """
        with self._changed:
            is_written = self._changed.wait_for(
                lambda: not self._waiting and not self._is_writing, EXIT_WAIT_S_MAX
            )
            self._is_buffering = False
            self._is_finished = True
            self._changed.notify_all()
        if not is_written:
            # Python itself writes to the descriptor while it shuts down.
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, self._descriptor)
            os.close(nowhere)

    def _write_out(self, describe_gap: Callable[[int], bytes]) -> None:
        lost_count = 0
        while True:
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._waiting or self._is_finished)
                if not self._waiting:
                    return
                # Take all lines at once: after each write, a busy event loop keeps the interpreter
                # lock from this thread for 5 ms.
                taken, self._waiting = self._waiting, deque()
                self._waiting_bytes = 0
                lost_count += self._dropped_line_count
                self._dropped_line_count = 0
                self._is_writing = True
            try:
                if lost_count:
                    line_end = b"\n" if self._is_within_line else b""
                    unwritten = self._send(line_end + describe_gap(lost_count))
                    if not unwritten:
                        lost_count = 0
                lost_count += self._send(b"".join(taken)).count(b"\n")
            except MemoryError:  # keep running, so that the error can still be logged
                lost_count += len(taken)

    def _send(self, lines: bytes) -> bytes:
        """Write `lines`, blocking if necessary; return the bytes that an error left unwritten."""
        start = 0
        while start < len(lines):
            try:
                end = self._end_of_write(lines, start)
                start += os.write(self._descriptor, lines[start:end])
                self._is_within_line = not lines.endswith(b"\n", 0, start)
            except BlockingIOError:
                # Another process has made the shared pipe non-blocking.
                select.select([], [self._descriptor], [])
            except OSError:
                break
        return lines[start:]

    def _end_of_write(self, lines: bytes, start: int) -> int:
        """Return the offset at which the next write should end, so that it has only whole lines.

        Several servers may share a pipe, where only writes of up to `PIPE_BUF` bytes are atomic. A
        longer line is written by itself.
        """
        if self._is_file or len(lines) - start <= select.PIPE_BUF:
            return len(lines)
        line_end = lines.rfind(b"\n", start, start + select.PIPE_BUF)
        if line_end < 0:
            line_end = lines.find(b"\n", start)
        return len(lines) if line_end < 0 else line_end + 1


@contextmanager
def under_stderr() -> Iterator[None]:
    """Route `sys.stderr` through a `LogBuffer` while the `with` block lasts.

    `configure_logging` starts the buffer. The last lines are written when the block ends, since a
    forked caller may run no exit handler. For the same reason an uncaught exception is printed
    here, and becomes exit code 1 as usual.
    """
    direct = sys.stderr  # dropping the last reference would close the descriptor
    if not isinstance(direct, io.TextIOWrapper):  # the process has no standard error
        yield
        return
    buffer = LogBuffer(direct.fileno())
    buffered = io.TextIOWrapper(
        buffer, direct.encoding, direct.errors, line_buffering=True
    )
    sys.stderr = buffered
    try:
        yield
    except Exception:  # noqa: BLE001  printed while the buffer still writes
        traceback.print_exc()
        raise SystemExit(1) from None
    finally:
        buffered.flush()
        buffer.finish()
        sys.stderr = direct
