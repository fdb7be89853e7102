"""How much memory and disk servers take over time, and whether that is flat."""

import statistics
from collections.abc import Iterator, Sequence
from contextlib import suppress
from operator import attrgetter
from pathlib import Path
from typing import Final

import msgspec
from typing_extensions import override

from cluster.verdicts import Verdict, Wrong, judge

PROC: Final = Path("/proc")
MIB: Final = 1 << 20
BLOCK_BYTES: Final = 512
"""What `st_blocks` counts, whatever the file system's own blocks are."""
FLAT: Final = "memory and disk are flat"
JUDGED_S: Final = 60.0
"""A shorter trend says more about when the last snapshot was."""
GROWTH_MAX: Final = 1.25
"""How many times the first third the last third may be,"""
ALLOWANCE_MIB: Final = 8.0
"""and how much more than that."""


class Sample(msgspec.Struct, frozen=True):
    """What one server took at one moment."""

    at_s: float
    server: str
    memory_mib: float
    disk_mib: float
    is_calm: bool = False
    """No fault will happen any more."""


class Trend(msgspec.Struct, frozen=True):
    """Averages of the first and of the last third of a time, in MiB."""

    what: str
    first_mib: float
    last_mib: float
    seconds: float

    @property
    def is_flat(self) -> bool:
        """Say whether it grew by no more than the margin."""
        return self.last_mib <= self.first_mib * GROWTH_MAX + ALLOWANCE_MIB

    @override
    def __str__(self) -> str:
        return (
            f"{self.what}: {self.first_mib:.1f} MiB in the first third, "
            f"{self.last_mib:.1f} MiB in the last, of {self.seconds:.0f} s"
        )


def memory_mib(pid: int, kind: str = "Pss") -> float:
    """Return a process's memory; PSS counts what processes share in equal parts."""
    text = (PROC / str(pid) / "smaps_rollup").read_text(encoding="ascii")
    line = next(line for line in text.splitlines() if line.startswith(f"{kind}:"))
    return int(line.split()[1]) / 1024


def disk_mib(directory: Path) -> float:
    """Return what a directory's files take; those that go away meanwhile are nothing."""
    blocks = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            blocks += path.lstat().st_blocks
    return blocks * BLOCK_BYTES / MIB


def find_trends(samples: Sequence[Sample]) -> Iterator[Trend]:
    """Yield trends of memory and disk, and of both in the calm.

    Servers that are killed again and again never live long enough to show a leak: the
    calm is for that.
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
