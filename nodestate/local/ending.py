"""Lets commands end cleanly: on an error, Ctrl-C, `kill` or a closed terminal.

Each signal leads to the command's own cleanup, so that it stops its servers in order, and leaves no
half-written file.
"""

import asyncio
import io
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Final

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
_OUTPUTS: Final = ("stdout", "stderr")


class ClusterError(Exception):
    """A command on a local cluster cannot go on. The message is printed for the user."""


def call_at_end(call: Callable[[], object]) -> None:
    """Call `call` on the running loop at each SIGINT, SIGTERM or SIGHUP."""
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, call)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        return  # started by `nohup`

    def hang_up(terminals: Sequence[str]) -> None:
        _silence(terminals)
        call()

    loop.add_signal_handler(signal.SIGHUP, hang_up, _terminals())


@contextmanager
def interrupted_at_end(note: Callable[[int], None] = lambda _: None) -> Iterator[None]:
    """Raise `KeyboardInterrupt` in the block at the first SIGTERM or SIGHUP, which `note` gets."""
    may_handle = threading.current_thread() is threading.main_thread()
    numbers = [
        number
        for number in (signal.SIGTERM, signal.SIGHUP)
        if may_handle and signal.getsignal(number) is signal.SIG_DFL
    ]

    def interrupt(terminals: Sequence[str], number: int, _: FrameType | None) -> None:
        # Ignore repeats during cleanup: a shell forwards the terminal's signal again.
        for one in numbers:
            signal.signal(one, signal.SIG_IGN)
        if number == signal.SIGHUP:
            _silence(terminals)
        note(number)
        raise KeyboardInterrupt

    for number in numbers:
        signal.signal(number, partial(interrupt, _terminals()))
    try:
        yield
    finally:
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)


@contextmanager
def cleaning_up_at_end() -> Iterator[None]:
    """At SIGTERM or SIGHUP, let the block clean up as after Ctrl-C, and then die of that signal.

    So a half-written file is removed, and the parent still sees which signal ended the process.
    """
    received: list[int] = []
    try:
        with interrupted_at_end(received.append):
            yield
    finally:
        if received:
            signal.raise_signal(received[0])


def ignoring_closed_output(say: Callable[[str], None]) -> Callable[[str], None]:
    """Wrap `say` so that it drops a line that cannot be written, instead of raising.

    This is for commands that do more than print: their work must go on if the reader goes away.
    """

    def say_or_drop(text: str) -> None:
        try:
            say(text)
        except OSError:
            _discard_closed_pipes()

    return say_or_drop


def _discard_closed_pipes() -> None:
    """Redirect stdout and stderr to `/dev/null` if their pipe is closed.

    Python's flush of the buffered lines at exit would otherwise fail, and change the exit code.
    """
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except ConnectionError:
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, stream.fileno())
            os.close(nowhere)
        except OSError:
            continue  # a full disk may have room again later


def _terminals() -> Sequence[str]:
    """Return which of stdout and stderr are terminals; call it before a hang-up hides that."""
    return [output for output in _OUTPUTS if getattr(sys, output).isatty()]


def _silence(outputs: Sequence[str]) -> None:
    """Discard further output: a write to a closed terminal would abort the cleanup."""
    for output in outputs:
        setattr(sys, output, io.StringIO())
