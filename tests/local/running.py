"""Runs `nodestate up` in a process of its own."""

import re
import subprocess
import sys
from contextlib import contextmanager, suppress

import psutil

from nodestate.local.processes import _claim_port, tied_group
from tests.waiting import WORK_DEADLINE_S, until

DONE_S = 100.0
NODESTATE = (sys.executable, "-m", "nodestate")


def is_alive(process):
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def ports_in(folder):
    """Return the ports in the server settings that `up -data-dir` has left in `folder`."""
    text = "".join(one.read_text("utf-8") for one in folder.glob("server*.toml"))
    return {int(one) for one in re.findall(r'127\.0\.0\.1:(\d+)"', text)}


class Up:
    def __init__(self, process, output_path):
        self.process = process
        self.output = output_path.read_text

    @property
    def addresses(self):
        return re.search(r"export NODESTATE_ADDR=(\S+)", self.output())[1]

    def descendants(self):
        return psutil.Process(self.process.pid).children(recursive=True)


@contextmanager
def running_up(
    directory, *flags, program=NODESTATE, environment=None, awaited="Ctrl-C"
):
    """Run `up` on free ports, until it prints `awaited`: by default, until it is ready."""
    path = directory / "up.txt"
    with path.open("wb") as output:
        process = subprocess.Popen(
            [*program, "up", "-port=0", *flags],
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=tied_group(),
        )
    with process:
        try:
            up = Up(process, path)
            # With `-demo`, the start takes half a minute of processor time.
            until(
                lambda: awaited in up.output() or process.poll() is not None,
                WORK_DEADLINE_S,
            )
            assert process.poll() is None, up.output()
            yield up
        finally:
            process.terminate()
    # The claims on the ports have ended with `up`. A cluster with a data directory starts on the
    # same ports again, so claim them here, or another test may take them.
    for flag in flags:
        if flag.startswith("-data-dir="):
            for port in ports_in(directory / flag.removeprefix("-data-dir=")):
                _claim_port(port)
