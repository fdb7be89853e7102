"""Decides whether a missed time limit is a server's fault, or that of an overloaded machine.

Only a missed time limit can be excused, and only by the waits for a processor that the lab has
measured meanwhile. A wrong answer is a violation on any machine.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from cluster.checkers.verdicts import Verdict, Wrong, inconclusive, judge
from cluster.history import ServerState, Span

STARVED_SHARE: Final = 0.5
"""A machine is too busy if a server, or the lab, waits for a processor for more than this share of
the time."""
ELECTION_NS: Final = 1_000_000_000
"""How much time before a period counts too: servers that get no processor lose their leader, and
then need an election."""


class _Waits:
    """One server's waits for a processor, summed up from its first sample on."""

    def __init__(self, since_ns: int) -> None:
        self._times_ns = [since_ns]
        self._sums_ns = [0]

    def add(self, sample: ServerState) -> None:
        self._times_ns.append(sample.at_ns)
        self._sums_ns.append(self._sums_ns[-1] + sample.starved_ns)

    def until(self, at_ns: int) -> float:
        """Return the total wait up to `at_ns`, interpolated between the two nearest samples."""
        after = bisect_right(self._times_ns, at_ns)
        if after == 0:
            return 0
        if after == len(self._times_ns):
            return self._sums_ns[-1]
        began_ns, ended_ns = self._times_ns[after - 1 : after + 1]
        low_ns, high_ns = self._sums_ns[after - 1 : after + 1]
        return low_ns + (high_ns - low_ns) * (at_ns - began_ns) / (ended_ns - began_ns)


class Load:
    """How busy the machine was during a run. Simulated servers never wait for a processor."""

    def __init__(self, samples: Iterable[ServerState]) -> None:
        self._waits: dict[str, _Waits] = {}
        for sample in samples:
            if sample.server not in self._waits:
                self._waits[sample.server] = _Waits(sample.at_ns - sample.starved_ns)
            self._waits[sample.server].add(sample)

    def share(self, span: Span) -> float:
        """Return the largest share of a period that any one process waited for a processor."""
        since_ns, until_ns = span[0] - ELECTION_NS, span[1]
        waits = (x.until(until_ns) - x.until(since_ns) for x in self._waits.values())
        return min(max(waits, default=0) / (until_ns - since_ns), 1.0)

    def describe(self, span: Span) -> str:
        """Return a sentence with the period's `share` of waiting, "" if no wait was measured."""
        share = self.share(span)
        if not share:
            return ""
        return f"a server or the lab waited for a processor {share:.0%} of the time"

    def excuses(self, waited: Span | None) -> bool:
        return waited is not None and self.share(waited) > STARVED_SHARE

    def judge(
        self,
        promise: str,
        found: Sequence[Wrong],
        checked_count: int,
        unit: str = "operations",
        *,
        least: int = 1,
    ) -> Verdict:
        """Return a verdict like `verdicts.judge`, but without the violations that load excuses.

        If the load excuses all violations in `found`, the verdict is inconclusive.
        """
        standing = [self._noted(one) for one in found if not self.excuses(one.waited)]
        if standing or not found:
            return judge(promise, standing, checked_count, unit, least=least)
        first = self._noted(found[0]).what.partition("\n")[0]
        reason = f"this machine was too busy: {first}; run again on an idle machine"
        return inconclusive(promise, reason, checked_count, unit)

    def _noted(self, wrong: Wrong) -> Wrong:
        load = self.describe(wrong.waited) if wrong.waited else ""
        return replace(wrong, what=f"{wrong.what} ({load})") if load else wrong
