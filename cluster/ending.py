"""How commands of the lab end: exit codes, errors, Ctrl-C, `kill`, a closed terminal.

Servers do not end with the command that started them, so it has to come to its own end.
"""

import asyncio
import io
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Final

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
_OUTPUTS: Final = ("stdout", "stderr")


class ClusterError(Exception):
    """Why a command cannot go on; the text is printed for the user."""


def call_at_end(call: Callable[[], object]) -> None:
    """Have the running loop call something, each time that this process is told to end."""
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
def interrupted_at_end() -> Iterator[None]:
    """Let whatever tells this process to end interrupt the block as Ctrl-C does, once."""
    numbers = [
        number
        for number in (signal.SIGTERM, signal.SIGHUP)
        if signal.getsignal(number) is signal.SIG_DFL
    ]

    def interrupt(terminals: Sequence[str], number: int, _: FrameType | None) -> None:
        # A shell passes on what the terminal has said already: cleaning up goes on.
        for one in numbers:
            signal.signal(one, signal.SIG_IGN)
        if number == signal.SIGHUP:
            _silence(terminals)
        raise KeyboardInterrupt

    for number in numbers:
        signal.signal(number, partial(interrupt, _terminals()))
    try:
        yield
    finally:
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)


def _terminals() -> Sequence[str]:
    """Return which outputs are terminals; one that is closed does not say so any more."""
    return [output for output in _OUTPUTS if getattr(sys, output).isatty()]


def _silence(outputs: Sequence[str]) -> None:
    """Let what is still said go nowhere: it would fail, and what comes after it too."""
    for output in outputs:
        setattr(sys, output, io.StringIO())
