"""A program that runs one command beside a task, and kills what the command leaves behind.

The program reads a `Command` as one line of JSON. It answers with one line: the return code, or why
the command did not start. When its input closes, it kills the command; the kernel closes that pipe
however the agent ends. It imports nothing of nodestate, so as to start quickly.
"""

import ctypes
import fcntl
import json
import os
import signal
import subprocess
import sys
import termios
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, TypedDict

import psutil

KILL_ROUNDS_MAX: Final = 100
KILL_ROUND_S: Final = 0.02
REASON_CHARACTERS_MAX: Final = 1024

_PR_SET_CHILD_SUBREAPER: Final = 36


class Command(TypedDict):
    """The command to run. `streams` are the descriptors for its stdin, stdout and stderr."""

    words: list[str]
    environment: dict[str, str]
    directory: str
    work_dir: str
    user: int | None
    group: int | None
    groups: list[int] | None
    streams: list[int]
    cgroup: str | None


def main() -> None:
    line = sys.stdin.buffer.readline()
    if not line.endswith(b"\n"):
        return  # the agent has ended already
    # Only the agent may end a command, so ignore these signals. Use handlers that do nothing, since
    # the command would inherit `SIG_IGN`.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)
    if sys.platform == "linux":  # what the command orphans becomes our child
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1), 0, 0, 0)
    try:
        process = _start(json.loads(line))
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        _say(f"cannot run the command: {error}")
        return
    threading.Thread(target=_kill_when_told, daemon=True).start()
    pid, status = os.wait()
    while pid != process.pid:
        pid, status = os.wait()
    process.returncode = os.waitstatus_to_exitcode(status)
    with suppress(OSError):
        os.killpg(process.pid, signal.SIGKILL)
    _kill_descendants()
    _say(str(process.returncode))


def _start(command: Command) -> subprocess.Popen[bytes]:
    def prepare() -> None:
        if work_dir := command.get("work_dir"):  # runs as the user, unlike `cwd`
            os.chdir(work_dir)
        if os.isatty(0):
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)

    # During an upgrade, the agent that still runs starts the new version of this file. So a key
    # that was added to `Command` may be missing.
    if (cgroup := command.get("cgroup")) is not None:
        with suppress(OSError):
            Path("/proc/self/oom_score_adj").write_bytes(b"0")
        if cgroup:  # the memory that this program has by now is not charged to the task
            Path(cgroup, "cgroup.procs").write_bytes(b"0")
    stdin, stdout, stderr = command["streams"]
    process = subprocess.Popen(  # noqa: S603  running the caller's command is the purpose
        command["words"],
        env=command["environment"],
        cwd=command["directory"],
        user=command["user"],
        group=command["group"],
        extra_groups=command["groups"],
        stdin=stdin,
        stdout=stdout,
        stderr=stderr,
        start_new_session=True,
        preexec_fn=prepare,  # noqa: PLW1509  no thread yet
    )
    for descriptor in set(command["streams"]):
        os.close(descriptor)
    return process


def _kill_when_told() -> None:
    with suppress(OSError):
        os.read(sys.stdin.fileno(), 1)
    _kill_descendants()


def _kill_descendants() -> None:
    """Kill all descendants, in rounds, since a process may fork meanwhile."""
    for _ in range(KILL_ROUNDS_MAX):
        has_killed = False
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                if process.status() != psutil.STATUS_ZOMBIE:
                    process.kill()
                    has_killed = True
        if not has_killed:
            return
        time.sleep(KILL_ROUND_S)  # the killed need a moment to end


def _say(text: str) -> None:
    line = " ".join(text[:REASON_CHARACTERS_MAX].split())
    with suppress(OSError):  # the agent may be gone
        os.write(sys.stdout.fileno(), f"{line}\n".encode(errors="replace"))


if __name__ == "__main__":
    main()
