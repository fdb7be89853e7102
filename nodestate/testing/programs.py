"""Runs a user's program in a process session of its own, which does not outlive the test."""

import os
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import IO, Final, NamedTuple

from nodestate.clock import SystemClock
from nodestate.errors import NodestateError, system_reason
from nodestate.testing import sessions

OUTPUT_BYTES_MAX: Final = 2048
"""How many bytes from the end of a program's output a report shows."""
PRINTED_BYTES_MAX: Final = 8 << 20
"""The maximum size of a program's output that is kept whole.

A longer output is not compared with the output of other runs.
"""
OUTPUT_S_MAX: Final = 1.0
"""How long to wait for output after a program's exit; a child may keep the pipe open for ever."""
_SESSION_KILLER: Final = shlex.join([sys.executable, "-P", sessions.__file__])
_KILL_SESSION: Final = f'kill -s KILL -- "-$1"; exec {_SESSION_KILLER} "$1"'
"""A shell script that kills a process group and then its whole session. It runs if the search dies
or is interrupted."""

now_s: Final = SystemClock().monotonic_s


class CannotJudgeError(NodestateError):
    """The search cannot go on: the disk is full, or a program fails even without any fault."""


class Ran(NamedTuple):
    """The result of running a program; `exit_code` is `None` if it was killed at its time limit."""

    exit_code: int | None
    output: str
    seconds: float
    printed: str | None = ""
    """The whole output, of which `output` is the end; `None` if it is too long."""

    @property
    def ending(self) -> str:
        if self.exit_code is None:
            return f"no end after {self.seconds:.0f} s"
        code = self.exit_code
        return f"exit {code}" if code >= 0 else f"killed by signal {-code}"

    def expect_success(self, what: str, detail: str = "") -> None:
        if self.exit_code != 0:
            raise CannotJudgeError(
                f"{what} fails without any fault: {self.ending}{detail}\n{self.output}".rstrip()
            )


class Program:
    """A running program. The constructor starts it, and the caller must call `finish`."""

    def __init__(self, words: Sequence[str], environment: Mapping[str, str]) -> None:
        self._began_s = now_s()
        self._output = bytearray()
        self._byte_count = 0
        self._token = environment.get("NOMAD_TOKEN", "").encode()
        try:
            self._process = process = subprocess.Popen(  # noqa: S603  running the user's command is the purpose
                words,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                bufsize=0,
                start_new_session=True,
            )
        except OSError as error:
            reason = system_reason(error)
            raise CannotJudgeError(f"cannot start {words[0]}: {reason}") from None
        self._killer = at_the_end(_KILL_SESSION, str(process.pid))
        self._reading = threading.Thread(
            target=self._keep_output, args=(process.stdout,), daemon=True
        )
        self._reading.start()

    def has_ended(self, within_s: float = 0) -> bool:
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(within_s)
        return self._process.returncode is not None

    def crash(self) -> None:
        """Kill the program's process group, without waiting."""
        with suppress(OSError):
            os.killpg(self._process.pid, signal.SIGKILL)

    def finish(
        self, limit_s: float = 0, grace_s: Callable[[], float] = lambda: 0
    ) -> Ran:
        """Wait up to `limit_s` for the program to exit, then kill every process of its session.

        The wait goes on for as long as `grace_s` asks for more time. The result's `exit_code` is
        `None` if the program was still running by then.
        """
        try:
            with self._killer:
                while not self.has_ended(limit_s) and (limit_s := grace_s()) > 0:
                    pass
                exit_code = self._process.returncode
                self.crash()
                sessions.kill_session(self._process.pid)
                self._killer.kill()  # spares each run the start of another Python
        finally:
            self._process.kill()
            self._process.wait()
        seconds = now_s() - self._began_s
        self._reading.join(OUTPUT_S_MAX)
        kept = bytes(self._output)
        if self._token:  # reports quote the output, and `set -x` prints the token
            kept = kept.replace(self._token, b"<token>")
        end = kept[-OUTPUT_BYTES_MAX:].decode(errors="replace").strip()
        if self._byte_count > PRINTED_BYTES_MAX:
            return Ran(exit_code, end, seconds, printed=None)
        return Ran(exit_code, end, seconds, kept.decode(errors="replace"))

    def _keep_output(self, pipe: IO[bytes]) -> None:
        with pipe:
            while piece := pipe.read(1 << 16):
                self._byte_count += len(piece)
                self._output += piece
                if self._byte_count > PRINTED_BYTES_MAX:
                    del self._output[:-OUTPUT_BYTES_MAX]


def at_the_end(script: str, argument: str) -> subprocess.Popen[bytes]:
    """Start a shell that runs `script`, with `argument` as `$1`, once its input is closed.

    That happens when a `with` block around the result ends, or when this process dies, even by
    SIGKILL.
    """
    return subprocess.Popen(  # noqa: S603  our own scripts
        ["/bin/sh", "-c", f"read _; {script}", "nodestate: cleans up", argument],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
