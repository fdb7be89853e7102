"""Reports the status of a server or a node agent to systemd (sd_notify), if it runs under systemd.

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
"""The start-up time requested from systemd. All of it is requested at the beginning, because the
event loop is blocked while a snapshot and the journal are read."""
REPORT_EVERY_S: Final = 0.5
SEND_S_MAX: Final = 5.0
STATUS_CHARACTERS_MAX: Final = 900
"""A status is cut to this length, because systemd drops a message of over 4,096 bytes."""
_PRIORITIES: Final = {"critical": 2, "error": 3, "warning": 4, "info": 6, "debug": 7}

_address = ""
_sender: socket.socket | None = None
"""The socket for messages to systemd. It stays open, so that a process without free descriptors can
still feed the watchdog."""
_describe: Callable[[], str] | None = None


def starting() -> None:
    """Tell systemd that the service is starting, and ask for `START_S_MAX` to do so.

    systemd's variables are removed from the environment, so that no child inherits them.
    """
    global _address, _sender  # noqa: PLW0603  a process is one service
    if _address := os.environ.pop("NOTIFY_SOCKET", ""):
        _sender = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    for name in ("WATCHDOG_USEC", "WATCHDOG_PID"):
        os.environ.pop(name, None)
    _send(_status(STARTING))
    extend_timeout(START_S_MAX)


def extend_timeout(seconds: float) -> None:
    """Ask systemd for `seconds` from now to finish starting or stopping."""
    _send(f"EXTEND_TIMEOUT_USEC={int(seconds * 1e6)}")


def ready(describe: Callable[[], str]) -> None:
    """Report readiness; from now on the loop feeds the watchdog and reports `describe()`."""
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
    """Tell systemd why the service fails, and return the reason formatted for standard error."""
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
    """Prefix each line with its syslog priority, which systemd's journal reads and removes."""
    mark = f"<{_PRIORITIES.get(level, _PRIORITIES['info'])}>"
    return mark + text.replace("\n", f"\n{mark}")


def on_reload(reload: Callable[[], object], *, on_terminal_too: bool = False) -> None:
    """Call `reload` on SIGHUP, and unblock that signal, which `__main__` has blocked.

    If standard input is a terminal, SIGHUP still ends the process, unless `on_terminal_too` is set.
    Call this before any thread or child process is started: both would inherit the blocked signal.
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
