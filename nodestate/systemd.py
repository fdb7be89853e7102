"""What a server or a node agent tells systemd (sd_notify); without systemd, nothing.

A status is one of the words below, alone or followed by ": " and a detail.
`server install` and `node install` read the word.
"""

import asyncio
import os
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TextIO

STARTING: Final = "starting"
STOPPING: Final = "stopping"
LEFT: Final = "left"
FAILED: Final = "failed"
REMOVED: Final = "removed"
HAS_LEADER: Final = "has a leader"
NO_LEADER: Final = "no leader"
JOINED: Final = "joined"
NOT_JOINED: Final = "not joined"
NO_CONTACT: Final = "no contact"

START_S_MAX: Final = 3600.0
"""Asked for at once: the loop stands still while a snapshot and the journal are read."""
REPORT_EVERY_S: Final = 0.5
SEND_S_MAX: Final = 5.0
STATUS_CHARACTERS_MAX: Final = 900
"""systemd drops a message of over 4,096 bytes."""
_PRIORITIES: Final = {"critical": 2, "error": 3, "warning": 4, "info": 6, "debug": 7}

_address = ""
_sender: socket.socket | None = None
"""Kept open: a process that is out of descriptors still has to feed the watchdog."""
_describe: Callable[[], str] | None = None


def starting() -> None:
    """Take systemd's variables out of the environment, so that no child inherits them."""
    global _address, _sender  # noqa: PLW0603  a process is one service
    if _address := os.environ.pop("NOTIFY_SOCKET", ""):
        _sender = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    for name in ("WATCHDOG_USEC", "WATCHDOG_PID"):
        os.environ.pop(name, None)
    _send(_status(STARTING))
    extend_timeout(START_S_MAX)


def extend_timeout(seconds: float) -> None:
    """Ask for so much time, from now on, to finish starting or stopping."""
    _send(f"EXTEND_TIMEOUT_USEC={int(seconds * 1e6)}")


def ready(describe: Callable[[], str]) -> None:
    """From now on, the running loop feeds the watchdog and reports `describe()`."""
    global _describe  # noqa: PLW0603  see above
    if _sender is None:
        return
    if _describe is None:
        asyncio.get_running_loop().call_soon(_report)
    _describe = describe
    _send(f"READY=1\n{_status(describe())}")


def stopping(word: str = STOPPING) -> None:
    global _describe  # noqa: PLW0603  see above
    _describe = lambda: word  # noqa: E731  not a new name
    _send(f"STOPPING=1\n{_status(word)}")


def failed(reason: str) -> str:
    """Report why the service ends; return the reason as standard error is to get it."""
    _send(_status(f"{FAILED}: {reason}"))
    is_marked = _sender is not None and is_journal(sys.stderr)
    return with_priority("error", reason) if is_marked else reason


def is_journal(stream: TextIO) -> bool:
    try:
        file = os.fstat(stream.fileno())
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{file.st_dev}:{file.st_ino}"


def with_priority(level: str, text: str) -> str:
    """Mark each line for the journal, which takes the mark off."""
    mark = f"<{_PRIORITIES.get(level, _PRIORITIES['info'])}>"
    return mark + text.replace("\n", f"\n{mark}")


def on_reload(reload: Callable[[], object], *, on_terminal_too: bool = False) -> None:
    """Handle SIGHUP, which `__main__` has blocked; a terminal's hang-up stays the end.

    Call this before any thread or child is started: both would inherit the block.
    """
    if on_terminal_too or not (sys.stdin and sys.stdin.isatty()):
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, reload)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGHUP])


def _report() -> None:
    assert _describe is not None
    asyncio.get_running_loop().call_later(REPORT_EVERY_S, _report)
    # A busy systemd must not hold up the loop; the next report says the same.
    _send(f"WATCHDOG=1\n{_status(_describe())}", wait_s=0)


def _status(text: str) -> str:
    # The text may be a server's answer, and a second line would be a command to systemd.
    shown = text[:STATUS_CHARACTERS_MAX]
    return "STATUS=" + "".join(one if one.isprintable() else " " for one in shown)


def _send(message: str, wait_s: float = SEND_S_MAX) -> None:
    if _sender is None:
        return
    address = f"\0{_address[1:]}" if _address.startswith("@") else _address
    with suppress(OSError):
        _sender.settimeout(wait_s)
        _sender.sendto(message.encode(), address)
