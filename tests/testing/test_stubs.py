"""No process keeps the stand-ins on its `PATH` once they are gone."""

import os
import signal
from subprocess import PIPE, Popen

from nodestate.testing.stubs import Stubs


def waiting(path):
    """Start a process in a session of its own, as `node roll` does, and wait until it runs."""
    words, pipes = ["/bin/sh", "-c", "echo; read _"], {"stdin": PIPE, "stdout": PIPE}
    process = Popen(words, env={"PATH": path}, start_new_session=True, **pipes)
    process.stdout.readline()
    return process


def test_the_end_kills_only_processes_that_would_now_find_the_real_program(tmp_path):
    folder = tmp_path / "stubs"
    with Stubs(None, None).installed(["ssh"], folder):
        stray = waiting(os.pathsep.join(["/first", str(folder), os.defpath]))
        other = waiting(f"{folder}2")

    with stray, other:
        pass

    assert (stray.returncode, other.returncode) == (-signal.SIGKILL, 1)
