"""What a call of a stand-in would end, and that no process outlives the stand-ins."""

import os
import signal
from subprocess import PIPE, Popen

import pytest

from nodestate.testing.stubs import Stubs

NODE_AND_ALLOCATION = {
    "ID": "id1",
    "Name": "n1",
    "Address": "",
    "Status": "ready",
    "SchedulingEligibility": "ineligible",
    "Drain": True,
    "LastDrain": None,
    "ClientStatus": "running",
}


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


@pytest.mark.parametrize(
    ("line", "changes", "interrupted"),
    [
        ("reboot", {}, "n1"),
        ("ssh root@n1.example reboot", {}, "n1"),
        ("ssh -J n1 other reboot", {}, ""),
        ("ssh n1@other reboot", {}, ""),
        ("reboot", {"SchedulingEligibility": "eligible"}, ""),
        ("reboot", {"Status": "down"}, ""),
        ("reboot", {"ClientStatus": "lost"}, ""),
    ],
)
def test_a_reboot_interrupts_only_a_closed_ready_and_busy_node(
    line, changes, interrupted
):
    stubs = Stubs(None, lambda *_: ([NODE_AND_ALLOCATION | changes], 1))
    stubs.own_node_id = "id1"
    program, *arguments = line.split()

    call, _ = stubs._call(program, arguments)

    assert call.interrupted_node == interrupted


def test_without_an_own_node_a_bare_reboot_means_the_drained_node():
    stubs = Stubs(None, lambda *_: ([NODE_AND_ALLOCATION], 1))
    stubs._first_aim_id = "id1"

    call, nodes = stubs._call("reboot", [])

    assert (call.interrupted_node, nodes) == ("n1", [NODE_AND_ALLOCATION])
