"""A launcher that makes sure that the command of `var lock` does not outlive the lock.

`var lock` runs this file with three arguments: a pipe's descriptor, a deadline, and the user's
command. The launcher forks a guard process, and then replaces itself with the command.

The guard kills the command's processes at the deadline, or when the pipe is closed. Each line that
`var lock` writes into the pipe has a later deadline and the ids of the command's sessions. So the
command ends in time even if `var lock` is killed or frozen.

This file imports only the standard library.
"""

import errno
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

CHECK_S_MAX: Final = 0.5
"""The longest wait between two readings of the clock. One long timeout would not do, since timeouts
stand still while the machine is suspended."""
READ_BYTES: Final = 1 << 16
KILL_ROUNDS_MAX: Final = 100
KILL_ROUND_S: Final = 0.02
PS_S_MAX: Final = 5.0
HAS_PROC: Final = Path("/proc/self/stat").exists()
EXIT_NOT_RUN: Final = 126
EXIT_NOT_FOUND: Final = 127
"""The exit codes that a shell uses for a command that cannot be run, or is not found."""


def _now_s() -> float:
    """Read the clock that `SystemClock.monotonic_s` reads."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def _living() -> Iterator[tuple[int, int]]:
    """Yield the process id and the parent's id of each process that is not a zombie."""
    if not HAS_PROC:
        listed = subprocess.check_output(
            ["/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "stat="],
            timeout=PS_S_MAX,
        )
        for pid, parent, state in map(bytes.split, listed.splitlines()):
            if not state.startswith(b"Z"):
                yield int(pid), int(parent)
        return
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, IndexError):  # the process has ended
            fields = (folder / "stat").read_bytes().rpartition(b")")[2].split()
            state, parent, thread_count = fields[0], fields[1], fields[17]
            if state != b"Z" or int(thread_count) > 1:
                yield int(folder.name), int(parent)


class CommandProcesses:
    """Finds and kills all processes of the command that runs under the lock.

    These are the processes of the command's Unix session, and of each session that one of them
    began. One process group is not enough: `timeout` and a shell's job control make their own
    groups. A daemon is not found, since the daemon's parent has ended before the processes are
    listed.
    """

    def __init__(self, session_id: int) -> None:
        self.session_ids = {session_id}

    def find_groups(self) -> set[int]:
        """Return the groups that have a living process, and update `session_ids`."""
        parents, sessions, groups = {}, {}, {}
        for pid, parent in _living():
            with suppress(OSError):
                sessions[pid], groups[pid] = os.getsid(pid), os.getpgid(pid)
                parents[pid] = parent
        # Forget sessions that have ended: an unrelated process may be given the same id.
        new, found = self.session_ids.intersection(sessions.values()), set[int]()
        while new:
            found |= new
            children = [pid for pid in parents if sessions.get(parents[pid]) in new]
            new = {sessions[pid] for pid in children} - found
        self.session_ids = found
        return {groups[pid] for pid in sessions if sessions[pid] in found}

    def kill(self) -> bool:
        """Kill all the command's processes, and return whether they have all ended.

        The kill is repeated in rounds, since a process may fork meanwhile.
        """
        with suppress(OSError, subprocess.SubprocessError):
            for _ in range(KILL_ROUNDS_MAX):
                if not (groups := self.find_groups()):
                    return True
                signal_groups(groups, signal.SIGKILL)
                time.sleep(KILL_ROUND_S)
        # Without a list of processes, only each session's first group is known.
        signal_groups(self.session_ids, signal.SIGKILL)
        return False


def signal_groups(groups: set[int], number: int) -> None:
    for group in groups:
        with suppress(OSError):  # the group has ended, or is another user's
            os.killpg(group, number)


def _guard(pipe: int, deadline_s: float, processes: CommandProcesses) -> None:
    try:
        os.closerange(0, 3)  # whoever reads the command's output must not wait for us
        unread = b""
        while (left_s := deadline_s - _now_s()) > 0:
            if select.select([pipe], [], [], min(left_s, CHECK_S_MAX))[0]:
                if not (content := os.read(pipe, READ_BYTES)):
                    return
                *lines, unread = (unread + content).split(b"\n")
                for later_s, *session_ids in map(bytes.split, lines):
                    deadline_s = max(deadline_s, float(later_s))
                    processes.session_ids = set(map(int, session_ids))
    finally:
        processes.kill()


def _become(words: list[str]) -> NoReturn:
    """Run the command as C's `execvp` does: unlike Python's, it gives `sh` a script without `#!`."""
    program = shutil.which(words[0]) or words[0]
    try:
        os.execvp(program, words)  # noqa: S606  running the caller's command is the purpose
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    os.execv("/bin/sh", ["/bin/sh", program, *words[1:]])  # noqa: S606  see above


def main() -> int:
    pipe, deadline_s, words = int(sys.argv[1]), float(sys.argv[2]), sys.argv[3:]
    # Python ignores these signals, and the command would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    # Block all signals. The guard keeps them blocked, so that it survives a signal that is sent to
    # all processes of a service.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    processes = CommandProcesses(os.getpid())
    if (pid := os.fork()) == 0:
        os.setsid()  # the guard must not count as one of the command's processes
        # The guard is a grandchild, so a command that waits for all its children does not wait for
        # the guard.
        if os.fork() == 0:
            _guard(pipe, deadline_s, processes)
        os._exit(0)
    if os.waitpid(pid, 0)[1] or _now_s() >= deadline_s:
        return EXIT_NOT_RUN
    os.close(pipe)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    try:
        _become(words)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", error)
        sys.stderr.write(f'Error running "{words[0]}": {reason}\n')
        return EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_RUN


if __name__ == "__main__":
    sys.exit(main())
