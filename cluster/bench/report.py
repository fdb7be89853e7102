"""Collects the figures of a benchmark run, and formats them as a table and as JSON."""

import os
import platform
import sysconfig
from collections.abc import Sequence
from statistics import median
from typing import Final

import msgspec

from cluster.bench.load import GENERATOR, Load

IS_OPTIMISED: Final = "--enable-optimizations" in (
    sysconfig.get_config_var("CONFIG_ARGS") or ""
)


class Figure(msgspec.Struct, frozen=True):
    """One measured number in the report; `where` names the server or system that had the load."""

    name: str
    title: str
    value: float
    unit: str
    where: str = ""
    p50_ms: float | None = None
    p99_ms: float | None = None
    bound: str = ""
    """`over` or `under`, if a time limit was reached and the value is only a bound."""

    @property
    def text(self) -> str:
        return f"{self.bound} {_number(self.value)} {self.unit}".strip()


class Report(msgspec.Struct, kw_only=True):
    """The figures and failures of one benchmark run, and the machine that it ran on."""

    machine: str = f"{platform.system()} {platform.release()} {platform.machine()}"
    cores: int = os.cpu_count() or 0
    python: str = platform.python_version()
    is_python_optimised: bool = IS_OPTIMISED
    load_generator: str = GENERATOR
    node_count: int = 0
    node_bytes: int = 0
    list_bytes: int = 0
    figures: list[Figure] = []
    failures: list[str] = []

    def add(
        self,
        name: str,
        title: str,
        value: float,
        unit: str,
        where: str = "",
        *ms: float,
        bound: str = "",
    ) -> None:
        """Add a figure and print it at once; `ms` are its p50 and p99 latencies, if it has any."""
        p50_ms, p99_ms = ms or (None, None)
        figure = Figure(name, title, value, unit, where, p50_ms, p99_ms, bound)
        self.figures.append(figure)
        place = f" [{where}]" if where else ""
        print(f"  {title}{place}: {figure.text}", flush=True)

    def fail(self, text: str) -> None:
        """Note that something could not be measured; the run goes on."""
        self.failures.append(text)
        print(f"  {text}", flush=True)

    def add_loads(self, name: str, title: str, where: str, *loads: Load) -> None:
        """Add the median rate and latencies of some loads, and their failures if any."""
        p50_ms = median(load.p50_ms for load in loads)
        p99_ms = median(load.p99_ms for load in loads)
        self.add(name, title, median_rate(loads), "/s", where, p50_ms, p99_ms)
        if failed := sum(load.failed for load in loads):
            self.add(f"{name}_failed", f"{title}: failed", failed, "", where)

    def to_json(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(self), indent=2) + b"\n"

    def to_table(self) -> str:
        rows = [["", "where", "measured", "p50 ms", "p99 ms"]]
        rows += [
            [one.title, one.where, one.text, _number(one.p50_ms), _number(one.p99_ms)]
            for one in self.figures
        ]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        layout = "  ".join(
            f"{{:{'<' if at < 2 else '>'}{n}}}" for at, n in enumerate(widths)
        )
        lines = [layout.format(*row).rstrip() for row in rows]
        lines += self.failures
        build = "with" if self.is_python_optimised else "without"
        lines.append(
            f"\n{self.machine}, {self.cores} cores, Python {self.python} built {build} "
            f"optimisations; load by {self.load_generator} on the same machine."
        )
        if self.node_count:
            lines.append(
                f"{self.node_count:,} nodes of {self.node_bytes:,} bytes, "
                f"list of {self.list_bytes:,} bytes."
            )
        return "\n".join(lines)


def median_rate(loads: Sequence[Load]) -> float:
    return median(load.per_second for load in loads)


def clients_text(count: int) -> str:
    return "1 client" if count == 1 else f"{count} clients"


def _number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
