"""What tied and kept runs of `raw_exec` share: a supervisor that leads a session."""

import os
import signal
import sys
from abc import ABC, abstractmethod
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from nodestate.agents.host import supervisor
from nodestate.agents.host.drivers import commands
from nodestate.agents.host.usage import measure_task
from nodestate.clock import Clock
from nodestate.wire.agent_proxy import ResourceUsage

SUPERVISOR: Final = (sys.executable, "-P", "-S", supervisor.__file__)
KEPT_SESSION: Final = b"kept"
"""Marks a kept supervisor in `sessions`. Releases that keep no tasks kill it all the same,
and so start no double of its task."""
KILL_ROUNDS_MAX: Final = 100
KILL_ROUND_S: Final = 0.05


class Supervised(ABC):
    """A run under a supervisor, whose pid is `session`."""

    session = 0
    executing = staticmethod(commands.executing)

    @abstractmethod
    def send_signal(self, number: int) -> None: ...

    def ask_to_stop(self, number: int | None) -> None:
        self.send_signal(number or signal.SIGINT)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    async def measure(self, core_mhz: int, clock: Clock) -> ResourceUsage:
        return await measure_task(self.session, core_mhz, clock)


def kill_session(session_id: int, working_in: Path) -> None:
    """Kill repeatedly until none is left, since a process may fork meanwhile."""

    def members() -> list[psutil.Process]:
        found = []
        for pid in psutil.pids():
            with suppress(OSError, psutil.Error):
                if os.getsid(pid) == session_id:
                    process = psutil.Process(pid)
                    if Path(process.cwd()).is_relative_to(working_in):
                        found.append(process)
        return found

    for _ in range(KILL_ROUNDS_MAX):
        if not (found := members()):
            return
        for process in found:
            with suppress(psutil.Error):
                process.kill()
        psutil.wait_procs(found, timeout=KILL_ROUND_S)
