"""Helpers for tests with real processes: shell scripts as tasks, and a real agent."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from nodestate.local.processes import tied_group
from tests.agents.assigned import NODE_ID
from tests.local.running import is_alive
from tests.waiting import soon

NODE = {
    "ID": NODE_ID,
    "Name": "here",
    "Datacenter": "dc7",
    "NodeClass": "",
    "NodePool": "",
    "Attributes": {"kernel.name": "linux"},
    "Meta": {"rack": "r1"},
    "Drivers": {"raw_exec": {}},
}
WITH_A_CHILD = "sleep 300 & echo $PPID $$ $! >pids; exec sleep 300"


def script(text, name="web", **fields):
    config = {"command": "/bin/sh", "args": ["-c", text]}
    return {"Name": name, "Driver": "raw_exec", "Config": config, **fields}


async def take_pids(path):
    """Wait until a task has written pids to the file; remove it, and return the processes."""

    def take():
        if not (path.exists() and (text := path.read_text())):
            return []
        path.unlink()
        return [psutil.Process(int(pid)) for pid in text.split()]

    return await soon(take)


def processes_in(path):
    """Return the processes whose working directory is under `path`: tasks and supervisors."""
    return [
        one
        for one in psutil.process_iter(["cwd"])
        if one.info["cwd"] and Path(one.info["cwd"]).is_relative_to(path.resolve())
    ]


def kill_all_in(path):
    found = processes_in(path)
    # Stop all processes before killing any, so that none sees another end, as in a power cut.
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in found:
            with suppress(psutil.Error):
                process.send_signal(number)
    while any(map(is_alive, found)):
        time.sleep(0.01)


@contextmanager
def agent(directory, *flags, inside=(), **environment):
    command = [*inside, sys.executable, "-m", "nodestate", "node", "agent", "-raw-exec"]
    command += ["-data-dir", directory, "-network-interface", "lo", *flags]
    environment["PATH"] = os.environ["PATH"]
    with subprocess.Popen(
        command, env=environment, process_group=tied_group()
    ) as process:
        try:
            yield process
        finally:
            process.kill()
