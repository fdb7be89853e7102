"""`node watch`: prints a line when a node changes, and hands those lines to a command."""

import shutil
from collections.abc import Callable
from typing import Final, NoReturn

from nodestate.cli.flags import Flag, duration, switch
from nodestate.cli.hints import FILTER_EXAMPLE
from nodestate.cli.inventory.alerts import Alerts
from nodestate.cli.inventory.circumstances import (
    UNKNOWN,
    Circumstances,
    circumstances_of,
)
from nodestate.cli.inventory.notices import (
    SERVERS_BACK,
    SERVERS_SILENT,
    SILENT,
    WATCH_ENDED,
    Notice,
    changes_between,
    log_line,
)
from nodestate.cli.session import CommandError, Session, command
from nodestate.cli.watching import until_one_ends
from nodestate.client import Client
from nodestate.client.following import FollowedNodes
from nodestate.errors import NodestateError
from nodestate.languages.query.filters import Filter, compile_filter
from nodestate.model.node import Node
from nodestate.model.text import quoted
from nodestate.wire.node_shapes import FilteredNode

SILENCE_S_MAX: Final = 60.0
CHECKS_APART_S: Final = 1.0


@command(
    "node watch",
    "-- mail -s nodes ops@example.com",
    does="read",
    asks="server",  # so there is no -stale: an outdated list would give false lines
    program="behind --",
    writes_log=True,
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
    error_prefix="Error watching nodes",
)
async def _watch(session: Session, client: Client) -> None:
    """Print each change of a node; can also run an alert command.

    The command follows --, and gets the lines on standard input.
    """
    args = session.args
    try:
        wanted = compile_filter(args.filter, FilteredNode) if args.filter else None
    except NodestateError as error:
        raise CommandError(f"Error in -filter: {error}", hint=FILTER_EXAMPLE) from error
    if args.program and not shutil.which(args.program[0]):
        raise session.refuse(
            f"The command {quoted(args.program[0])} is not found, or not executable"
        )
    alerts = Alerts(session)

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
        # Tell the alert command that the watch has ended, as it does when its token expires.
        # Otherwise the lack of alerts would look like a lack of outages. A refusal at the start
        # sends no alert: under systemd, that would be a mail at each restart.
        if args.program and nodes.index:
            ended = Notice(time=session.now(), changes=(WATCH_ENDED,))
            log_line(session.console.output, ended.line(is_json=args.json))
            await alerts.end_with(ended)
        raise


async def _tell_of_nodes(
    session: Session,
    nodes: FollowedNodes,
    wanted: Filter | None,
    tell: Callable[[Notice], None],
) -> None:
    def matches(node: Node | None) -> bool:
        return node is not None and (wanted is None or wanted.matches(node))

    known: dict[str, Circumstances] = {}
    told_statuses: dict[str, str] = {}
    async with nodes:
        first_ids = set(nodes)
        async for old, new in nodes.changes():
            node = new or old
            assert node is not None
            known[node.id] = circumstances_of(node, old, known.get(node.id, UNKNOWN))
            changes = [] if node.id in first_ids else changes_between(old, new)
            first_ids.discard(node.id)
            if matches(new) and not matches(old) and node.status not in changes:
                # The status may have changed outside the filter, or before the watch began.
                told_status = told_statuses.get(node.id, node.status)
                if node.is_silent or node.status != told_status:
                    changes.append(node.status)
            if changes and (matches(new) or matches(old)):
                was_silent = told_statuses.get(node.id) in SILENT or (
                    old is not None and old.is_silent
                )
                notice = Notice.of(node, changes, session.now())
                tell(notice.explained(known[node.id], was_silent=was_silent))
                told_statuses[node.id] = node.status
            if new is None:
                del known[node.id]
                told_statuses.pop(node.id, None)


async def _tell_of_servers(
    session: Session, nodes: FollowedNodes, tell: Callable[[Notice], None]
) -> NoReturn:
    silent_s = 0.0
    was_silent = False
    was_failing = False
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
        if was_failing and not session.failures:
            again = f"{session.now()} The watch follows the nodes again"
            log_line(session.console.error, again)
        was_failing = bool(session.failures)
