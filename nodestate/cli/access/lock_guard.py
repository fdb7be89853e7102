"""A program that becomes the command of `var lock`, and leaves a guard beside it.

The guard kills the command's processes at a deadline, or at the end of a pipe whose lines bring
a later deadline and the command's sessions. So the command ends in time even if `var lock` is
killed or frozen. The arguments are the pipe's descriptor, the first deadline and the command.
It imports only the standard library.
"""

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

CHECK_S_MAX: Final = 0.5
"""How often the clock is read: timeouts stand still while a machine sleeps."""
READ_BYTES: Final = 1 << 16
KILL_ROUNDS_MAX: Final = 100
KILL_ROUND_S: Final = 0.02
PS_S_MAX: Final = 5.0
HAS_PROC: Final = Path("/proc/self/stat").exists()
EXIT_NOT_RUN: Final = 126
EXIT_NOT_FOUND: Final = 127
"""As a shell's."""


def _now_s() -> float:
    """Read the clock that `SystemClock.monotonic_s` reads."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def _living() -> Iterator[tuple[int, int]]:
    """Yield the id of each process that is no zombie, and its parent's."""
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
    """The processes of the command's session, and of each session that one of them began.

    One process group is not enough: `timeout` and a shell's job control make their own. A
    daemon is not found, since its parent has ended before anybody looks.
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
        # The id of a session that has ended may be given to a stranger.
        new, found = self.session_ids.intersection(sessions.values()), set[int]()
        while new:
            found |= new
            children = [pid for pid in parents if sessions.get(parents[pid]) in new]
            new = {sessions[pid] for pid in children} - found
        self.session_ids = found
        return {groups[pid] for pid in sessions if sessions[pid] in found}

    def kill(self) -> bool:
        """Kill in rounds, since a process may fork meanwhile; say whether all have ended."""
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
        with suppress(OSError):  # it has ended, or is another user's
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


def main() -> int:
    pipe, deadline_s, words = int(sys.argv[1]), float(sys.argv[2]), sys.argv[3:]
    # Python's own settings; the command would inherit "ignore".
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    # The guard keeps this mask, so a signal to all of a service's processes passes it by.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    processes = CommandProcesses(os.getpid())
    if (pid := os.fork()) == 0:
        os.setsid()  # the guard is none of the command's processes
        # A grandchild: a command that waits for all its children must not wait for it.
        if os.fork() == 0:
            _guard(pipe, deadline_s, processes)
        os._exit(0)
    if os.waitpid(pid, 0)[1] or _now_s() >= deadline_s:
        return EXIT_NOT_RUN
    os.close(pipe)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    try:
        os.execvp(words[0], words)  # noqa: S606  running the caller's command is the purpose
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", error)
        sys.stderr.write(f'Error running "{words[0]}": {reason}\n')
        return EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_RUN


if __name__ == "__main__":
    sys.exit(main())
