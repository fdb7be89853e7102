"""`var lock` runs a command only while it holds a variable's lock; `var unlock` revokes a lock."""

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Annotated, BinaryIO, Final

from nodestate.cli.access import lock_guard
from nodestate.cli.access.variable_files import read_variable
from nodestate.cli.access.variables import LOCK_ID
from nodestate.cli.flags import Flag, boolean, duration, switch
from nodestate.cli.session import EXIT_OK, CommandError, Session, command
from nodestate.client import Client
from nodestate.client.locks import DEFAULT_S, POLL_S, Lock, LockBusyError
from nodestate.errors import NodestateError, is_temporary
from nodestate.local.ending import ignoring_closed_output
from nodestate.model.text import NANOSECONDS, parse_duration_ns
from nodestate.wire.variables import LockShown, VariableShown

RETRIES_DEFAULT: Final = 5
CALM_S: Final = 120.0
"""After this long without a failure, the count of failures for `-max-retry` starts again."""
TERM_PART: Final = 0.2
KILL_PART: Final = 0.05
"""The command gets SIGTERM when the fraction `TERM_PART` of the lock's lease is left, and SIGKILL
when `KILL_PART` is left."""
LOOK_S: Final = 0.05
"""How often the lock's lease is checked while the command runs."""
ORDERLY_END_S_MAX: Final = 300.0
"""How long the command's other processes may keep running after a signal, once its first process
has ended."""
ENDING: Final = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
"""The signals that are passed on to all of the command's process groups. Other signals go only to
the group of its first process."""
PASSED_ON: Final = (*ENDING, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH)
_EXIT_SIGNALLED: Final = 128


def _seconds(session: Session, flag: str, in_file: str, default_s: float) -> float:
    text = getattr(session.args, flag) or in_file
    with suppress(ValueError):
        if (seconds := parse_duration_ns(text or f"{default_s}s") / NANOSECONDS) >= 0:
            return seconds
    raise session.refuse(f'-{flag} "{text}" is not a duration such as 15s')


def _arguments(
    session: Session, words: list[str]
) -> tuple[str, VariableShown, list[str]]:
    """Split the arguments into the variable's path, the content of `@file`, and the command.

    Without an `@file`, the second value is an empty variable.
    """
    read = VariableShown()
    path = words.pop(0) if words and not words[0].startswith("@") else ""
    if words and words[0].startswith("@"):
        read = read_variable(session, words.pop(0)[1:], None)
        words = words[words[:1] == ["--"] :]
    if not (path or read.path) or not any(words):
        raise session.refuse("This command takes a <path> or a @file, and a <command>")
    if words[0].startswith("-"):
        raise session.refuse(f"Flags go before the path: {words[0]}")
    # Joining several words would let the shell split them anew: `rm "old logs"`.
    if len(words) == 1 if session.args.shell is None else session.args.shell:
        words = [session.environment.get("SHELL") or "/bin/sh", "-c", " ".join(words)]
    return path or read.path, read, words


@command(
    "var lock",
    "locks/report ./report.sh",
    does="write",
    flags=[
        duration("ttl", "how long a renewal lasts (default 15s)"),
        duration(
            "delay", "how long a lost lock stays closed after two TTLs (default 15s)"
        ),
        switch("early-return", "if another has the lock, run nothing and exit with 0"),
        Flag(
            "max-retry",
            "<count>",
            "attempts to repeat while no server takes the request for the lock",
            default=RETRIES_DEFAULT,
            kind=int,
        ),
        duration("backoff", "the pause between attempts (default 1s)"),
        boolean(
            "shell", "join the words into one line of $SHELL; the default for one word"
        ),
        switch("verbose", "say when the lock is acquired and released"),
    ],
    program="last",
    error_prefix="Error acquiring the lock",
)
async def _lock(
    session: Session,
    client: Client,
    *given: Annotated[str, "[<path>] [@<file>] <command>..."],
) -> int:
    """Wait for a variable's lock, and run a command while holding it.

    The command finds the fencing number in NODESTATE_LOCK_INDEX, and is stopped
    if the lock cannot be renewed.
    """
    args, (path, read, words) = session.args, _arguments(session, [*given])
    in_file = read.lock or LockShown()
    pause_s = _seconds(session, "backoff", "", POLL_S)
    if read.namespace and not args.namespace:
        client.namespace = read.namespace
    lock = client.variables.lock(
        path,
        ttl_s=_seconds(session, "ttl", in_file.ttl, DEFAULT_S),
        delay_s=_seconds(session, "delay", in_file.lock_delay, DEFAULT_S),
        items=read.items,
        wait_s=0 if args.early_return else None,
        poll_s=pause_s,
    )
    try:
        await _acquire(session, lock, pause_s)
    except LockBusyError as error:
        session.console.error(f"Nothing was run: {error}")
        return EXIT_OK
    try:
        if args.verbose:
            ignoring_closed_output(session.console.error)(
                f"Acquired the lock with the index {lock.index}"
            )
        return await _run(session, lock, words)
    finally:
        if args.verbose and lock.is_held:
            ignoring_closed_output(session.console.error)("Releasing the lock")
        await lock.release()


async def _acquire(session: Session, lock: Lock, pause_s: float) -> None:
    failure_count, failed_at_s = 0, session.clock.monotonic_s()
    while True:
        try:
            return await lock.acquire()
        except NodestateError as error:
            # Count only failures that come close together: a process that waits months for the lock
            # sees more elections than `-max-retry` allows.
            now_s = session.clock.monotonic_s()
            is_in_a_row = now_s - failed_at_s < pause_s + CALM_S
            failure_count, failed_at_s = failure_count * is_in_a_row + 1, now_s
            if not is_temporary(error) or failure_count > session.args.max_retry:
                raise
        await session.clock.sleep(pause_s)


async def _run(session: Session, lock: Lock, words: list[str]) -> int:
    """Run the command under the lock, and return its exit code once its processes are killed."""
    environment = {
        **session.environment,
        "NODESTATE_LOCK_INDEX": str(lock.index),
        LOCK_ID: lock.id,
    }
    margin_s = lock.lease_s * KILL_PART
    deadline_s = lock.ends_at_s - margin_s
    from_here, to_guard = os.pipe()
    os.set_blocking(to_guard, False)
    with (
        os.fdopen(from_here, "rb") as guards_end,
        os.fdopen(to_guard, "wb", buffering=0) as pipe,
        _noting_signals() as signals,
    ):
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-I", "-S", lock_guard.__file__),
            *(str(from_here), str(deadline_s), *words),
            env=environment,
            pass_fds=[from_here],
            start_new_session=True,
        )
        guards_end.close()
        running, is_stopped = _GuardedCommand(session, process, pipe, deadline_s), False
        try:
            while lock.remaining_s > margin_s and await running.is_at_work():
                if not is_stopped and lock.remaining_s < lock.lease_s * TERM_PART:
                    is_stopped = True
                    signals.append(signal.SIGTERM)
                if not is_stopped and lock.ends_at_s - margin_s > running.deadline_s:
                    running.tell_guard(lock.ends_at_s - margin_s)
                while signals:
                    await running.send(signals.pop(0))
                await asyncio.sleep(LOOK_S)
        finally:
            code = await running.kill()
    if is_stopped or lock.remaining_s <= margin_s:
        raise CommandError(f"The command was stopped, since {lock.lost_error()}")
    return code if code >= 0 else _EXIT_SIGNALLED - code


class _GuardedCommand:
    """The user's command while it runs, with the pipe to its guard process (see `lock_guard`).

    The command's processes are listed on a thread, so that the lock is renewed meanwhile.
    """

    def __init__(
        self,
        session: Session,
        first: asyncio.subprocess.Process,
        pipe: BinaryIO,
        deadline_s: float,
    ) -> None:
        self.deadline_s = deadline_s
        self._session = session
        self._first = first
        self._pipe = pipe
        self._processes = lock_guard.CommandProcesses(first.pid)
        self._sent: set[int] = set()
        self._first_ended_s: float | None = None

    def tell_guard(self, deadline_s: float) -> None:
        self.deadline_s = deadline_s
        line = " ".join(map(str, (deadline_s, *self._processes.session_ids)))
        with suppress(OSError):  # the guard has ended the command
            self._pipe.write(f"{line}\n".encode())

    async def _groups(self) -> set[int]:
        known = self._processes.session_ids
        groups = await asyncio.to_thread(self._processes.find_groups)
        if self._processes.session_ids != known:
            self.tell_guard(self.deadline_s)
        return groups

    async def send(self, number: int) -> None:
        groups = await self._groups() if number in ENDING else {self._first.pid}
        if number == signal.SIGINT and self._first_ended_s is not None:
            number = signal.SIGKILL  # a shell's background jobs ignore SIGINT
        self._sent.add(number)
        lock_guard.signal_groups(groups, number)

    async def is_at_work(self) -> bool:
        """Say whether the command still counts as running.

        After a signal, a shell may die before its worker has ended. So the command's other
        processes then count too, for up to `ORDERLY_END_S_MAX`.
        """
        code = self._first.returncode
        if code is None:
            return True
        is_signalled = -code in self._sent or not self._sent.isdisjoint(ENDING)
        if not (is_signalled and await self._groups()):
            return False
        now_s = self._session.clock.monotonic_s()
        if self._first_ended_s is None:
            self._first_ended_s = now_s
            if signal.SIGINT in self._sent:
                ignoring_closed_output(self._session.console.error)(
                    "Waiting for the command's other processes; Ctrl-C again kills them"
                )
        return now_s - self._first_ended_s < ORDERLY_END_S_MAX

    async def kill(self) -> int:
        """Kill the command's remaining processes, and return the first process's exit code."""
        if not await asyncio.to_thread(self._processes.kill):
            ignoring_closed_output(self._session.console.error)(
                "Warning: some of the command's processes could not be killed"
            )
        self.tell_guard(self.deadline_s)
        return await self._first.wait()


@contextmanager
def _noting_signals() -> Iterator[list[int]]:
    """Catch the signals in `PASSED_ON`, and yield a list to which each caught signal is appended.

    A signal that is ignored already, as under nohup, stays ignored.
    """
    loop, noted = asyncio.get_running_loop(), list[int]()
    numbers = [one for one in PASSED_ON if signal.getsignal(one) != signal.SIG_IGN]
    if threading.current_thread() is not threading.main_thread():
        numbers = []  # `main` was called by a program that has its own handlers
    for number in numbers:
        loop.add_signal_handler(number, noted.append, number)
    try:
        yield noted
    finally:
        for number in numbers:
            loop.remove_signal_handler(number)


@command(
    "var unlock",
    "locks/report",
    does="write",
    flags=[
        switch(
            "force",
            "free the lock at once, though the lock's holder may still be at work",
        ),
        Flag("index", "<index>", "only the lock with this fencing number", kind=int),
    ],
    error_prefix="Error revoking the lock",
)
async def _unlock(session: Session, client: Client, path: str) -> None:
    """Revoke a variable's lock.

    The holder can then neither renew the lock nor write. The lock is free once
    twice its TTL and its delay are over. Needs a management token.
    """
    args = session.args
    variable = await client.variables.revoke_lock(
        path, index=args.index or 0, force=args.force
    )
    text = f'Revoked the lock on "{path}".'
    if args.force:
        session.console.error(
            "Warning: the lock's holder may still be at work until it next tries to renew the lock"
        )
    elif lock := variable.lock:
        text += (
            f" It is free twice {lock.ttl} and a delay of {lock.lock_delay} after its last"
            " renewal; if its holder is dead, -force frees it at once."
        )
    session.console.output(text)
