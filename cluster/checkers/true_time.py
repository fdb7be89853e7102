"""Keeps what really happened to time in a simulation: to the clocks, and to the leaders.

This module checks nothing. True time is the event loop's, in seconds, and stands still during a
sleep. Nothing here reads the cluster's time, or the steps that a leader has logged.
"""

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from cluster.history import Fault
from nodestate.raft.rules import quorum_size
from nodestate.testing.simulated.loop import START_NS

STEP_S: Final = 30.0
"""The manual's limit: a time that no leader has watched is a step if it is longer than this."""
NEAR_STEP_S: Final = STEP_S + 3.0
"""Up to this length an outage or a move of a clock may pass for no step, since leaders read the time
only once a second."""
LOOK_S: Final = 0.25
UNBROKEN_S_MAX: Final = 1.5
"""A leader that was seen twice within this time has watched in between."""
FOLLOW_S_MAX: Final = 5.0
"""How long servers without faults may take to follow a majority of the clocks."""
CLOCK_FAULTS: Final = frozenset({"jump_clock", "drift_clock", "sleep"})


class Look(NamedTuple):
    """A moment at which a server that took itself for the leader has run."""

    at_s: float
    term: int


class Span(NamedTuple):
    """A period of true time."""

    from_s: float
    to_s: float


class TrueTime:
    """The moves of the servers' clocks, the servers' starts, and the times in which one has led.

    Call `finish` after the run, and before any question.
    """

    def __init__(self, names: Sequence[str], now_s: Callable[[], float]) -> None:
        self.now_s = now_s
        self.offsets_ns = dict.fromkeys(names, 0)
        """How far each machine's wall clock is ahead of the true time."""
        self._clocks = [(0.0, [0] * len(names))]
        """When a clock has moved, and all offsets from then on, in ascending order."""
        self._moves: list[tuple[float, str, float]] = []
        self._starts: list[tuple[float, str]] = []
        self._looks: list[Look] = []
        self._troubles: list[Span] = []
        self._gaps: list[Span] = []
        self._unsure: list[Span] = []

    # During the run

    def on_move(self, name: str, by_ns: int) -> None:
        self.offsets_ns[name] += by_ns
        self._moves.append((self.now_s(), name, by_ns / 1e9))
        self._clocks.append((self.now_s(), sorted(self.offsets_ns.values())))

    def on_start(self, name: str) -> None:
        self._starts.append((self.now_s(), name))

    def on_leading(self, term: int) -> None:
        now_s, looks = self.now_s(), self._looks
        if not looks or looks[-1].term != term or now_s - looks[-1].at_s >= LOOK_S:
            looks.append(Look(now_s, term))

    def finish(self, faults: Iterable[Fault], writes_s: Sequence[float]) -> None:
        """Work out when no leader has watched; `writes_s` are the times of the log's commands."""
        self._troubles = [
            Span(one.began_ns / 1e9, one.ended_ns / 1e9)
            for one in faults
            if one.kind not in CLOCK_FAULTS and not one.skipped
        ]
        looks = [Look(0.0, 0), *self._looks, Look(self.now_s(), 0)]
        self._gaps = [
            Span(one.at_s, later.at_s)
            for one, later in pairwise(looks)
            if later.term != one.term or later.at_s - one.at_s > UNBROKEN_S_MAX
        ]
        for gap in self._gaps:
            from_s = gap.from_s
            if self._is_downtime(gap):
                # The manual counts a downtime from the last write.
                from_s = max((x for x in writes_s if x <= from_s), default=0.0)
            while self._unsure and self._unsure[-1].to_s >= from_s:
                from_s = min(from_s, self._unsure.pop().from_s)
            self._unsure.append(Span(from_s, gap.to_s))

    def _is_downtime(self, gap: Span) -> bool:
        """Say whether a majority has started anew, and so may know nothing of the last leader."""
        started = {
            name
            for at_s, name in self._starts
            if gap.from_s - FOLLOW_S_MAX <= at_s <= gap.to_s
        }
        return len(started) >= quorum_size(len(self.offsets_ns))

    # How much time has passed

    def most_s(self, from_s: float, to_s: float) -> float:
        """Return the most time that may count between two moments: all but the outages."""
        drift_s = self._drift_s(to_s)
        outages_s = sum(
            min(gap.to_s, to_s) - gap.from_s
            for gap in self._gaps
            if from_s <= gap.from_s < to_s
            and gap.to_s - gap.from_s > NEAR_STEP_S + drift_s
        )
        return to_s - from_s - outages_s + drift_s

    def least_s(self, from_s: float, to_s: float) -> float:
        """Return the least time that must count between two moments: that with a leader."""
        unsure_s = sum(
            max(min(one.to_s, to_s) - max(one.from_s, from_s), 0)
            for one in self._unsure
        )
        return to_s - from_s - unsure_s - self._drift_s(to_s)

    def _drift_s(self, until_s: float) -> float:
        """Return by how much the cluster's time may have moved without a step.

        That comes of short moves of clocks, and of a move back that almost cancels an outage. A
        downtime is such an outage from its last write on.
        """
        short_s: Counter[str] = Counter()
        cancelled_s = 0.0
        outages = [*self._gaps, *self._unsure]
        for at_s, name, by_s in self._moves:
            if at_s > until_s:
                break
            if abs(by_s) <= NEAR_STEP_S:
                short_s[name] += math.ceil(abs(by_s) * 1000)
            elif any(abs(x.to_s - x.from_s + by_s) <= NEAR_STEP_S for x in outages):
                cancelled_s = STEP_S
        # The time may go from a clock that is behind to one that is ahead.
        return 2 * max(short_s.values(), default=0) / 1000 + cancelled_s

    def looks_s(self, from_s: float, to_s: float) -> list[float]:
        return [one.at_s for one in self._looks if from_s <= one.at_s <= to_s]

    # What the clocks said

    def stamped_s(self, stamp_ns: int, logged_s: float) -> float:
        """Return when a timestamp was taken that entered the log at `logged_s`."""
        offsets_ns = {x for _, offsets in self._until(logged_s) for x in offsets}
        times_s = ((stamp_ns - START_NS - one) / 1e9 for one in offsets_ns)
        return min(min(times_s, key=lambda one: abs(one - logged_s)), logged_s)

    def clock_ns(self, at_s: float) -> tuple[int, int]:
        """Return the earliest and the latest time that a server may take for the cluster's.

        That is the median of the clocks. While a fault keeps the servers from reading all clocks,
        it is what any clock has ever said.
        """
        clocks, since_s = self._until(at_s), at_s - FOLLOW_S_MAX
        if any(one.from_s <= at_s and since_s <= one.to_s for one in self._troubles):
            offsets_ns = [x for _, offsets in clocks for x in offsets]
        else:
            recent = clocks[max(len(self._until(since_s)) - 1, 0) :]
            count = len(self.offsets_ns)
            middle = slice((count - 1) // 2, count // 2 + 1)
            offsets_ns = [x for _, offsets in recent for x in offsets[middle]]
        true_ns = START_NS + round(at_s * 1e9)
        return true_ns + min(offsets_ns), true_ns + max(offsets_ns)

    def _until(self, at_s: float) -> list[tuple[float, list[int]]]:
        return self._clocks[: bisect_right(self._clocks, at_s, key=lambda one: one[0])]
