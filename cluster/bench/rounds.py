"""Runs a benchmark in rounds, and reports the medians.

In each round, every compared system ("side") runs alone on a new cluster. The sides take turns to
go first. A figure is the median of its rounds, and a ratio is the median of the rounds' ratios.
"""

from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import NamedTuple

from cluster.bench.cluster import THIS, BenchCluster, Sides
from cluster.bench.report import Report


class Rounds(NamedTuple):
    """The command-line options for a benchmark that runs in rounds.

    `sides` are the systems to compare, `starts` is the number of rounds, and `limit_s` is the time
    limit for each step.
    """

    sides: Sides
    starts: int
    limit_s: float
    is_quick: bool


class Measured(NamedTuple):
    """A number that was measured in one round.

    `bound` is `over` or `under` if the value is only a bound, as when a time limit was reached.
    """

    title: str
    value: float
    unit: str
    bound: str = ""


Round = Mapping[str, Measured]
"""The figures of one side in one round, by name."""


def measure_in_rounds(
    report: Report, rounds: Rounds, play: Callable[[BenchCluster], Round]
) -> None:
    """Call `play` for each side in each round, and report the medians of the figures it returns.

    Each call gets a new cluster that is not started yet. A call that raises is reported as a
    failure, and has no figures.
    """
    played: dict[str, list[Round]] = {side: [] for side in rounds.sides}
    for start in range(rounds.starts):
        for side in reversed(played) if start % 2 else played:
            text = f"round {start + 1} of {rounds.starts} [{side}]"
            print(f"  {text}", flush=True)
            try:
                with rounds.sides[side]() as cluster:
                    found = play(cluster)
            except Exception as error:  # noqa: BLE001  the other figures are still wanted
                report.fail(f"{text}: failed: {error!r:.400}")
                found = {}
            played[side].append(found)
    report_rounds(report, played)


def report_rounds(report: Report, played: Mapping[str, Sequence[Round]]) -> None:
    """Report the median of each figure over the rounds, as `NAME_SIDE`.

    The median ratio of this checkout to each other side is reported as `NAME_ratio_SIDE`.
    """
    names = (name for of_side in played.values() for one in of_side for name in one)
    for name in dict.fromkeys(names):
        for side, of_side in played.items():
            found = [one[name] for one in of_side if name in one]
            add_median(report, f"{name}_{side}", side, found)
        for side in (one for one in played if one != THIS):
            ratios = [
                found_ratio
                for own, other in zip(played[THIS], played[side], strict=True)
                if name in own
                and name in other
                and (found_ratio := ratio(own[name].title, own[name], other[name]))
            ]
            add_median(report, f"{name}_ratio_{side}", f"{THIS} / {side}", ratios)


def ratio(title: str, a: Measured, b: Measured) -> Measured | None:
    """Return `a / b`; `None` if `b` is 0, or if the bounds allow any ratio."""
    if not b.value or (a.bound and a.bound == b.bound):
        return None
    inverse = {"over": "under", "under": "over", "": ""}[b.bound]
    return Measured(title, a.value / b.value, "x", a.bound or inverse)


def add_median(
    report: Report, name: str, where: str, found: Sequence[Measured]
) -> None:
    if not found:
        return
    values, title = [one.value for one in found], found[0].title
    if len(found) > 1:
        title += f" ({len(found)} rounds, {min(values):,.4g} to {max(values):,.4g})"
    bound = " or ".join(sorted({one.bound for one in found} - {""}))
    report.add(name, title, median(values), found[0].unit, where, bound=bound)
