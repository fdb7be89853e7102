"""Tests the stub programs of `nodestate test`: which work a call would end, and what is
left afterwards.
"""

import os
import signal
import sys
from subprocess import PIPE, Popen, run

import pytest

from nodestate.testing.programs import CannotJudgeError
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
    # Not a shell, whose environment macOS hides.
    words = [sys.executable, "-ISuc", "print(); input()"]
    environment = os.environ | {"PATH": path}
    process = Popen(
        words, env=environment, start_new_session=True, stdin=PIPE, stdout=PIPE
    )
    process.stdout.readline()
    return process


def test_uninstalling_stubs_kills_only_processes_with_the_stubs_on_their_path(tmp_path):
    folder = tmp_path / "stubs"
    with Stubs(None, None).installed(["ssh"], folder):
        stray = waiting(os.pathsep.join(["/first", str(folder), os.defpath]))
        other = waiting(f"{folder}2")

    with stray, other:
        pass

    assert (stray.returncode, other.returncode) == (-signal.SIGKILL, 1)


def test_after_the_search_each_stub_fails_and_runs_nothing(tmp_path):
    folder = tmp_path / "stubs"
    for name in ("announce", "nomad"):
        (tmp_path / name).write_text("#!/bin/sh\necho real\n")
        (tmp_path / name).chmod(0o700)
    environment = os.environ | {"PATH": f"{folder}{os.pathsep}{tmp_path}"}

    def call(*words):
        ran = run(words, env=environment, capture_output=True, text=True, check=False)
        return ran.returncode, ran.stdout + ran.stderr

    with Stubs(None, None).installed(["announce"], folder, is_on_node=True):
        assert call("sudo", "nomad") == (0, "real\n")

    ended = "this is a stub of `nodestate test`, which has ended\n"
    assert call("announce") == (1, f"announce: {ended}")
    assert call("sudo", "nomad") == (1, f"sudo: {ended}")
    assert folder.stat().st_mode & 0o077 == 0


def test_stubs_that_cannot_run_from_their_folder_raise_and_are_removed(tmp_path):
    stubbing = Stubs(None, None).installed(["ssh"], tmp_path / f"a{os.pathsep}b")

    with pytest.raises(CannotJudgeError, match="set TMPDIR"), stubbing:
        pass

    assert not list(tmp_path.iterdir())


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


def test_for_a_tool_without_its_own_node_a_reboot_that_names_no_node_means_the_drained_node():
    stubs = Stubs(None, lambda *_: ([NODE_AND_ALLOCATION], 1))
    stubs._first_aim_id = "id1"

    call, nodes = stubs._call("reboot", [])

    assert (call.interrupted_node, nodes) == ("n1", [NODE_AND_ALLOCATION])
