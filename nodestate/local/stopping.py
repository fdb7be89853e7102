"""Waits for servers to stop, and waits longer while one of them saves its state.

A server that has lost its journal writes a snapshot as it stops. Until that is done, the
server's memory may hold the only copy of the state. The server's log shows such a save.
"""

import os
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from nodestate.clock import SystemClock
from nodestate.local.probe import POLL_S
from nodestate.local.processes import STOP_S, ServerFiles
from nodestate.wire.doctor import JOURNAL_LOST, SAVING_AT_STOP

SAVE_S_MAX: Final = 300.0
"""The longest time that a save may take. It repeats the value in `replication.rescue`, so that the
command line's help need not import that module."""
_SEARCHED_BYTES_MAX: Final = 256 << 10
_AFTER_A_SAVE: Final = (f"{JOURNAL_LOST}, ", "server started")
"""Log texts that show that a save is over: the beginning of the save's result, and the line of the
next start, if the server was killed during the save."""


def wait_for_stop(
    has_stopped: Callable[[], bool],
    saving_pids: Callable[[], Mapping[str, int]],
    say: Callable[[str], None],
    within_s: float = STOP_S,
) -> bool:
    """Wait until `has_stopped` returns true, and say whether that happened in time.

    The limit is `within_s`, and is extended by up to `SAVE_S_MAX` while a server is saving its
    state. `saving_pids` returns the process ids of the servers that are saving now, by name.
    """
    clock = SystemClock()
    end_s = clock.monotonic_s() + within_s
    latest_end_s = end_s + SAVE_S_MAX
    told: set[str] = set()
    while not has_stopped():
        now_s = clock.monotonic_s()
        for name, pid in saving_pids().items():
            end_s = max(end_s, now_s + STOP_S)
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)  # a paused server would never finish
            if name not in told:
                told.add(name)
                say(
                    f"{name} is saving its state; waiting up to {SAVE_S_MAX:g} s. "
                    f"To stop at once and lose that state: kill -9 {pid}"
                )
        if now_s > min(end_s, latest_end_s):
            return False
        time.sleep(POLL_S)
    return True


def shows_saving(log: BinaryIO) -> bool:
    """Say whether a log ends in an unfinished save; the file's position stays as it is."""
    start = max(0, os.fstat(log.fileno()).st_size - _SEARCHED_BYTES_MAX)
    tail = os.pread(log.fileno(), _SEARCHED_BYTES_MAX, start).decode(errors="replace")
    return tail.rfind(SAVING_AT_STOP) > max(map(tail.rfind, _AFTER_A_SAVE))


def is_saving(files: ServerFiles, pid: int) -> bool:
    """Say whether a server that another process has started is saving its state."""
    # Try the process's stderr first: there Linux still shows a log that was deleted along with the
    # journal.
    for path in (Path(f"/proc/{pid}/fd/2"), files.log_path):
        with suppress(OSError):
            if path.is_file():
                with path.open("rb") as log:
                    return shows_saving(log)
    return False
