"""The commands `alloc logs`, `fs`, `checks`, `restart` and `signal`.

Each is answered by the agent on the allocation's node, and any server passes the request on.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Annotated, Final

from nodestate.cli.flags import Flag, switch
from nodestate.cli.job.work import find_allocation, newest_first
from nodestate.cli.lookup import children_of, find_job_id
from nodestate.cli.session import CommandError, Session, command, error_prefix
from nodestate.cli.terminal import columns, pairs, point_in_time, short_id, size
from nodestate.client import Client
from nodestate.model.allocation import RUNNING
from nodestate.model.text import NANOSECONDS
from nodestate.wire.agent_proxy import FileInfo
from nodestate.wire.work import Allocation

TAIL_LINES: Final = 10
TAIL_BYTES_MIN: Final = 4 << 10
TAIL_BYTES_MAX: Final = 16 << 20
"""How far from the end of a file the last lines are searched for."""

Source = Callable[..., AsyncGenerator[bytes]]
"""`Tasks.logs` or `Tasks.read_file`, with the allocation and the task or path already bound."""


async def last_lines(
    source: Source, count: int, bytes_max: int = TAIL_BYTES_MAX
) -> bytes:
    """Return the last `count` lines of a log or file, but at most its last `bytes_max` bytes."""
    window = TAIL_BYTES_MIN
    while True:
        end = b"".join([one async for one in source(offset=window, from_end=True)])
        before, *lines = end.removesuffix(b"\n").rsplit(b"\n", count)
        if len(lines) == count:
            return end[len(before) + 1 :]
        if len(end) < window or window >= bytes_max:
            return end
        window = min(window * 8, bytes_max)


_AndTask = Annotated[str, "<allocation> [<task>]"]


ALLOCATION_FLAGS: Final = [
    switch(
        "job",
        "name a job instead: its (newest child's) newest allocation, a running one first",
    ),
    switch("verbose", "full ids"),
]


_READING_FLAGS: Final = [
    *ALLOCATION_FLAGS,
    switch("f", "keep writing what is added"),
    switch("tail", f"begin near the end: with the last {TAIL_LINES} lines"),
    Flag("n", "<lines>", "begin with the last so many lines", kind=int),
    Flag("c", "<bytes>", "begin with the last so many bytes", kind=int),
]


def _arguments(
    session: Session, arguments: Sequence[str], second: str
) -> tuple[str, str]:
    """Return the allocation or job, and the optional argument after it."""
    if len(arguments) not in (1, 2):
        first = "job" if session.args.job else "allocation"
        raise session.refuse(
            f"This command takes one or two arguments: <{first}> [<{second}>]"
        )
    return arguments[0], "".join(arguments[1:])


async def named_allocation(
    session: Session, client: Client, named: str, task: str = ""
) -> Allocation:
    if session.args.job:
        with error_prefix("Error querying job"):
            job_id = await find_job_id(session, client, named)
        with error_prefix("Error querying job allocations"):
            listed = newest_first(await client.jobs.allocations(job_id))
            while not listed and (child := await _newest_child(client, job_id)):
                session.console.error(f'Using the newest child, "{child}"')
                job_id = child
                listed = newest_first(await client.jobs.allocations(job_id))
        if not listed:
            raise CommandError(
                f'Job "{job_id}" has no allocations',
                hint=f"'nodestate job status {job_id}' says why",
            )
        having = [one for one in listed if task in (one.task_states or ())]
        named = min(having or listed, key=lambda one: one.client_status != RUNNING).id
        if len(listed) > 1:
            shown = short_id(named, verbose=session.args.verbose)
            session.console.error(f'Using allocation "{shown}" of {len(listed)}')
    return (await find_allocation(session, client, named)).value


async def _newest_child(client: Client, job_id: str) -> str:
    """Return the id of the newest child of a periodic or parameterized job; "" for other jobs."""
    if not (await client.jobs.read(job_id)).is_parent:
        return ""
    children = await children_of(client, job_id)
    if not children:
        raise CommandError(
            f'Job "{job_id}" has no children, and runs nothing itself',
            hint="none was launched yet, or all have ended and were garbage collected",
        )
    return children[-1].id


def task_of(allocation: Allocation, name: str, *, is_required: bool = False) -> str:
    """Return `name` after checking that the allocation has such a task.

    If the name is empty and `is_required`, the default is the allocation's only task, or else the
    task that has the job's id as its name.
    """
    names = sorted(
        {*(allocation.task_states or ()), *(allocation.task_resources or ())}
    )
    if is_required and not name:
        name = names[0] if len(names) == 1 else allocation.job_id
        if name not in names:
            raise CommandError(
                f"Name one of the allocation's tasks: {', '.join(names)}"
            )
    if name and name not in names:
        raise CommandError(
            f'The allocation has no task "{name}": it has {", ".join(names)}'
        )
    return name


def _is_tail(session: Session) -> bool:
    """Say whether to begin near the end, and check the flags for that."""
    args = session.args
    counts = [one for one in (args.n, args.c) if one is not None]
    if len(counts) > 1:
        raise session.refuse("-n and -c cannot be used together")
    if counts and counts[0] < 0:
        raise session.refuse("-n and -c must not be negative")
    return bool(args.tail or counts)


async def _write(session: Session, source: Source) -> None:
    """Print a log or a file, from the position that `-tail`, `-n` or `-c` selects."""
    args, is_tail = session.args, _is_tail(session)
    offset = args.c or 0
    if is_tail and args.c is None:
        lines = await last_lines(source, TAIL_LINES if args.n is None else args.n)
        if not args.f:
            with session.console.copying() as write:
                write(lines)
            return
        offset = len(lines)
    await _copy(session, source(follow=args.f, offset=offset, from_end=is_tail))


async def _copy(
    session: Session, pieces: AsyncGenerator[bytes], *, to_errors: bool = False
) -> None:
    with session.console.copying(to_errors=to_errors) as write:
        async with aclosing(pieces):
            async for piece in pieces:
                write(piece)


@command(
    "alloc logs",
    "-stderr -tail -f -job web",
    does="read",
    asks="server",
    flags=[
        *_READING_FLAGS,
        switch("stderr", "the task's standard error"),
        switch("stdout", "its standard output: the default, but -f alone follows both"),
        Flag("task", "<name>", "the task, if there are several", default=""),
    ],
    error_prefix="Error reading logs",
)
async def _logs(session: Session, client: Client, *words: _AndTask) -> None:
    """Print a task's output, or follow it."""
    args, is_tail = session.args, _is_tail(session)
    named, task = _arguments(session, words, "task")
    is_both = args.f and not is_tail and args.stdout == args.stderr
    if args.stdout and args.stderr and not is_both:
        raise session.refuse(
            "-stdout and -stderr together need -f, without -tail, -n or -c"
        )
    allocation = await named_allocation(session, client, named, args.task or task)
    task = task_of(allocation, args.task or task, is_required=True)
    source = partial(client.tasks.logs, allocation.id, task)
    if is_both:
        await _follow_both(session, source)
    else:
        await _write(session, partial(source, stderr=args.stderr))


async def _follow_both(session: Session, source: Source) -> None:
    """Follow the task's stdout and stderr from their ends, and copy them to ours."""
    try:
        async with asyncio.TaskGroup() as group:
            for stderr in (False, True):
                pieces = source(stderr=stderr, follow=True, from_end=True)
                group.create_task(_copy(session, pieces, to_errors=stderr))
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None


@command(
    "alloc fs",
    "0af996ed alloc/logs",
    does="read",
    asks="server",
    flags=[
        *_READING_FLAGS,
        switch("stat", "describe the file or directory instead"),
        switch("H", "sizes in bytes"),
    ],
    error_prefix="Error reading files",
)
async def _files(
    session: Session, client: Client, *words: Annotated[str, "<allocation> [<path>]"]
) -> None:
    """List a directory of an allocation, or print one of its files."""
    named, path = _arguments(session, words, "path")
    path = path or "/"
    id_ = (await named_allocation(session, client, named)).id
    found = await client.tasks.stat_file(id_, path)
    if session.args.stat:
        session.console.output(_file_table(session, [found]))
    elif found.is_dir:
        listed = await client.tasks.list_files(id_, path)
        session.console.output(_file_table(session, listed))
    else:
        await _write(session, partial(client.tasks.read_file, id_, path))


def _file_table(session: Session, files: Sequence[FileInfo]) -> str:
    rows = [["Mode", "Size", "Modified Time", "Name"]]
    rows += [
        [
            one.file_mode,
            str(one.size) if session.args.H else size(one.size),
            point_in_time(one.mod_time.ns),
            one.name + "/" * one.is_dir,
        ]
        for one in files
    ]
    return columns(rows)


@command(
    "alloc checks",
    "-job web",
    does="read",
    asks="server",
    template=True,
    flags=ALLOCATION_FLAGS,
    error_prefix="Error querying allocation checks",
)
async def _checks(session: Session, client: Client, allocation: str) -> None:
    """Show the latest results of an allocation's health checks."""
    console = session.console
    found = await named_allocation(session, client, allocation)
    checks = await client.tasks.checks(found.id)
    if session.wrote_json(checks, "map"):
        return
    console.output(f"Status of {len(checks)} Nomad Service Checks")
    for one in sorted(
        checks.values(), key=lambda one: (one.service, one.check, one.id)
    ):
        rows = [
            ("ID", one.id),
            ("Name", one.check),
            ("Group", one.group),
            ("Task", one.task or "(group)"),
            ("Service", one.service),
            ("Status", one.status),
            *([("StatusCode", str(one.status_code))] if one.status_code else []),
            ("Mode", one.mode),
            ("Timestamp", point_in_time(one.timestamp * NANOSECONDS)),
            ("Output", one.output),
        ]
        console.output(f"\n{pairs(rows)}")


@command(
    "alloc restart",
    "0af996ed",
    does="destroy",
    asks="server",
    flags=[
        *ALLOCATION_FLAGS,
        Flag("task", "<name>", "only this task; else all that run", default=""),
        switch("all-tasks", "also tasks that have ended, such as prestart tasks"),
    ],
    error_prefix="Error restarting allocation",
)
async def _restart(session: Session, client: Client, *words: _AndTask) -> None:
    """Restart the tasks of an allocation in place."""
    args = session.args
    named, task = _arguments(session, words, "task")
    if args.all_tasks and (args.task or task):
        raise session.refuse("-all-tasks cannot be used with the name of a task")
    allocation = await named_allocation(session, client, named, args.task or task)
    task = task_of(allocation, args.task or task)
    await client.tasks.restart(allocation.id, task, all_tasks=args.all_tasks)


@command(
    "alloc signal",
    "-s SIGHUP 0af996ed",
    does="destroy",
    asks="server",
    flags=[
        *ALLOCATION_FLAGS,
        Flag("s", "<signal>", "the signal's name", default="SIGKILL"),
        Flag("task", "<name>", "only this task; else all that run", default=""),
    ],
    error_prefix="Error signalling allocation",
)
async def _signal(session: Session, client: Client, *words: _AndTask) -> None:
    """Send a signal to the tasks of an allocation."""
    args = session.args
    named, task = _arguments(session, words, "task")
    allocation = await named_allocation(session, client, named, args.task or task)
    task = task_of(allocation, args.task or task)
    await client.tasks.signal(allocation.id, args.s, task)
