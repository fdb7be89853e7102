"""Tests the entry point of the command, in a process of its own."""

import signal
import subprocess
import sys

import pytest

from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

# Each import ends with such a callback of a weak reference, and Python ignores what it raises.
PROGRAM = """
import signal, threading, weakref
import nodestate.cli.main
from nodestate.__main__ import main
from nodestate.local.ending import cleaning_up_at_end

def command():
    with cleaning_up_at_end():
        weakref.finalize(set(), lambda: {callback})
        threading.Event().wait({wait_s})
        print('not interrupted', flush=True)
    return 0

nodestate.cli.main.main = command
raise SystemExit(main())
"""


def run_with(callback, wait_s=0, on_sigint=signal.SIG_DFL):
    return subprocess.run(
        [sys.executable, "-c", PROGRAM.format(callback=callback, wait_s=wait_s)],
        capture_output=True,
        check=False,
        timeout=DEADLINE_S,
        preexec_fn=lambda: signal.signal(signal.SIGINT, on_sigint),
    )


def test_ctrl_c_is_not_lost_in_a_callback_whose_errors_python_ignores():
    ran = run_with("signal.raise_signal(signal.SIGINT)", wait_s=20)

    assert (ran.returncode, ran.stderr) == (130, b"")


def test_sigterm_is_not_lost_there_by_a_command_in_the_background():
    ran = run_with(
        "signal.raise_signal(signal.SIGTERM)", wait_s=20, on_sigint=signal.SIG_IGN
    )

    assert (ran.returncode, ran.stdout) == (-signal.SIGTERM, b"")


def test_another_error_in_such_a_callback_is_printed_and_ends_nothing():
    ran = run_with("1 / 0")

    assert ran.returncode == 0
    assert b"ZeroDivisionError" in ran.stderr
