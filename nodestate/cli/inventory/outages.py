"""The command `node outages`, which lists which nodes were down, when, and for how long."""

from typing import Annotated, Final

from nodestate.cli.cluster.history import node_ids_since
from nodestate.cli.flags import Flag, one_of, switch
from nodestate.cli.inventory.outage_summary import print_summary
from nodestate.cli.session import Session, command, rfc3339_flag, time_flag
from nodestate.cli.terminal import columns, point_in_time, short_id, yes_no
from nodestate.client import Client
from nodestate.inventory.exports import csv_of
from nodestate.model.text import NANOSECONDS, Timestamp, format_duration
from nodestate.wire.history import (
    OUTAGE_WINDOW_NS_DEFAULT,
    Outage,
    OutageList,
    OutageSummary,
)

_HEADINGS: Final = ("Name", "ID", "Status", "From", "To")
_TABLE_HEADINGS: Final = (
    *_HEADINGS,
    "Duration",
    "Maintenance",
    "Maintenance To",
    "Cause",
)
_CSV_HEADINGS: Final = (
    *_HEADINGS,
    "Seconds",
    "Purged",
    "Maintenance",
    "Reason",
    "Maintenance To",
    "Cause",
    "Seconds In Window",
)


@command(
    "node outages",
    "-since 'yesterday 22:00' -until 'today 7:00'",
    does="read",
    json=True,
    flags=[
        Flag(
            "since",
            "<time>",
            "from then on: 7d, 14:00, 'yesterday 14:00'; else for a day",
        ),
        Flag("until", "<time>", "up to then; else now"),
        Flag("filter", "<expression>", "only the nodes whose last record matches"),
        switch(
            "summary", "one row for each node, with the per cent of time that it was up"
        ),
        one_of("out", ("table", "csv"), "the list's format"),
    ],
    error_prefix="Error reading outages",
)
async def _outages(
    session: Session, client: Client, *nodes: Annotated[str, "[<node>...]"]
) -> None:
    """List when nodes were down or disconnected, and for how long."""
    args, console = session.args, session.console
    if args.json and args.out:
        raise session.refuse("-json cannot be used with -out")
    now_ns = session.clock.now_ns()
    until_ns = min(time_flag(session, "until") or now_ns, now_ns)
    since = Timestamp(
        time_flag(session, "since") or until_ns - OUTAGE_WINDOW_NS_DEFAULT
    )
    ids = [one for node in nodes for one in await node_ids_since(client, node, since)]
    ask = client.nodes.outage_summary if args.summary else client.nodes.outages
    read = await ask(
        *dict.fromkeys(ids),
        since=rfc3339_flag(session, "since"),
        until=rfc3339_flag(session, "until"),
        filter=args.filter or "",
    ).answer()
    if session.wrote_json(read):
        return
    found = read.value
    if isinstance(found, OutageSummary):
        print_summary(session, found)
    else:
        _print_list(session, found)
        if args.filter and not found.outages:
            # A misspelt filter must not pass for a rack without outages.
            matching = await client.nodes.list_fields(filter=args.filter, per_page=1)
            if not matching:
                console.error("No nodes match the filter")
    if not found.complete:
        begins = point_in_time(found.travel_begins.time.ns)
        console.error(
            f"Outages before {begins} are unknown: "
            "the history begins then, or has a gap or a restore there"
        )


def _print_list(session: Session, found: OutageList) -> None:
    console = session.console
    if session.args.out == "csv":
        rows = (_csv_row(one, found) for one in found.outages)
        console.exactly(csv_of(_CSV_HEADINGS, rows), end="\n")
    elif found.outages:
        console.output(columns([_TABLE_HEADINGS, *map(_table_row, found.outages)]))
    else:
        console.output("No outages" if found.complete else "No known outages")


def _seconds(outage: Outage) -> int:
    return round(outage.duration / NANOSECONDS)


def _table_row(outage: Outage) -> list[str]:
    duration = format_duration(_seconds(outage) * NANOSECONDS)
    end = point_in_time(outage.to.ns) or "ongoing"
    return [
        outage.name,
        short_id(outage.node_id, verbose=False),
        outage.status,
        point_in_time(outage.from_.ns) or "unknown",
        f"{end} (purged)" if outage.purged else end,
        duration if outage.from_index else f"at least {duration}",
        outage.reason or ("no reason given" if outage.maintenance else ""),
        point_in_time(outage.maintenance_to.ns),
        outage.cause,
    ]


def _csv_row(outage: Outage, window: OutageList) -> list[str | None]:
    return [
        outage.name,
        outage.node_id,
        outage.status,
        point_in_time(outage.from_.ns) or None,
        point_in_time(outage.to.ns) or None,
        str(_seconds(outage)),
        yes_no(outage.purged),
        yes_no(outage.maintenance),
        outage.reason or None,
        point_in_time(outage.maintenance_to.ns) or None,
        outage.cause or None,
        str(round(window.inside_ns(outage.from_, outage.to) / NANOSECONDS)),
    ]
