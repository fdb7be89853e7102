"""Checks locks on variables, from what their contenders were told and when.

All times are the simulation's true time. A lease begins when the lock is granted. It ends two TTLs
after the last acknowledged acquisition or renewal was sent, or when the release is sent. It lasts
two TTLs because a holder that uses Nomad's Go package keeps working far into the second TTL.

The promises hold for any wall clocks. Monotonic clocks that stop or run at different speeds are not
simulated: `LockDelay` is the margin for those. After healing, a dead holder's lock must come free
within two TTLs plus the lock delay; an election restarts that time.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import permutations
from typing import Final

from cluster.checkers.raft import Violation
from cluster.history import NEVER

ONE_HOLDER: Final = "a lock has one holder at a time"
LOCK_KEPT: Final = "a lock is kept while its lease lasts"
FENCING: Final = "fencing numbers only grow"
GUARDED: Final = "a write with a lost lock is refused"
FREED: Final = "a dead holder's lock comes free"


@dataclass
class Tenure:
    """One client's time as the holder of a lock: what the client was told, and when."""

    holder: str
    path: str
    ttl_ns: int
    delay_ns: int
    fence: int = 0
    index: int = 0
    """The index of the log entry that granted the lock."""
    granted_ns: int = 0
    renewed_ns: int = 0
    """When the last acknowledged acquisition or renewal was sent."""
    released_ns: int = NEVER
    """When the release was first sent, whatever came of it."""
    lost_ns: int = NEVER
    """When the holder was first told that the lock is no longer its own."""
    renewed_fences: set[int] = field(default_factory=set)
    writes: list[tuple[int, int]] = field(default_factory=list)
    """For each acknowledged write: when it was first sent, and its index."""

    def end_ns(self) -> int:
        return min(self.renewed_ns + 2 * self.ttl_ns, self.released_ns)

    def free_ns(self) -> int:
        """Return the earliest time at which another contender may be granted the lock."""
        return min(self.renewed_ns + 2 * self.ttl_ns + self.delay_ns, self.released_ns)


def check_locks(tenures: Iterable[Tenure]) -> Iterator[Violation]:
    by_path: dict[str, list[Tenure]] = defaultdict(list)
    for one in tenures:
        by_path[one.path].append(one)
        yield from _check_alone(one)
    for of_path in by_path.values():
        for one, other in permutations(of_path, 2):
            yield from _check_pair(one, other)


def _check_alone(one: Tenure) -> Iterator[Violation]:
    who = f"{one.holder} of {one.path}"
    if one.lost_ns < one.end_ns():
        early_ms = (one.end_ns() - one.lost_ns) // 10**6
        yield Violation(
            LOCK_KEPT, f"{who} was refused with {early_ms} ms of its lease left"
        )
    for fence in sorted(one.renewed_fences - {one.fence}):
        yield Violation(FENCING, f"{who} was given {one.fence}, and renewed {fence}")
    for sent_ns, index in one.writes:
        if sent_ns > one.lost_ns:
            yield Violation(GUARDED, f"{who} wrote at {index}, after its lock was gone")


def _check_pair(one: Tenure, other: Tenure) -> Iterator[Violation]:
    """Check that, if `other` got the lock after `one`, the two never held it together.

    `other` must also have a higher fencing number, and `one` must not write after `other`'s grant.
    """
    pair = f"{one.path}: {one.holder} with {one.fence}, and {other.holder} with {other.fence}"
    # An answer may arrive so late that its lease is over, and was never in force.
    if one.granted_ns < other.granted_ns < min(one.free_ns(), other.free_ns()):
        early_ms = (one.free_ns() - other.granted_ns) // 10**6
        what = "lease" if other.granted_ns < one.end_ns() else "lock delay"
        yield Violation(ONE_HOLDER, f"{pair}, {early_ms} ms early, within the {what}")
    if one.index <= other.index and one.fence >= other.fence:
        yield Violation(FENCING, pair)
    for _, index in one.writes:
        if one.index < other.index < index:
            yield Violation(GUARDED, f"{pair}; the first wrote at {index}")
