"""The ledger: which faults were done and noticed, for every kind there is.

A kind that was never done, or that nothing showed to have taken effect, is in it as well:
what was not tried did not hold.
"""

import textwrap
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec

from cluster.faults.catalogue import CATALOGUE
from cluster.stage import Engine

WIDTH: Final = 90


class LedgerLine(msgspec.Struct, frozen=True):
    """One kind of fault: how often it was done, and how often that was noticed.

    `absent` says why the engine has it not.
    """

    number: int
    fault: str
    fired_count: int
    observed_count: int
    absent: str = ""


def ledger(
    engine: Engine, fired: Mapping[str, int], observed: Mapping[str, int]
) -> Iterator[LedgerLine]:
    """Yield a line for each kind of the catalogue, in its order."""
    for fault in sorted(CATALOGUE.values(), key=lambda one: one.number):
        if fault.number == 0:
            continue
        yield LedgerLine(
            fault.number,
            fault.name,
            fired.get(fault.name, 0),
            observed.get(fault.name, 0),
            "" if engine in fault.engines() else fault.absent,
        )


def describe(lines: Iterable[LedgerLine]) -> str:
    """Return all of it for people; those that were not done share the last lines."""
    listed: list[str] = []
    undone: list[str] = []
    for line in lines:
        if line.fired_count or line.absent:
            listed.append(describe_line(line))
        else:
            undone.append(line.fault)
    if undone:
        text = f"not done this time: {', '.join(undone)}"
        listed.append(
            textwrap.fill(text, WIDTH, initial_indent="  ", subsequent_indent="    ")
        )
    return "\n".join(listed)


def describe_line(line: LedgerLine) -> str:
    """Return a line for people."""
    if line.absent:
        return f"  {line.number:3}  {line.fault:17}  none: {line.absent}"
    counts = f"{line.fired_count:8,} done {line.observed_count:8,} noticed"
    return f"  {line.number:3}  {line.fault:17} {counts}"
