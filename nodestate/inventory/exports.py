"""Exports nodes as the rows of a table, and as a CSV file that can be registered again."""

import csv
import io
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Any, Final

import msgspec

from nodestate.inventory.cells import to_cell
from nodestate.inventory.machines import ADDRESS, DATACENTER, NAME, TTL
from nodestate.inventory.sheets import check_size
from nodestate.model.text import format_duration

Entry = dict[str, Any]
"""A node as `GET /v1/nodes?fields=` lists it."""

SHEET_FIELDS: Final = (NAME, ADDRESS, DATACENTER, "NodeClass", "NodePool", TTL)
_MILLISECOND_NS: Final = 1_000_000


def ttl_text(ns: int) -> str:
    """Return a TTL as a duration that parses back to exactly `ns`; "" if there is no TTL."""
    if ns % _MILLISECOND_NS:
        return f"{ns}ns"
    return format_duration(ns) if ns else ""


def value_of(node: Entry, field: str) -> str | None:
    """Return a node's field as text, or `None` if it is unset.

    Only an entry of a map, such as `Meta.rack`, can be `""`: any other empty field counts as unset.
    """
    name, is_of_map, key = field.partition(".")
    value = node.get(name)
    if value is None:
        return None
    if is_of_map:
        text: str | None = value.get(key)
        return text
    if field == TTL:
        return ttl_text(value) or None
    if isinstance(value, str):
        return value or None
    return msgspec.json.encode(value).decode()


def sheet_fields(nodes: Sequence[Entry]) -> list[str]:
    """Return the columns of a full export; raise `TextError` if the sheet would be over a limit."""
    keys = {key for node in nodes for key in node["Meta"] or ()}
    fields = [*SHEET_FIELDS, *(f"Meta.{key}" for key in sorted(keys))]
    check_size(0, len(fields), len(fields) * len(nodes))
    return fields


def csv_of(headings: Sequence[str], rows: Iterable[Sequence[str | None]]) -> str:
    """Return the text of a CSV file in which no cell is a formula, without the last line end."""
    buffer = io.StringIO()
    # The writer quotes a cell with CR or LF only if its line terminator has that character. So it
    # is given CRLF, which is then removed from each row.
    writer = csv.writer(buffer, lineterminator="\r\n")
    cells = (map(to_cell, row, headings, strict=False) for row in rows)
    lines = []
    for row in chain([map(to_cell, headings)], cells):
        writer.writerow(row)
        lines.append(buffer.getvalue().removesuffix("\r\n"))
        buffer.seek(0)
        buffer.truncate()
    return "\n".join(lines)
