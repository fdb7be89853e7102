"""Prints the table or CSV of `node outages -summary`, which has one row for each node."""

from typing import Final

from nodestate.cli.session import Session
from nodestate.cli.terminal import columns, short_id
from nodestate.inventory.exports import csv_of
from nodestate.model.text import NANOSECONDS, format_duration
from nodestate.wire.history import NodeUptime, OutageSummary

_HEADINGS: Final = ("Name", "ID", "Status", "Outages")
_DURATIONS: Final = ("Down", "Maintenance", "Lapsed TTL", "Known")


def print_summary(session: Session, summary: OutageSummary) -> None:
    args, console = session.args, session.console
    no_nodes = "No nodes match the filter" if args.filter else "No known nodes"
    if args.out == "csv":
        headings = (*_HEADINGS, *(f"{one} Seconds" for one in _DURATIONS), "Up Percent")
        console.exactly(csv_of(headings, map(_csv_row, summary.nodes)), end="\n")
        if not summary.nodes:
            console.error(no_nodes)
    elif summary.nodes:
        rows = map(_table_row, summary.nodes)
        console.output(columns([(*_HEADINGS, *_DURATIONS, "Up"), *rows]))
    else:
        console.output(no_nodes)
    if count := summary.without_ttl:
        nodes_have = "node has" if count == 1 else "nodes have"
        console.error(
            f"{count} external {nodes_have} no TTL: "
            "if nothing observes such a node, it counts as up even when it is dead"
        )


def _seconds(row: NodeUptime) -> list[int]:
    durations = (row.down, row.down_in_maintenance, row.down_by_ttl, row.known)
    return [round(ns / NANOSECONDS) for ns in durations]


def _table_row(row: NodeUptime) -> list[str]:
    return [
        row.name,
        short_id(row.node_id, verbose=False),
        row.status,
        str(row.outages),
        *(format_duration(seconds * NANOSECONDS) for seconds in _seconds(row)),
        "unknown" if row.up_percent is None else f"{row.up_percent:.3f}%",
    ]


def _csv_row(row: NodeUptime) -> list[str | None]:
    return [
        row.name,
        row.node_id,
        row.status,
        str(row.outages),
        *map(str, _seconds(row)),
        # With a trailing zero, `csv_of` would mark the number as text.
        None if row.up_percent is None else f"{row.up_percent:g}",
    ]
