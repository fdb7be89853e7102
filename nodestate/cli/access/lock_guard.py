"""A program that becomes the command of `var lock`, and leaves a guard in its process group.

The guard kills the group at a deadline, or at the end of a pipe that brings later deadlines.
So the command ends in time even if `var lock` is killed or frozen. The arguments are the
pipe's descriptor, the first deadline and the command. It imports nothing of nodestate.
"""

import os
import select
import signal
import sys
import time
from typing import Final

CHECK_S_MAX: Final = 0.5
"""How often the clock is read: timeouts stand still while a machine sleeps."""
READ_BYTES: Final = 1 << 16
EXIT_NOT_RUN: Final = 126
EXIT_NOT_FOUND: Final = 127
"""As a shell's."""


def _now_s() -> float:
    """Read the clock that `SystemClock.monotonic_s` reads."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def _guard(pipe: int, deadline_s: float) -> None:
    try:
        os.closerange(0, 3)  # whoever reads the command's output must not wait for us
        unread = b""
        while (left_s := deadline_s - _now_s()) > 0:
            if select.select([pipe], [], [], min(left_s, CHECK_S_MAX))[0]:
                if not (content := os.read(pipe, READ_BYTES)):
                    return
                *lines, unread = (unread + content).split(b"\n")
                deadline_s = max([deadline_s, *map(float, lines)])
    finally:
        os.killpg(0, signal.SIGKILL)


def main() -> int:
    pipe, deadline_s, words = int(sys.argv[1]), float(sys.argv[2]), sys.argv[3:]
    # Python's own settings; the command would inherit "ignore".
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    # The guard keeps this mask, so the signals for the command pass it by.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if (pid := os.fork()) == 0:
        # A grandchild: a command that waits for all its children must not wait for it.
        if os.fork() == 0:
            _guard(pipe, deadline_s)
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
