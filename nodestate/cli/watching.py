"""Implements `-watch`, which repeats a command's output whenever that output changes.

A terminal is redrawn in full. A file or pipe gets the output once, then each changed line with a
timestamp. `-json` prints each new answer on one line.

This module also has two functions for other commands that keep running: `patiently` and
`until_one_ends`.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final

import msgspec

from nodestate.cli.session import CommandError, Session
from nodestate.client import Query, Reading
from nodestate.client.messages import differ
from nodestate.errors import NodestateError, is_temporary
from nodestate.wire.waits import WATCH_WAIT_S

DRAWS_APART_S: Final = 0.25
"""Minimum interval between redraws."""
LOOKS_APART_S: Final = 0.5
"""The interval at which unchanged output is redrawn, in case the terminal was resized."""
RETRY_S: Final = 1.0
ATTEMPTS_MAX: Final = 30
"""How many reads in a row may fail before `patiently` gives up; enough to outlast an election."""

_AGE: Final = re.compile(r"\S+ ago")

Wait = Callable[[int], Awaitable[int]]
"""A function that waits until a read's index exceeds the given index, and returns the new index."""
Show = Callable[[Session], Awaitable[object]]
"""A function that writes a command's output to the console of the given session."""


async def patiently[T](session: Session, read: Callable[[], Awaitable[T]]) -> T:
    """Call `read`, and retry after temporary errors, as during a restart or an election."""
    for _ in range(ATTEMPTS_MAX - 1):
        try:
            return await read()
        except NodestateError as error:
            if not is_temporary(error):
                raise
        session.console.progress("No answer, trying again …")
        await session.clock.sleep(RETRY_S)
    return await read()


async def until_one_ends(*works: Coroutine[Any, Any, object]) -> None:
    """Run coroutines concurrently until the first one ends, and then cancel the others.

    If the coroutine that ended has raised an error, that error is raised here.
    """
    tasks = [asyncio.create_task(work) for work in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in done:
        task.result()


def next_index(read: Callable[[Query], Reading[Any]]) -> Wait:
    """Return a function that waits for the next index of `read`, by a blocking query.

    The function returns 0 if the answer is from another cluster than the previous answer.
    """
    cluster_id = ""

    async def wait(index: int) -> int:
        nonlocal cluster_id
        query = Query(
            index=index, wait_s=WATCH_WAIT_S if index else 0, cluster_id=cluster_id
        )
        answer = await read(query).answer()
        cluster_id = answer.cluster_id
        return 0 if differ(query.cluster_id, cluster_id) else answer.index

    return wait


async def watch(session: Session, show: Show, waits: Sequence[Wait]) -> int:
    """Call `show` again whenever one of the waits returns; ends only by an error.

    Temporary errors are retried: the server may be restarting or have no leader.
    """
    if session.has_template:
        raise session.refuse("-watch cannot be used with -t")
    view = _View(session, show)
    try:
        indexes = [await wait(0) for wait in waits]
    except NodestateError as error:
        raise CommandError(f"Error watching: {error}") from error
    await view.read()
    try:
        async with asyncio.TaskGroup() as group:
            for wait, index in zip(waits, indexes, strict=True):
                group.create_task(view.follow(wait, index))
            group.create_task(view.draw())
    except* CommandError as failures:
        ended = failures.exceptions[0]
    else:
        raise AssertionError("a watch ends by an error only")
    raise ended


class _View:
    """The output of a watched command, which is produced again and shown after each change."""

    def __init__(self, session: Session, show: Show) -> None:
        self._session = session
        self._show = show
        self._outdated = asyncio.Event()
        self._text = ""
        self._as_of = ""
        self._last_error = ""

    async def follow(self, wait: Wait, index: int) -> None:
        """Mark the output outdated whenever the index changes."""
        while True:
            try:
                newer = await wait(index)
            except NodestateError as error:
                await self._retry_or_raise(error, error)
                continue
            if newer != index or self._last_error:
                index = newer
                self._outdated.set()
            else:
                # Avoid a busy loop if the server does not block.
                await asyncio.sleep(LOOKS_APART_S)

    async def read(self) -> None:
        recorder = self._session.console.recorder()
        await self._show(msgspec.structs.replace(self._session, console=recorder))
        self._text, self._as_of = recorder.text(), self._session.now()
        self._last_error = ""

    async def draw(self) -> None:
        console = self._session.console
        if self._session.args.json:
            await self._write_json()
        elif console.is_live:
            await self._draw_screen()
        else:
            await self._write_lines()

    async def _draw_screen(self) -> None:
        with self._session.console.screen() as draw:
            while True:
                state = (
                    f"no answer: {self._last_error}"
                    if self._last_error
                    else "Ctrl-C ends"
                )
                title = f"{self._as_of}  nodestate {self._session.command}  ({state})"
                draw([title, "", *self._text.rstrip("\n").split("\n")])
                await self._next()

    async def _write_lines(self) -> None:
        console, before = self._session.console, self._text
        console.output(before.rstrip("\n"))
        while True:
            await self._next()
            for line in news(before, self._text):
                console.output(f"{self._as_of}: {line}")
            before = self._text

    async def _write_json(self) -> None:
        before = ""
        while True:
            line = msgspec.json.format(self._text, indent=-1)
            if line != before:
                self._session.console.output(line)
            before = line
            await self._next()

    async def _next(self) -> None:
        """Refresh the output after a change, or return after a short timeout."""
        self._session.console.check_reader()
        try:
            async with asyncio.timeout(LOOKS_APART_S):
                await self._outdated.wait()
        except TimeoutError:
            return
        await asyncio.sleep(DRAWS_APART_S)
        self._outdated.clear()
        try:
            await self.read()
        except CommandError as error:
            await self._retry_or_raise(error.__cause__, error)
            self._outdated.set()

    async def _retry_or_raise(self, cause: object, error: Exception) -> None:
        """Pause after a temporary error; raise a permanent one."""
        if not is_temporary(cause):
            raise CommandError(str(error)) from error
        if not self._last_error and not self._session.console.is_live:
            self._session.console.error(f"{self._session.now()}: {error}; asking again")
        self._last_error = str(error)
        await asyncio.sleep(RETRY_S)


def news(before: str, after: str) -> list[str]:
    """Compare two outputs, and return the new or changed lines, then the removed ones.

    A line is identified by its first word. Column widths and ages such as `5s ago` are ignored.
    """
    known = {_normalized(line) for line in before.splitlines()} | {""}
    new = [line for line in after.splitlines() if _normalized(line) not in known]
    names = {_name(line) for line in after.splitlines()}
    gone = [line for line in before.splitlines() if _name(line) not in names]
    return [*new, *(f"{line}  (gone)" for line in gone)]


def _normalized(line: str) -> str:
    return " ".join(_AGE.sub("", line).split())


def _name(line: str) -> str:
    return line.split(maxsplit=1)[0] if line.strip() else ""
