"""What a checker says of one property: held, violated, or inconclusive, and why.

A violation names the first operation that is wrong and what it contradicts, by their
`op`, so that the report page can show them; entries of the log are named `entry 118`. A
property that was hardly put to the test did not hold: it is inconclusive.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import Final

import msgspec
from typing_extensions import override

SHOWN_MAX: Final = 5
"""Further violations of one property that are kept beside the first one."""


class Result(StrEnum):
    """What came of checking one property, the worst last."""

    HELD = "held"
    INCONCLUSIVE = "inconclusive"
    VIOLATED = "violated"


class Wrong(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Something that must not be: `what` in words, and where to look.

    `op` is the operation, client or server that is wrong, `contradicts` are those that
    cannot be true beside it. `at_ns` is when it was seen, in the run's time.
    """

    what: str
    op: str = ""
    contradicts: tuple[str, ...] = ()
    at_ns: int = 0


class Verdict(msgspec.Struct, frozen=True, omit_defaults=True):
    """What one checker says. Make it with `judge`, `held`, `violated` or `inconclusive`.

    `checked_count` is how many things were looked at, `unit` what they are. `first` is
    there if and only if the property is violated; `reason` says why it is inconclusive.
    `wrong_count` counts all that was wrong, of which `others` has the next few.
    """

    promise: str
    result: Result
    checked_count: int = 0
    unit: str = "operations"
    reason: str = ""
    first: Wrong | None = None
    others: tuple[Wrong, ...] = ()
    wrong_count: int = 0

    @override
    def __str__(self) -> str:
        facts = f"{self.checked_count:,} {self.unit}"
        if self.first is None:
            reason = f": {self.reason}" if self.reason else ""
            return f"{self.result:12}  {self.promise} ({facts}){reason}"
        lines = [f"{self.result:12}  {self.promise} ({self.wrong_count} of {facts})"]
        lines += [f"  first: {self.first.what.partition(chr(10))[0]}"]
        lines += [f"  contradicts: {other}" for other in self.first.contradicts]
        return "\n".join(lines)


def held(promise: str, checked_count: int, unit: str = "operations") -> Verdict:
    return Verdict(promise, Result.HELD, checked_count, unit)


def violated(
    promise: str, found: Sequence[Wrong], checked_count: int, unit: str = "operations"
) -> Verdict:
    """Return what is wrong, the first one first."""
    assert found, "a violation has something that is wrong"
    return Verdict(
        promise,
        Result.VIOLATED,
        checked_count,
        unit,
        first=found[0],
        others=tuple(found[1 : 1 + SHOWN_MAX]),
        wrong_count=len(found),
    )


def inconclusive(
    promise: str, reason: str, checked_count: int = 0, unit: str = "operations"
) -> Verdict:
    """Return that nobody can tell, and why."""
    return Verdict(promise, Result.INCONCLUSIVE, checked_count, unit, reason)


def judge(
    promise: str,
    found: Sequence[Wrong],
    checked_count: int,
    unit: str = "operations",
    *,
    least: int = 1,
) -> Verdict:
    """Return the verdict on what was found among so many things that were looked at.

    Where nothing is wrong among fewer than `least`, that says nothing.
    """
    if found:
        return violated(promise, found, checked_count, unit)
    if checked_count < least:
        reason = f"not put to the test: at least {least:,} {unit} are needed"
        return inconclusive(promise, reason, checked_count, unit)
    return held(promise, checked_count, unit)


def overall(verdicts: Sequence[Verdict]) -> Result:
    """Return the worst of all; nothing checked is inconclusive."""
    order = list(Result)
    results = [verdict.result for verdict in verdicts]
    return max(results, key=order.index, default=Result.INCONCLUSIVE)


def to_text(verdicts: Sequence[Verdict]) -> str:
    """Return all verdicts for people, violations first, and what they add up to."""
    order = list(Result)
    worst_first = sorted(verdicts, key=lambda one: -order.index(one.result))
    lines = [str(verdict) for verdict in worst_first]
    return "\n".join([*lines, f"in all: {overall(verdicts)}"])
