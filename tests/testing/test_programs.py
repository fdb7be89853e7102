"""Tests that all processes of a program's session end with the program, on a machine
without `pkill`.
"""

import os
import sys

import pytest

from nodestate.testing.programs import Program
from tests.waiting import DEADLINE_S

LEAVES_A_CHILD = """
import subprocess, sys
subprocess.Popen(["/bin/sleep", "300"], stdout=open(sys.argv[1], "w"), process_group=0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("has_search_died", [False, True])
def test_a_child_in_another_process_group_is_killed(
    tmp_path, monkeypatch, has_search_died
):
    monkeypatch.setenv("PATH", str(tmp_path))
    os.mkfifo(pipe := tmp_path / "pipe")
    program = Program([sys.executable, "-c", LEAVES_A_CHILD, str(pipe)], os.environ)

    with pipe.open("rb") as held_by_child:
        assert program.has_ended(DEADLINE_S)
        if has_search_died:
            program._killer.communicate()
        else:
            program.finish()

        assert held_by_child.read() == b""
