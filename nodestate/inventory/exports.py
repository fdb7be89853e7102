"""Nodes as the rows of a table, and as a CSV file that can be registered again."""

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
    """Return a TTL as a duration that reads back exactly; "" for none."""
    if ns % _MILLISECOND_NS:
        return f"{ns}ns"
    return format_duration(ns) if ns else ""


def value_of(node: Entry, field: str) -> str | None:
    """Return a field as text, or `None` if it is unset. Only a map's value can be empty text."""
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
    """Return the columns of a whole sheet; raise `TextError` if it would be over a limit."""
    keys = {key for node in nodes for key in node["Meta"] or ()}
    fields = [*SHEET_FIELDS, *(f"Meta.{key}" for key in sorted(keys))]
    check_size(0, len(fields), len(fields) * len(nodes))
    return fields


def csv_of(headings: Sequence[str], rows: Iterable[Sequence[str | None]]) -> str:
    """Return a CSV file without its last line end, in which no cell is a formula."""
    buffer = io.StringIO()
    # The writer quotes a cell only for the characters of its own line end, so it keeps both.
    writer = csv.writer(buffer, lineterminator="\r\n")
    cells = (map(to_cell, row, headings) for row in rows)
    lines = []
    for row in chain([map(to_cell, headings)], cells):
        writer.writerow(row)
        lines.append(buffer.getvalue().removesuffix("\r\n"))
        buffer.seek(0)
        buffer.truncate()
    return "\n".join(lines)
