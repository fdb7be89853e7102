"""Benchmark figures as a table and as JSON, compared with Nomad's."""

import os
import platform
from collections.abc import Sequence
from statistics import mean, median
from typing import Final

import msgspec

from cluster.bench.load import GENERATOR, Load

# What a real cluster of three Nomad 0.10.9 servers did on a machine of two cores.
NOMAD: Final[dict[str, float]] = {
    "eligibility_writes_1": 550,
    "eligibility_writes_64": 2150,
    "eligibility_writes_256": 3540,
    "node_reads": 22_000,
    "list_reads": 35,
    "list_fanout_100": 13.6,
    "node_fanout_1000": 0.41,
    "registrations_single": 260,
    "memory_pss": 146,
}
# On that machine a bare low-level aiohttp server gave this many answers a second.
YARDSTICK: Final = "yardstick"
YARDSTICK_THERE: Final = 35_000
SMALLER_IS_BETTER: Final = frozenset({"s", "MB", "ms"})


class Figure(msgspec.Struct, frozen=True):
    """One thing that was measured; `where` is the server that was loaded."""

    name: str
    title: str
    value: float
    unit: str
    where: str = ""
    p50_ms: float | None = None
    p99_ms: float | None = None

    @property
    def nomad(self) -> float | None:
        """Return Nomad's figure for the same thing, where there is one."""
        return NOMAD.get(self.name)

    @property
    def times_better(self) -> float | None:
        """Return how many times better than Nomad's this figure is."""
        if self.nomad is None or not self.value:
            return None
        if self.unit in SMALLER_IS_BETTER:
            return self.nomad / self.value
        return self.value / self.nomad


class Report(msgspec.Struct, kw_only=True):
    """The figures of one run, and where it ran."""

    machine: str = f"{platform.system()} {platform.release()} {platform.machine()}"
    cores: int = os.cpu_count() or 0
    python: str = platform.python_version()
    load_generator: str = GENERATOR
    node_count: int = 0
    node_bytes: int = 0
    list_bytes: int = 0
    figures: list[Figure] = []

    def add(
        self,
        name: str,
        title: str,
        value: float,
        unit: str,
        where: str = "",
        *ms: float,
    ) -> None:
        """Add a figure and print it at once; `ms` are its p50 and p99."""
        self.figures.append(Figure(name, title, value, unit, where, *ms))
        place = f" [{where}]" if where else ""
        print(f"  {title}{place}: {value:,.6g} {unit}".rstrip(), flush=True)

    def add_loads(self, name: str, title: str, where: str, *loads: Load) -> None:
        """Add the median rate and latencies of some loads, and their failures if any."""
        p50_ms = median(load.p50_ms for load in loads)
        p99_ms = median(load.p99_ms for load in loads)
        self.add(name, title, median_rate(loads), "/s", where, p50_ms, p99_ms)
        if failed := sum(load.failed for load in loads):
            self.add(f"{name}_failed", f"{title}: failed", failed, "", where)

    def machine_speed(self) -> float | None:
        """Return this machine's speed relative to that of Nomad's figures."""
        rates = [figure.value for figure in self.figures if figure.name == YARDSTICK]
        return mean(rates) / YARDSTICK_THERE if rates else None

    def to_json(self) -> bytes:
        plain = msgspec.to_builtins(self) | {"machine_speed": self.machine_speed()}
        for figure, row in zip(self.figures, plain["figures"], strict=True):
            row.update(nomad=figure.nomad, times_better=figure.times_better)
        return msgspec.json.format(msgspec.json.encode(plain), indent=2) + b"\n"

    def to_table(self) -> str:
        rows = [["", "server", "measured", "p50 ms", "p99 ms", "Nomad", "times better"]]
        for one in self.figures:
            others = map(_number, (one.p50_ms, one.p99_ms, one.nomad, one.times_better))
            rows.append(
                [one.title, one.where, f"{_number(one.value)} {one.unit}", *others]
            )
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        layout = "  ".join(
            f"{{:{'<' if at < 2 else '>'}{n}}}" for at, n in enumerate(widths)
        )
        lines = [layout.format(*row).rstrip() for row in rows]
        lines.append(
            f"\n{self.machine}, {self.cores} cores, Python {self.python}; "
            f"load by {self.load_generator} on the same machine."
        )
        if speed := self.machine_speed():
            lines.append(
                f"{self.node_count:,} nodes of {self.node_bytes:,} bytes, "
                f"list of {self.list_bytes:,} bytes.\n"
                "Nomad: three servers of 0.10.9 on another machine of two cores, on which "
                f"bare aiohttp answered {YARDSTICK_THERE:,} times a second; this one did "
                f"{speed:.0%} of that, on average over the run."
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
