"""`alloc exec` and `job action`: run a command in a task, connected to this terminal."""

import asyncio
import os
import signal
import termios
import tty
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import ExitStack, aclosing, contextmanager, suppress
from functools import partial
from typing import Annotated, Final

from nodestate.cli.flags import Flag, boolean
from nodestate.cli.job.tasks import ALLOCATION_FLAGS, named_allocation, task_of
from nodestate.cli.job.work import find_allocation, newest_first
from nodestate.cli.lookup import find_job_id
from nodestate.cli.session import CommandError, Session, command, error_prefix
from nodestate.client import Client
from nodestate.model.allocation import RUNNING
from nodestate.wire.agent_proxy import ExecOutput, TerminalSize

READ_BYTES_MAX: Final = 32 << 10

_COMMAND_FLAGS: Final = [
    Flag("task", "<name>", "the task; needed if there are several", default=""),
    boolean("i", "pass standard input on, unless -i=false"),
    boolean("t", "give the command a terminal; by default if this is one"),
    Flag("e", "<key>", "on a new line, this key and a dot leave; or none", default="~"),
]


class Escapes:
    """Filters typed input for the escape sequence that disconnects: `~.` at the start of a line.

    `~~` at the start of a line sends a single `~`. `character` takes the place of the `~`.
    """

    def __init__(self, character: bytes) -> None:
        self._character = character
        self._is_line_start = True
        self._is_held = False

    def passed(self, typed: bytes) -> bytes | None:
        """Return the typed bytes to pass on, or `None` if the user has asked to disconnect."""
        kept = b""
        for key in (bytes([one]) for one in typed):
            was_held = self._is_held
            self._is_held = self._is_line_start and key == self._character
            self._is_line_start = key in b"\r\n"
            if was_held and key == b".":
                return None
            if was_held and key != self._character:
                kept += self._character
            if not self._is_held:
                kept += key
        return kept


@command(
    "alloc exec",
    "-job web /bin/sh",
    does="write",
    asks="server",
    flags=[*ALLOCATION_FLAGS, *_COMMAND_FLAGS],
    program="last",
)
async def _exec(
    session: Session,
    client: Client,
    *given: Annotated[str, "<allocation> <command>..."],
) -> int:
    """Run a command in a task, and exit with the command's code."""
    if len(given) < 2:
        raise session.refuse("This command takes an <allocation> and a <command>")
    _check_escape(session)
    named, *words = given
    allocation = await named_allocation(session, client, named, session.args.task)
    task = task_of(allocation, session.args.task, is_required=True)
    return await _run(
        session, partial(client.tasks.execute, allocation.id, task, words)
    )


@command(
    "job action",
    "-job web flush-cache",
    does="write",
    asks="server",
    flags=[
        Flag("job", "<job>", "the job; required", default=""),
        Flag("alloc", "<id>", "the allocation; by default the newest that runs"),
        Flag("group", "<name>", "the group; needed if several have the action"),
        *_COMMAND_FLAGS,
    ],
    error_prefix="Error querying job",
)
async def _action(session: Session, client: Client, action: str) -> int:
    """Run an action that a job's task defines.

    Exits with the action's exit code.
    """
    args = session.args
    if not args.job:
        raise session.refuse("-job is required")
    _check_escape(session)
    job_id = await find_job_id(session, client, args.job)
    if args.alloc:
        allocation = (await find_allocation(session, client, args.alloc)).value
        if args.group not in {None, allocation.task_group}:
            raise CommandError(
                f'-group does not match: the allocation belongs to the group "{allocation.task_group}"'
            )
        # The server looks the action up in the version that the allocation runs.
        id_, task = allocation.id, task_of(allocation, args.task, is_required=True)
    else:
        id_, task = await _place_of(session, client, job_id, action)
    return await _run(
        session, partial(client.tasks.run_action, job_id, id_, task, action)
    )


async def _place_of(
    session: Session, client: Client, job_id: str, name: str
) -> tuple[str, str]:
    """Return the id of a running allocation, and the name of its task with the action `name`."""
    args, actions = session.args, await client.jobs.actions(job_id)
    places = {
        (one.task_group_name, one.task_name)
        for one in actions
        if one.name == name
        and args.group in {None, one.task_group_name}
        and args.task in {"", one.task_name}
    }
    if len(places) != 1:
        known = (
            f"{one.name} in {one.task_group_name}.{one.task_name}" for one in actions
        )
        fault = (
            "Several tasks have the action: give -group and -task"
            if places
            else "No such action"
        )
        raise CommandError(f"{fault}. The job has {', '.join(known) or 'none'}")
    [(group, task)] = places
    for one in newest_first(await client.jobs.allocations(job_id)):
        if one.task_group == group and one.client_status == RUNNING:
            return one.id, task
    raise CommandError(f'No allocation of the group "{group}" is running')


def _check_escape(session: Session) -> None:
    if session.args.e != "none" and len(session.args.e.encode()) != 1:
        raise session.refuse("-e takes one ASCII character, or none")


async def _run(
    session: Session, start: Callable[..., AsyncGenerator[ExecOutput]]
) -> int:
    """Connect this terminal to the command that `start(stdin=, tty=)` runs."""
    args, console = session.args, session.console
    has_input = args.i is not False
    has_tty = has_input and console.is_interactive if args.t is None else args.t
    with error_prefix("Error running the command"), ExitStack() as stack:
        stdin: bytes | AsyncGenerator[bytes | TerminalSize] = b""
        if has_input and has_tty and os.isatty(console.input_descriptor):
            leave = stack.enter_context(_raw(console.input_descriptor))
            escapes = Escapes(b"" if args.e == "none" else args.e.encode())
            stdin = _typed(console.input_descriptor, escapes, leave)
        elif has_input:
            stdin = _piped(console.input_descriptor)
        return await _write(session, start(stdin=stdin, tty=has_tty), has_tty=has_tty)


async def _write(
    session: Session, outputs: AsyncGenerator[ExecOutput], *, has_tty: bool
) -> int:
    with (
        session.console.copying(is_exact=has_tty) as write,
        session.console.copying(to_errors=True) as write_error,
    ):
        async with aclosing(outputs):
            async for output in outputs:
                if output.stdout is not None:
                    write(output.stdout.data)
                if output.stderr is not None:
                    write_error(output.stderr.data)
                if output.result is not None:
                    return output.result.exit_code
    raise AssertionError("`execute` ends with a result, or raises")


@contextmanager
def _raw(terminal: int) -> Iterator[Callable[[], None]]:
    """Put the terminal in raw mode for the block, and yield a function that disconnects.

    That function cancels the current asyncio task, as SIGTERM and SIGHUP do. The block then raises
    `CommandError`.
    """
    loop, main = asyncio.get_running_loop(), asyncio.current_task()
    assert main is not None

    def leave() -> None:
        main.cancel()

    before = termios.tcgetattr(terminal)
    for number in (signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(number, leave)
    tty.setraw(terminal, termios.TCSANOW)
    try:
        yield leave
    except asyncio.CancelledError:
        raise CommandError("Disconnected before the command had ended") from None
    finally:
        with suppress(termios.error):  # the terminal may be gone
            termios.tcsetattr(terminal, termios.TCSADRAIN, before)


async def _typed(
    terminal: int, escapes: Escapes, leave: Callable[[], None]
) -> AsyncGenerator[bytes | TerminalSize]:
    """Yield the terminal's size, and then keys and new sizes as they come."""
    loop, resized = asyncio.get_running_loop(), asyncio.Event()
    loop.add_signal_handler(signal.SIGWINCH, resized.set)
    resized.set()
    while True:
        if resized.is_set():
            resized.clear()
            yield TerminalSize(*termios.tcgetwinsize(terminal))
        elif await _is_readable(terminal, resized):
            typed = os.read(terminal, READ_BYTES_MAX)
            keys = escapes.passed(typed) if typed else None
            if keys is None:
                leave()
                await asyncio.Event().wait()  # returning would look like Ctrl-D
            elif keys:
                yield keys


async def _piped(descriptor: int) -> AsyncGenerator[bytes | TerminalSize]:
    while True:
        await _is_readable(descriptor, asyncio.Event())
        if not (data := os.read(descriptor, READ_BYTES_MAX)):
            return
        yield data


async def _is_readable(descriptor: int, other: asyncio.Event) -> bool:
    """Wait until there is input or `other` is set; return whether there is input."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    try:
        loop.add_reader(descriptor, ready.set)
    except OSError:  # a file cannot be waited for, and need not be
        await asyncio.sleep(0)
        return True
    waits = [asyncio.create_task(one.wait()) for one in (ready, other)]
    try:
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    finally:
        loop.remove_reader(descriptor)
        for one in waits:
            one.cancel()
    return ready.is_set()
