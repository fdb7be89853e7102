"""A program that runs one task, writes its log files and kills what it leaves behind.

It reads a `Launch` as one line of JSON. It answers with two lines: an empty one once the
task runs (or else why it does not), then the return code. Each further byte of its input
is a signal for the task, and the end of its input tells it to stop the task. There is one
for each task, so it imports nothing of nodestate.
"""

import ctypes
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, TypedDict

import psutil

READ_BYTES_MAX: Final = 1 << 16
LOG_END_S_MAX: Final = 2.0
"""Longest wait for output after the task exits; another process may hold the pipe."""
LOG_UMASK: Final = 0o022
"""Log files are readable by the allocation's other tasks, such as a log shipper."""
KILL_ROUNDS_MAX: Final = 100
KILL_ROUND_S: Final = 0.05

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36


class Launch(TypedDict):
    """How to run a task. `logs` is the start of its log files' paths, empty for none."""

    command: list[str]
    environment: dict[str, str]
    directory: str
    user: int | None
    group: int | None
    groups: list[int] | None
    logs: str
    log_files_max: int
    log_bytes_max: int
    kill_signal: int
    kill_timeout_s: float


class RotatedLog:
    """The files `STEM.0`, `STEM.1`, ...; the highest is the newest, as in Nomad."""

    def __init__(self, stem: Path, files_max: int, bytes_max: int) -> None:
        self._stem = stem
        self._files_max = files_max
        self._bytes_max = bytes_max
        self._number = max(self._numbers(), default=0)
        self._path(self._number).touch()

    def write(self, content: bytes) -> None:
        while content:
            with self._path(self._number).open("ab") as file:
                room = max(self._bytes_max - file.tell(), 0)
                file.write(content[:room])
            content = content[room:]
            if content:
                self._number += 1
                for number in self._numbers():
                    if number <= self._number - self._files_max:
                        self._path(number).unlink(missing_ok=True)

    def _path(self, number: int) -> Path:
        return Path(f"{self._stem}.{number}")

    def _numbers(self) -> list[int]:
        return [
            int(path.suffix[1:])
            for path in self._stem.parent.iterdir()
            if path.stem == self._stem.name and path.suffix[1:].isdecimal()
        ]


def kill_all(find: Callable[[], list[psutil.Process]]) -> None:
    """Kill repeatedly until none is left, since a process may fork meanwhile."""
    for _ in range(KILL_ROUNDS_MAX):
        if not (found := find()):
            return
        for process in found:
            with suppress(psutil.Error):
                process.kill()
        psutil.wait_procs(found, timeout=KILL_ROUND_S)


def main() -> None:
    line = sys.stdin.buffer.readline()
    if not line.endswith(b"\n"):
        return  # the agent has ended already
    launch: Launch = json.loads(line)
    # Only the agent stops a task. Handlers, since a task would inherit "ignore".
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)
    # What the task orphans becomes our child, also if it has left the session.
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)
    try:
        task, copiers = _start(launch)
    except (OSError, ValueError) as error:
        _say(str(error))
        return
    _say("")
    has_ended = threading.Event()
    _in_thread(_follow_orders, psutil.Process(task.pid), launch, has_ended)
    pid, status = os.wait()
    while pid != task.pid:
        pid, status = os.wait()
    task.returncode = os.waitstatus_to_exitcode(status)
    has_ended.set()
    with suppress(OSError):
        os.killpg(task.pid, signal.SIGKILL)
    kill_all(lambda: psutil.Process().children(recursive=True))
    for copier in copiers:
        copier.join(LOG_END_S_MAX)
    _say(str(task.returncode))


def _start(launch: Launch) -> tuple[subprocess.Popen[bytes], list[threading.Thread]]:
    limits = (launch["log_files_max"], launch["log_bytes_max"])
    names = ("stdout", "stderr") if launch["logs"] else ()
    agents_umask = os.umask(LOG_UMASK)
    logs = [RotatedLog(Path(f"{launch['logs']}.{name}"), *limits) for name in names]
    pipes = [_pipe_of(launch["user"]) for _ in logs]
    stdout, stderr = [writing for _, writing in pipes] or [subprocess.DEVNULL] * 2
    task = subprocess.Popen(  # noqa: S603  running the job's command is the purpose
        launch["command"],
        env=launch["environment"],
        cwd=launch["directory"],
        user=launch["user"],
        group=launch["group"],
        extra_groups=launch["groups"],
        stdin=subprocess.DEVNULL,
        stdout=stdout,
        stderr=stderr,
        umask=agents_umask,
        process_group=0,
        preexec_fn=lambda: _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),  # noqa: PLW1509  no thread yet
    )
    copiers = []
    for (reading, writing), log in zip(pipes, logs, strict=True):
        os.close(writing)
        copiers.append(_in_thread(_copy, reading, log))
    return task, copiers


def _pipe_of(user: int | None) -> tuple[int, int]:
    """Return a pipe that belongs to the user: on Linux only its owner opens /dev/stdout."""
    reading, writing = os.pipe()
    if user is not None:
        with suppress(OSError):  # macOS has no owners of pipes, and needs none
            os.fchown(writing, user, -1)
    return reading, writing


def _follow_orders(
    task: psutil.Process, launch: Launch, has_ended: threading.Event
) -> None:
    with suppress(OSError):
        while order := os.read(sys.stdin.fileno(), 1):
            with suppress(psutil.Error):
                task.send_signal(order[0])
    with suppress(psutil.Error):
        task.send_signal(launch["kill_signal"])
        if not has_ended.wait(launch["kill_timeout_s"]):
            task.kill()


def _copy(pipe: int, log: RotatedLog) -> None:
    while content := os.read(pipe, READ_BYTES_MAX):
        with suppress(OSError):  # a full disk costs output, and must not block the task
            log.write(content)


def _in_thread(function: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def _say(text: str) -> None:
    with suppress(OSError):  # the agent may be gone
        os.write(sys.stdout.fileno(), f"{text[:1024]}\n".encode(errors="replace"))


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, ctypes.c_ulong(value), 0, 0, 0)


if __name__ == "__main__":
    main()
