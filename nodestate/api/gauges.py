"""Gauges that are read from the state at each scrape, and their two encodings.

There are seven series for each job, so a table's labels are encoded once for all its gauges,
and in steps.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec

from nodestate.api.shapes import encode
from nodestate.metrics import prometheus_labels
from nodestate.planning.steps import STEP_RECORDS, Steps, mapped


class GaugeTable(NamedTuple):
    """Gauges with the same series: `values[i]` has each gauge's value for `labels[i]`."""

    names: Sequence[str]
    labels: list[dict[str, str]]
    values: list[Sequence[int]]

    def add(self, values: Sequence[int], **labels: str) -> None:
        self.labels.append(labels)
        self.values.append(values)


def gauge_table(*names: str) -> GaugeTable:
    return GaugeTable(names, [], [])


def prometheus_parts(
    tables: Sequence[GaugeTable], describe: Callable[[str], str]
) -> Steps[list[bytes]]:
    """Return the pieces of Prometheus' text format; a gauge without series is left out."""
    parts = []
    for table in (one for one in tables if one.labels):
        texts = yield from mapped(prometheus_labels, table.labels)
        for column, dotted in enumerate(table.names):
            name = dotted.replace(".", "_")
            heading = f"# HELP {name} {describe(dotted)}\n# TYPE {name} gauge\n"
            parts.append(heading.encode())
            for start in range(0, len(texts), STEP_RECORDS):
                yield
                piece = slice(start, start + STEP_RECORDS)
                rows = zip(texts[piece], table.values[piece], strict=True)
                lines = [f"{name}{text} {values[column]}\n" for text, values in rows]
                parts.append("".join(lines).encode())
    return parts


def json_parts(tables: Sequence[GaugeTable]) -> Steps[list[msgspec.Raw]]:
    """Return the items of a list of `GaugeSummary`, several in each part."""
    parts = []
    for table in tables:
        texts = yield from mapped(encode, table.labels)
        for column, name in enumerate(table.names):
            form = b'{"Name":' + encode(name) + b',"Value":%d.0,"Labels":%b}'
            for start in range(0, len(texts), STEP_RECORDS):
                yield
                piece = slice(start, start + STEP_RECORDS)
                rows = zip(texts[piece], table.values[piece], strict=True)
                items = [form % (values[column], text) for text, values in rows]
                parts.append(msgspec.Raw(b",".join(items)))
    return parts
