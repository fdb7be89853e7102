"""Finds and kills the processes of `raw_exec` tasks, and has the base class of their runs.

Each task's supervisor leads its own Unix session. Files get lost and pids are reused, so neither
alone decides what is killed. A process belongs to a task if it descends from the task's supervisor,
or from a process whose environment names the task's directory. So a process can survive a killed
supervisor if it has cleared its environment, and has left the session or the task's directory.
"""

import asyncio
import os
import re
import signal
import sys
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from nodestate.agents.host import supervisor
from nodestate.agents.host.directory import DataDirectory
from nodestate.agents.host.drivers import commands
from nodestate.agents.host.launch import folder_variables
from nodestate.system.portable import exists

SUPERVISOR: Final = (sys.executable, "-P", "-S", supervisor.__file__)
KEPT_SESSION: Final = b"kept"
"""The content of a kept supervisor's file in the directory `sessions`."""
KILL_ROUNDS_MAX: Final = 100
KILL_ROUND_S: Final = 0.05

_MARK: Final = "NOMAD_SECRETS_DIR"
"""The environment variable by which a task's processes are recognised. Tasks of all releases have
it, and jobs have no reason to set it."""
_TASK: Final = r"([0-9a-f-]{36})/([^./][^/]*)"
_SECRETS: Final = re.compile(rf"(.*)/alloc/{_TASK}/secrets")
_RECORD: Final = re.compile(rf"(.*)/kept/{_TASK}/record(?: \(deleted\))?")

Confine = Callable[[int], Awaitable[None]]
"""Takes the pid of a supervisor that waits for its launch. If tasks get cgroups, it creates one and
adds it to the launch."""
TaskKey = tuple[str, str]
"""The id of an allocation, and the name of a task."""


class Supervised(ABC):
    """The base class of `raw_exec` runs, each of which has a supervisor process.

    `session` is the supervisor's pid, or 0 if that pid is not known for certain.
    """

    session = 0
    cgroup: str | None = None

    def executing(
        self, words: Sequence[str], launch: supervisor.Launch, /, *, has_tty: bool
    ) -> AbstractAsyncContextManager[commands.ProcessCommand]:
        return commands.executing(words, launch, has_tty=has_tty, cgroup=self.cgroup)

    async def network_variables(self) -> dict[str, str]:
        return {}

    async def outwait_silence(self) -> bool:
        return False

    @abstractmethod
    def send_signal(self, number: int) -> None: ...

    def ask_to_stop(self, number: int | None) -> None:
        self.send_signal(number or signal.SIGINT)

    def withdraw_stop(self) -> bool:
        return False

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)
        self.thaw()
        # A supervisor of 0.5.0 reads no order while it waits to write a log. And a task that
        # hangs in a write does not end, so no supervisor would go on to kill its children.
        if self.session:
            with suppress(psutil.Error):
                parent = psutil.Process(self.session)
                asyncio.get_running_loop().run_in_executor(None, _kill_below, parent)

    def thaw(self) -> None:
        """Send SIGCONT to the supervisor, so that it reads its orders even after a SIGSTOP."""
        if self.session:
            with suppress(OSError):
                os.kill(self.session, signal.SIGCONT)


class Member(NamedTuple):
    """A process that belongs to a task.

    `root` is the pid of the topmost process of the same task that it descends from, or its own pid.
    """

    process: psutil.Process
    root: int
    files: tuple[Path, ...]
    """For a kept supervisor on Linux: its three files, even if their names are gone."""


def marked_environment(launch: supervisor.Launch) -> dict[str, str]:
    """Return a supervisor's environment: the agent's own, and the variable that names the task."""
    return os.environ | {_MARK: folder_variables(Path(launch["directory"]))[_MARK]}


def find_tasks(directory: DataDirectory) -> dict[TaskKey, list[Member]]:
    """Return the processes of each task of this data directory, supervisors included. Blocks."""
    children = defaultdict[int, list[psutil.Process]](list)
    pids = set(psutil.pids()) - {0, os.getpid()}  # a task may have started the agent
    for pid in pids:
        with suppress(psutil.Error), (process := psutil.Process(pid)).oneshot():
            if _is_alive(process):
                process.create_time()  # cached, so it can be asked for after the end
                children[process.ppid()].append(process)
    alive = {one.pid for each in children.values() for one in each}
    found: dict[TaskKey, list[Member]] = {}
    moved_away: set[str] = set()
    todo: list[tuple[int, TaskKey | None, int]]
    todo = [(pid, None, 0) for pid in children.keys() - alive]
    while todo:
        parent, parents_key, parents_root = todo.pop()
        for process in children.pop(parent, ()):
            files, record = _files_of_supervisor(process)
            key, root = parents_key, parents_root
            if record and _is_ours(record[1], process, directory):
                key, root = (record[2], record[3]), process.pid
            elif key is None:
                key, root = _marked_task(process, directory), process.pid
                if key and record and not exists(directory.allocations / key[0]):
                    # The task belongs to a data directory that was moved away from our path.
                    moved_away.add(key[0])
            if key is not None:
                own_files = files if root == process.pid else ()
                found.setdefault(key, []).append(Member(process, root, own_files))
            todo.append((process.pid, key, root))
    return {key: each for key, each in found.items() if key[0] not in moved_away}


def _files_of_supervisor(
    process: psutil.Process,
) -> tuple[tuple[Path, ...], re.Match[str] | None]:
    """Return a kept supervisor's three open files, and the match of its record's path.

    For any other process, return `((), None)`.
    """
    with suppress(OSError, psutil.Error):
        match process.cmdline() if os.getsid(process.pid) == process.pid else []:
            case [_, "-P", "-S", program, orders, record, bell, *_] if (
                program.endswith("/agents/host/supervisor.py")
                and process.uids().real == os.getuid()
            ):
                opened = Path(f"/proc/{process.pid}/fd")
                files = (opened / orders, opened / record, opened / bell)
                return files, _RECORD.fullmatch(str(files[1].readlink()))
    return (), None


def _marked_task(process: psutil.Process, directory: DataDirectory) -> TaskKey | None:
    with suppress(OSError, psutil.Error):
        named = _SECRETS.fullmatch(process.environ().get(_MARK, ""))
        if not (named and _is_ours(named[1], process, directory)):
            return None
        # Leave out an operator's shell that has a task's variables, and the children of an agent
        # that has them.
        if not _has_terminal(process) and named[0] != os.environ.get(_MARK):
            return named[2], named[3]
    return None


def _has_terminal(process: psutil.Process) -> bool:
    if not psutil.LINUX:
        return process.terminal() is not None
    # psutil knows only the terminals that were there at its first call.
    status = Path(f"/proc/{process.pid}/stat").read_bytes()
    return status.rpartition(b")")[2].split()[4:5] != [b"0"]


def _is_ours(path: str, process: psutil.Process, directory: DataDirectory) -> bool:
    """Say whether `path`, as the process sees it, is this agent's data directory.

    A container may have another directory at the same path.
    """
    root = f"/proc/{process.pid}/root" if psutil.LINUX else ""
    with suppress(OSError):
        return path == str(directory.path) and directory.path.samefile(root + path)
    return False


def kill_task(directory: DataDirectory, key: TaskKey, before_pid: int = 0) -> None:
    """Kill a task's processes; with a supervisor's pid, only those of earlier runs."""

    def find() -> list[psutil.Process]:
        members = find_tasks(directory).get(key, ())
        began_s = {one.process.pid: one.process.create_time() for one in members}
        return [
            one.process
            for one in members
            if not before_pid or began_s[one.root] < began_s.get(before_pid, 0)
        ]

    _kill(find)


def kill_session(
    session_id: int, working_in: Path | None, pipes: Collection[str] = ()
) -> None:
    """Kill what is left in a dead supervisor's session, whatever its environment.

    The id may be another session's by now. So the session is killed only if one of its processes
    has its working directory in `working_in`, or writes to one of the task's `pipes`, which are
    given by their inodes. Pass `None` to skip that test for a supervisor that has only just ended.
    """

    def members() -> list[psutil.Process]:
        found = []
        for pid in psutil.pids():
            with suppress(OSError, psutil.Error):
                if os.getsid(pid) == session_id and is_running(pid):
                    found.append(psutil.Process(pid))
        return found

    def is_of_the_task(process: psutil.Process, working_in: Path) -> bool:
        outputs = (Path(f"/proc/{process.pid}/fd/{number}") for number in (1, 2))
        with suppress(OSError, psutil.Error):
            return Path(process.cwd()).is_relative_to(working_in) or any(
                one.is_fifo() and str(one.stat().st_ino) in pipes for one in outputs
            )
        return False

    if session_id in (0, os.getsid(0)) or (working_in and is_running(session_id)):
        return
    if working_in is None or any(is_of_the_task(one, working_in) for one in members()):
        _kill(members)


def _kill_below(parent: psutil.Process) -> None:
    with suppress(psutil.Error):
        for process in parent.children(recursive=True):
            with suppress(psutil.Error):
                process.kill()


def _kill(find: Callable[[], list[psutil.Process]]) -> None:
    """Kill the processes that `find` returns, in rounds, since a process may fork meanwhile."""
    found: set[psutil.Process] = set()
    for _ in range(KILL_ROUNDS_MAX):
        # A process that is ending shows no environment, and still has its ports.
        found = {one for one in found if one.is_running() and is_running(one.pid)}
        found.update(find())
        if not found:
            return
        for process in found:
            with suppress(psutil.Error):
                process.kill()
        time.sleep(KILL_ROUND_S)  # the killed need a moment to end


def is_running(pid: int) -> bool:
    try:
        return _is_alive(psutil.Process(pid))
    except psutil.Error:
        return False


def _is_alive(process: psutil.Process) -> bool:
    # Linux shows a zombie as soon as the first thread has ended.
    return bool(process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1)


def make_folders(*paths: Path) -> None:
    """Create private folders, in place of anything else that has their names."""
    for path in paths:
        if not path.is_dir():
            with suppress(OSError):  # another thread may just have made the folder
                path.unlink()
            path.mkdir(0o700, exist_ok=True)
