"""A checker's verdict on one promise: held, violated, inconclusive or not judged.

A violation names the first wrong operation, and the operations that it contradicts, by their `op`,
so that the report page can show them; log entries are named like `entry 118`. A promise that was
tested too little is inconclusive, not held. A promise whose check is off in this kind of run is not
judged: a longer run would not change that, so the verdict is printed but decides no exit code.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import Final, override

import msgspec

from cluster.history import Span

SHOWN_MAX: Final = 5
"""How many violations of one promise are kept besides the first."""
RUN_LONGER: Final = "run longer, or with more clients"
NEVER_HEALED: Final = "the faults were never healed; let the run go on to its end"


class Result(StrEnum):
    """The result of checking one promise; a later member outweighs an earlier member."""

    NOT_JUDGED = "not judged"
    HELD = "held"
    INCONCLUSIVE = "inconclusive"
    VIOLATED = "violated"


class Wrong(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One violation: a description, and where to find it.

    `op` is the operation, client or server that is wrong; `contradicts` names the operations, log
    entries or servers that it is inconsistent with. `at_ns` is when the violation was seen, counted
    from the start of the run.
    """

    what: str
    op: str = ""
    contradicts: tuple[str, ...] = ()
    at_ns: int = 0

    @property
    def summary(self) -> str:
        """The first line of `what`; if that ends with a colon, the last line is added."""
        first, *log = self.what.rstrip().split("\n")
        return f"{first} {log[-1]}" if log and first.endswith(":") else first

    waited: Span | None = None
    """The period of the wait, if only a time limit was missed. A busy machine may excuse that
    (`checkers.load`)."""


class Verdict(msgspec.Struct, frozen=True, omit_defaults=True):
    """One promise's verdict; made by `judge`, `held`, `violated`, `inconclusive` or `not_judged`.

    `checked_count` is the number of cases checked, `unit` what they are. `first` is set
    if and only if the promise is violated; `reason` says why it is inconclusive or not judged.
    `wrong_count` counts all violations; `others` has the next few after `first`.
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
        if self.result is Result.NOT_JUDGED:
            return f"{self.result:12}  {self.promise}: {self.reason}"
        facts = f"{self.checked_count:,} {self.unit}"
        if self.first is None:
            reason = f": {self.reason}" if self.reason else ""
            return f"{self.result:12}  {self.promise} ({facts}){reason}"
        # One case can be wrong several times, such as a variable on each server.
        among = "of" if self.wrong_count <= self.checked_count else "wrong, with"
        lines = [
            f"{self.result:12}  {self.promise} ({self.wrong_count} {among} {facts})"
        ]
        lines += [f"  first: {self.first.summary}"]
        lines += [f"  contradicts: {other}" for other in self.first.contradicts]
        return "\n".join(lines)


def held(promise: str, checked_count: int, unit: str = "operations") -> Verdict:
    return Verdict(promise, Result.HELD, checked_count, unit)


def violated(
    promise: str, found: Sequence[Wrong], checked_count: int, unit: str = "operations"
) -> Verdict:
    """Return a violated verdict; `found` begins with the first violation."""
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
    """Return an inconclusive verdict; `reason` says what is missing, and what the user can do."""
    return Verdict(promise, Result.INCONCLUSIVE, checked_count, unit, reason)


def not_judged(promise: str, reason: str) -> Verdict:
    return Verdict(promise, Result.NOT_JUDGED, reason=reason)


def judge(
    promise: str,
    found: Sequence[Wrong],
    checked_count: int,
    unit: str = "operations",
    *,
    least: int = 1,
    advice: str = RUN_LONGER,
) -> Verdict:
    """Return the verdict for the violations `found` among `checked_count` cases.

    With no violation and fewer than `least` cases, it is inconclusive, and gives `advice`.
    """
    if found:
        return violated(promise, found, checked_count, unit)
    if checked_count < least:
        reason = f"not put to the test: at least {least:,} {unit} are needed; {advice}"
        return inconclusive(promise, reason, checked_count, unit)
    return held(promise, checked_count, unit)


def overall(verdicts: Sequence[Verdict]) -> Result:
    """Return the worst result; if no promise was judged, it is inconclusive."""
    order = list(Result)
    results = [verdict.result for verdict in verdicts]
    results = [one for one in results if one is not Result.NOT_JUDGED]
    return max(results, key=order.index, default=Result.INCONCLUSIVE)


def to_text(verdicts: Sequence[Verdict]) -> str:
    """Return the verdicts as text, violations first, then the overall result."""
    order = list(Result)
    worst_first = sorted(verdicts, key=lambda one: -order.index(one.result))
    lines = [str(verdict) for verdict in worst_first]
    return "\n".join([*lines, last_line(verdicts)])


def last_line(verdicts: Sequence[Verdict]) -> str:
    """Return the overall result as text; `held` stands alone only if every promise was judged."""
    result = overall(verdicts)
    count = sum(one.result is Result.NOT_JUDGED for one in verdicts)
    if result is Result.HELD and count:
        return f"in all: {result}, except for {count} not judged"
    return f"in all: {result}"
