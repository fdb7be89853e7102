"""Steps of the cluster's time: the times that no leader has watched pass.

A sleep, a downtime of all servers and a set clock look alike: a leader reads the time, and the next
reading by any leader is far away. The leader logs that as a step. The time between two steps is a
*stretch*. What grants or expires follows the clock. What deletes or stops work counts only the time
within stretches, by `in_present`.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Annotated, Final, NamedTuple

from nodestate.model.node import Record
from nodestate.model.text import NANOSECONDS, format_duration
from nodestate.model.versions import CLOCK_STEPS_VERSION, Since

STEP_NS_MIN: Final = 30 * NANOSECONDS
"""Two readings that are further apart than this are a step. An election is far shorter."""
SLACK_NS: Final = STEP_NS_MIN // 2
"""How far a timestamp may lie outside its stretch. The servers get a new time one by one, and take
writes before the leader has logged the step."""
STEPS_KEPT_MAX: Final = 100
UNDONE_WITHIN_NS: Final = 3600 * NANOSECONDS
"""For how much watched time a step forward may turn out to be a wrong clock."""


class Sighting(NamedTuple):
    """A time that a leader has seen, and the last entry that was applied then.

    The newer of two sightings is the greater one, also across a step, which is an entry.
    """

    applied_index: int
    at_ns: int


class ClockStep(Record, frozen=True, kw_only=True):
    """One step, which the entry at `index` has logged.

    A leader saw `before_ns` when `before_index` was the last entry. An entry between the two indexes
    may have a time from either side of the step.
    """

    index: Annotated[int, Since(CLOCK_STEPS_VERSION)] = 0
    before_index: Annotated[int, Since(CLOCK_STEPS_VERSION)] = 0
    before_ns: Annotated[int, Since(CLOCK_STEPS_VERSION)] = 0
    after_ns: Annotated[int, Since(CLOCK_STEPS_VERSION)] = 0

    @property
    def length_ns(self) -> int:
        """Return how far the time has moved; less than 0 for a step back."""
        return self.after_ns - self.before_ns

    def precedes(self, index: int, at_ns: int) -> bool:
        """Say whether a time that the entry at `index` has written is from after this step."""
        if not self.before_index < index < self.index:
            return index >= self.index
        if self.length_ns > 0:
            return at_ns >= self.after_ns - SLACK_NS
        return at_ns <= self.after_ns + SLACK_NS


def format_step(length_ns: int) -> str:
    """Return a step's length in whole seconds, with its sign: `+8h0m1s`."""
    sign = "+" if length_ns > 0 else "-"
    return sign + format_duration(round(abs(length_ns), -9))


class _Stretch(NamedTuple):
    start_ns: float
    end_ns: int
    watched_since_ns: int
    """How much time leaders have watched since the stretch's end."""


def _stretches(steps: Sequence[ClockStep], now_ns: int) -> Iterator[_Stretch]:
    """Yield the stretches, the present one first."""
    end_ns = now_ns
    watched_ns = 0
    for step in reversed(steps):
        yield _Stretch(step.after_ns, end_ns, watched_ns)
        # The time may also have gone back by less than a step.
        watched_ns += max(end_ns - step.after_ns, 0)
        end_ns = step.before_ns
    yield _Stretch(-math.inf, end_ns, watched_ns)


def in_present(steps: Sequence[ClockStep], at_ns: int, now_ns: int) -> int:
    """Return a timestamp moved by the steps since, so that its age has only watched time.

    A time that occurred twice means the later one, which gives the lower age. A time in no stretch,
    as one that an agent's clock has stamped during a step, counts as the nearest time in one.
    """
    nearest_ns = at_ns
    distance_min_ns = math.inf
    for start_ns, end_ns, watched_since_ns in _stretches(steps, now_ns):
        shift_ns = now_ns - watched_since_ns - end_ns
        if start_ns == -math.inf and len(steps) == STEPS_KEPT_MAX:
            # A step back may have undone a step that is forgotten. Alone, it would make all that
            # came before older by its length.
            shift_ns = max(shift_ns, 0)
        if start_ns - SLACK_NS <= at_ns <= end_ns + SLACK_NS:
            return at_ns + shift_ns
        edge_ns = int(min(max(at_ns, start_ns), end_ns))
        if abs(edge_ns - at_ns) < distance_min_ns:
            distance_min_ns = abs(edge_ns - at_ns)
            nearest_ns = edge_ns + shift_ns
    return nearest_ns


def certain_now_ns(steps: Sequence[ClockStep], now_ns: int) -> int:
    """Return the time that has come even if the steps of the last watched hour are undone.

    What has expired by this time may be deleted. A token that has expired only by a clock that is
    ahead thus works again when the clock is mended.
    """
    recent = (
        one
        for one in _stretches(steps, now_ns)
        if one.watched_since_ns < UNDONE_WITHIN_NS
    )
    return min(one.end_ns for one in recent)


def step_after(steps: Sequence[ClockStep], at_ns: int) -> ClockStep | None:
    """Return the step that ends the stretch of a past time; `None` for the present stretch.

    A time that occurred twice means the later one. A time that was skipped means the end of the
    nearest stretch before it. A stretch under a wrong clock is not taken for that: its writes may
    have come long after the times that they bear.
    """
    starts_ns = [-math.inf, *(one.after_ns for one in steps)]
    if at_ns >= starts_ns[-1]:
        return None
    for start_ns, step in reversed([*zip(starts_ns, steps, strict=False)]):
        if start_ns <= at_ns <= step.before_ns:
            return step
    earlier = (one for one in _without_corrections(steps) if one.before_ns < at_ns)
    return max(earlier, key=lambda one: one.before_ns)


def _without_corrections(steps: Sequence[ClockStep]) -> Iterator[ClockStep]:
    """Yield the steps, except each that has undone the step before it."""
    last: ClockStep | None = None
    for step in steps:
        if last is not None and abs(last.length_ns + step.length_ns) <= SLACK_NS:
            last = None
        else:
            last = step
            yield step
