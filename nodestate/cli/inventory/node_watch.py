"""`node watch`: prints a line when a node changes, and hands those lines to a command."""

import asyncio
import shutil
from collections.abc import Callable
from typing import Final, NoReturn

from nodestate.cli.flags import Flag, duration, switch
from nodestate.cli.inventory.notices import (
    SERVERS_BACK,
    SERVERS_SILENT,
    WATCH_ENDED,
    Notice,
    changes_between,
    log_line,
)
from nodestate.cli.programs import running
from nodestate.cli.session import Session, command, duration_flag, failing
from nodestate.cli.watching import until_one_ends
from nodestate.client import Client
from nodestate.client.following import FollowedNodes
from nodestate.clock import Backoff
from nodestate.errors import NodestateError
from nodestate.model.node import Node
from nodestate.model.text import NANOSECONDS, quoted
from nodestate.query.filters import Filter, compile_filter

GATHER_S: Final = 5.0
RETRY_S_MAX: Final = 60.0
SILENCE_S_MAX: Final = 60.0
CHECKS_APART_S: Final = 1.0
WAITING_NODES_MAX: Final = 200_000


@command(
    "node watch",
    "-- mail -s nodes ops@example.com",
    does="read",
    asks="server",  # which takes -stale away: an outdated list would give false lines
    program="behind --",
    flags=[
        Flag(
            "filter",
            "<expression>",
            "only the nodes that match before or after a change",
        ),
        duration(
            "command-timeout", "end the command after so long, and try it again", "1m"
        ),
        switch("json", "write each line as a JSON object"),
    ],
    takes="no arguments; a command to run goes behind --",
    failing="Error watching nodes",
)
async def _watch(session: Session, client: Client) -> None:
    """Print each change of a node; can also run an alert command.

    The command follows --, and gets the lines on standard input.
    """
    args = session.args
    with failing("Error in -filter"):
        wanted = compile_filter(args.filter, Node) if args.filter else None
    if args.program and not shutil.which(args.program[0]):
        raise session.refuse(
            f"The command {quoted(args.program[0])} is not found, or not executable"
        )
    alerts = _Alerts(session)

    def tell(notice: Notice) -> None:
        line = notice.line(is_json=args.json)
        if args.program:
            alerts.add(notice)
            log_line(session.console.output, line)
        else:
            session.console.output(line)

    # All nodes are followed, and the filter is tested here. In a filtered list, a node that has
    # only left the filter looks like one that was purged.
    nodes = client.nodes.follow()
    try:
        await until_one_ends(
            _tell_of_nodes(session, nodes, wanted, tell),
            _tell_of_servers(session, nodes, tell),
            alerts.keep_sending(),
        )
    except NodestateError:
        # After a token has expired, no alert would look like no outage. A refusal at the start
        # is not told: under systemd, that would be a mail at each restart.
        if args.program and nodes.index:
            tell(Notice(time=session.now(), changes=(WATCH_ENDED,)))
            await alerts.send("is not tried again")
        raise


async def _tell_of_nodes(
    session: Session,
    nodes: FollowedNodes,
    wanted: Filter | None,
    tell: Callable[[Notice], None],
) -> None:
    async with nodes:
        first_ids = set(nodes)
        async for old, new in nodes.changes():
            records = [one for one in (new, old) if one is not None]
            node = records[0]
            changes = changes_between(old, new)
            if node.id in first_ids:
                first_ids.remove(node.id)
                changes = [node.status] if node.is_silent else []
            if changes and (wanted is None or any(map(wanted.matches, records))):
                tell(Notice.of(node, changes, session.now()))


async def _tell_of_servers(
    session: Session, nodes: FollowedNodes, tell: Callable[[Notice], None]
) -> NoReturn:
    silent_s = 0.0
    was_silent = False
    while True:
        await session.clock.sleep(CHECKS_APART_S)
        session.console.check_reader()
        # Time in which this process stood still, as on a sleeping laptop, does not count.
        silent_s = min(nodes.age_s, silent_s + CHECKS_APART_S)
        is_silent = silent_s >= SILENCE_S_MAX
        if is_silent != was_silent:
            change = SERVERS_SILENT if is_silent else SERVERS_BACK
            tell(Notice(time=session.now(), changes=(change,)))
        was_silent = is_silent


class _Alerts:
    """The notices that wait for the user's command, one for each node."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._limit_s = duration_flag(session, "command-timeout") / NANOSECONDS
        self._waiting: dict[str, Notice] = {}
        self._has_waiting = asyncio.Event()

    def add(self, notice: Notice) -> None:
        older = self._waiting.pop(notice.id, None)
        if len(self._waiting) >= WAITING_NODES_MAX:
            self._warn(
                f"the command is not told of {quoted(notice.name)} (WAITING_NODES_MAX)"
            )
            return
        self._waiting[notice.id] = notice.after(older)
        self._has_waiting.set()

    async def keep_sending(self) -> NoReturn:
        pauses = Backoff(GATHER_S, RETRY_S_MAX)
        while True:
            await self._has_waiting.wait()
            await self._session.clock.sleep(pauses.next_pause_s())
            if await self.send("will be tried again"):
                pauses.reset()

    async def send(self, after_failure: str) -> bool:
        """Say whether the command took the notices. If not, or if cancelled, they wait again."""
        sent = self._take()
        failure = "was cancelled"
        try:
            if failure := await self._run(sent):
                self._warn(f"the command {failure}, and {after_failure}")
        finally:
            if failure:
                for notice in [*sent, *self._take()]:
                    self.add(notice)
        return not failure

    def _take(self) -> list[Notice]:
        taken = [*self._waiting.values()]
        self._waiting.clear()
        self._has_waiting.clear()
        return taken

    async def _run(self, notices: list[Notice]) -> str:
        """Run the command once, and return how it failed; "" if it did not."""
        args = self._session.args
        lines = "".join(f"{one.line(is_json=args.json)}\n" for one in notices)
        write_line = self._session.console.error
        try:
            async with running(args.program, write_line, has_input=True) as process:
                async with asyncio.timeout(self._limit_s):
                    await process.communicate(lines.encode())
        except TimeoutError:
            return f"took longer than {args.command_timeout} (-command-timeout)"
        except OSError as error:
            return f"could not be started ({error.strerror})"
        return f"exited with {process.returncode}" if process.returncode else ""

    def _warn(self, text: str) -> None:
        log_line(self._session.console.error, f"{self._session.now()} Warning: {text}")
