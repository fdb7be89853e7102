"""Kills all processes of a process session, such as a tool under test and its children.

If `nodestate test` itself has died, a shell runs this file as `sessions.py SESSION_ID`. `pkill -s`
would not do: macOS refuses the option, and a slim container lacks the program.
"""

import os
import signal
import sys
from contextlib import suppress
from typing import Final

import psutil

PASSES_MAX: Final = 100
"""The maximum number of passes over the list of processes.

One pass is not enough, because a process may start a child during the pass.
"""


def kill_session(session_id: int) -> None:
    """Kill all process groups of a session: a child under `timeout` has a group of its own."""
    killed: set[int] = set()
    for _ in range(PASSES_MAX):
        count = len(killed)
        for pid in psutil.pids():
            with suppress(OSError):  # the process has ended, or is another user's
                if os.getsid(pid) == session_id:
                    killed.add(pid)
                    os.killpg(os.getpgid(pid), signal.SIGKILL)
        if len(killed) == count:
            return


if __name__ == "__main__":
    kill_session(int(sys.argv[1]))
