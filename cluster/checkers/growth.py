"""Checks that the servers' memory and disk use stay flat over time."""

import statistics
from collections.abc import Iterator, Sequence
from contextlib import suppress
from operator import attrgetter
from pathlib import Path
from typing import Final, override

import msgspec

from cluster.checkers.verdicts import Verdict, Wrong, judge

PROC: Final = Path("/proc")
MIB: Final = 1 << 20
BLOCK_BYTES: Final = 512
"""The unit of `st_blocks`, whatever the file system's block size."""
FLAT: Final = "memory and disk are flat"
JUDGED_S: Final = 60.0
"""The shortest trend that is judged: shorter ones mostly show the snapshot cycle."""
GROWTH_MAX: Final = 1.25
"""The factor by which mean use may grow from the first third of a period to the last third.
`ALLOWANCE_MIB` is allowed on top of it."""
ALLOWANCE_MIB: Final = 8.0
"""Growth that is allowed on top of `GROWTH_MAX`."""


class Sample(msgspec.Struct, frozen=True):
    """One server's memory and disk use at one moment."""

    at_s: float
    server: str
    memory_mib: float
    disk_mib: float
    is_calm: bool = False
    """Whether the sample was taken in the final period, which has no faults."""


class Trend(msgspec.Struct, frozen=True):
    """Mean use in the first and in the last third of a period, in MiB."""

    what: str
    first_mib: float
    last_mib: float
    seconds: float

    @property
    def is_flat(self) -> bool:
        return self.last_mib <= self.first_mib * GROWTH_MAX + ALLOWANCE_MIB

    @override
    def __str__(self) -> str:
        return (
            f"{self.what}: {self.first_mib:.1f} MiB in the first third, "
            f"{self.last_mib:.1f} MiB in the last, of {self.seconds:.0f} s"
        )


def memory_mib(pid: int, kind: str = "Pss") -> float:
    """Return a process's memory; PSS divides shared pages among their users."""
    text = (PROC / str(pid) / "smaps_rollup").read_text(encoding="ascii")
    line = next(line for line in text.splitlines() if line.startswith(f"{kind}:"))
    return int(line.split()[1]) / 1024


def disk_mib(directory: Path) -> float:
    """Return a directory's disk use, skipping files that are removed meanwhile."""
    blocks = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            blocks += path.lstat().st_blocks
    return blocks * BLOCK_BYTES / MIB


def find_trends(samples: Sequence[Sample]) -> Iterator[Trend]:
    """Yield memory and disk trends, for the whole run and for its final period.

    Servers that are killed repeatedly never live long enough to show a leak, so the
    final period without faults gets trends of its own.
    """
    calm = [sample for sample in samples if sample.is_calm]
    for when, chosen in (("", samples), (" in the calm", calm)):
        times = {one.at_s for one in chosen}
        if len(times) < 2:
            continue
        start, end = min(times), max(times)
        first = [one for one in chosen if one.at_s <= start + (end - start) / 3]
        last = [one for one in chosen if one.at_s >= end - (end - start) / 3]
        for what, field in (("memory (PSS)", "memory_mib"), ("disk", "disk_mib")):
            mib = attrgetter(field)
            means = statistics.fmean(map(mib, first)), statistics.fmean(map(mib, last))
            yield Trend(what + when, *means, seconds=end - start)


def check_growth(trends: Sequence[Trend]) -> Verdict:
    long = [trend for trend in trends if trend.seconds >= JUDGED_S]
    found = [Wrong(what=f"not flat: {trend}") for trend in long if not trend.is_flat]
    return judge(FLAT, found, len(long), "trends of a minute")
