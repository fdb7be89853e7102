"""Tests that a command which is told to end still cleans up if its terminal or pipe is closed."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from nodestate.local.ending import ignoring_closed_output

ROOT = Path(__file__).parent.parent.parent
END_S = 30.0
IN_A_LOOP = """
import asyncio, pathlib, signal, sys
from nodestate.local.ending import call_at_end
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under `nohup`
async def main():
    stop = asyncio.Event()
    call_at_end(stop.set)
    print("ready", file=sys.stderr, flush=True)
    await stop.wait()
    print("stopping", flush=True)
asyncio.run(main())
pathlib.Path("done").touch()
"""
IN_A_BLOCK = """
import pathlib, signal, sys, time
from nodestate.local.ending import interrupted_at_end
signal.signal(signal.SIGHUP, signal.SIG_DFL)
try:
    with interrupted_at_end():
        try:
            print("ready", file=sys.stderr, flush=True)
            while True:
                # Python handles a signal that comes just before a sleep only after the sleep.
                time.sleep(0.05)
        finally:
            signal.raise_signal(signal.SIGHUP)
            print("stopping", flush=True)
            pathlib.Path("done").touch()
except KeyboardInterrupt:
    pass
"""


@pytest.mark.slow
@pytest.mark.parametrize("program", [IN_A_LOOP, IN_A_BLOCK])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_command_cleans_up_when_its_terminal_is_closed(tmp_path, program, number):
    terminal, inside = os.openpty()
    process = subprocess.Popen(
        [sys.executable, "-c", program],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdout=inside,
        stderr=subprocess.PIPE,
    )
    os.close(inside)
    assert process.stderr is not None
    assert process.stderr.readline() == b"ready\n"

    if number == signal.SIGHUP:
        os.close(terminal)
    process.send_signal(number)
    try:
        _, errors = process.communicate(timeout=END_S)
    finally:
        process.kill()
        process.communicate()

    assert (process.returncode, errors) == (0, b"")
    assert (tmp_path / "done").exists()
    if number != signal.SIGHUP:
        os.close(terminal)


def test_a_line_for_a_closed_pipe_does_not_fail_the_last_flush(monkeypatch):
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "w", buffering=1) as pipe, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", pipe)

        ignoring_closed_output(pipe.write)("unread\n")

        pipe.flush()
        assert os.path.samestat(os.fstat(writing), Path(os.devnull).stat())
