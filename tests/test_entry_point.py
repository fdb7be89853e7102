"""Tests the entry point of the command, in a process of its own."""

import signal
import subprocess
import sys

import pytest

from tests.waiting import DEADLINE_S

# Each import ends with such a callback of a weak reference, and Python ignores what it raises.
CTRL_C_IN_A_CALLBACK = """
import signal, threading, weakref
import nodestate.cli.main
from nodestate.__main__ import main

def command():
    weakref.finalize(set(), signal.raise_signal, signal.SIGINT)
    threading.Event().wait(20)
    return 0

nodestate.cli.main.main = command
raise SystemExit(main())
"""


@pytest.mark.slow
def test_ctrl_c_is_not_lost_in_a_callback_whose_errors_python_ignores():
    ran = subprocess.run(
        [sys.executable, "-c", CTRL_C_IN_A_CALLBACK],
        capture_output=True,
        check=False,
        timeout=DEADLINE_S,
        # A test run in the background ignores SIGINT, and its children would too.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )

    assert (ran.returncode, ran.stderr) == (130, b"")
