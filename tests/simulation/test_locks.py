"""Tests locks while leaders die, snapshots are restored and clocks are wrong, and the
checker of locks.
"""

from collections import Counter

import pytest

from cluster.checkers.locks import (
    FENCING,
    GUARDED,
    LOCK_KEPT,
    ONE_HOLDER,
    Tenure,
    check_locks,
)
from cluster.commands.run import play_seeds
from cluster.scenarios.generator import HEALTH_LOCKS, LOCKS
from tests.runner import sweeps

pytestmark = pytest.mark.slow


@pytest.mark.sweep
def test_a_lock_has_one_holder_at_a_time():
    """Each failure names its seed; `scripts/lab run` finds its shortest form."""
    verdicts = play_seeds(sweeps.sliced(range(1, 7)), 3, kinds=LOCKS)

    assert [verdict for verdict in verdicts if verdict.violations] == []
    if not sweeps.is_whole:
        return
    counts = sum((Counter(verdict.counts) for verdict in verdicts), Counter())
    assert counts["elections"] > len(verdicts)
    for verb in ("acquire", "renew", "write"):
        assert counts[f"lock-{verb} done"] > 0, verb
        assert counts[f"lock-{verb} refused"] > 0, verb
    for what in (
        "lock-release done",
        "lock holders died",
        "lock holders paused",
        "lock requests repeated",
        "restore_state done",
        "fault jump_clock",
    ):
        assert counts[what] > 0, what


@pytest.mark.sweep
def test_locks_and_node_rules_keep_their_promises_together():
    (verdict,) = play_seeds([1], 3, kinds=HEALTH_LOCKS)

    assert not verdict.violations


def tenure(number, sent_ns, **fields):
    """Return a lock with a TTL of 5 and a delay of 5, granted 1 after it was asked for."""
    usual = {
        "path": "p",
        "fence": number,
        "index": number,
        "renewed_ns": sent_ns,
        "granted_ns": sent_ns + 1,
    }
    return Tenure(f"c{number}", ttl_ns=5, delay_ns=5, **usual | fields)


@pytest.mark.parametrize(
    ("first", "second", "violated"),
    [
        (tenure(1, 0), tenure(5, 14), None),
        (tenure(1, 0), tenure(5, 13), ONE_HOLDER),
        (tenure(1, 0), tenure(5, 3), ONE_HOLDER),
        (tenure(1, 0), tenure(5, 3, path="another"), None),
        (tenure(1, 0, renewed_ns=8), tenure(5, 20), ONE_HOLDER),
        (tenure(1, 0, released_ns=4), tenure(5, 3), None),
        (tenure(1, 0, released_ns=5), tenure(5, 3), ONE_HOLDER),
        (tenure(1, 0, granted_ns=22), tenure(5, 20), None),  # a very late answer
        (tenure(1, 0, lost_ns=9), tenure(5, 20), LOCK_KEPT),
        (tenure(1, 0, lost_ns=10), tenure(5, 20), None),
        (tenure(1, 0, released_ns=4, lost_ns=5), tenure(5, 20), None),
        (tenure(1, 0), tenure(5, 20, fence=1), FENCING),
        (tenure(1, 0, fence=9), tenure(5, 20), FENCING),
        (tenure(1, 0, renewed_fences={1, 3}), tenure(5, 20), FENCING),
        (tenure(1, 0, writes=[(12, 4)]), tenure(5, 20), None),
        (tenure(1, 0, writes=[(2, 6)]), tenure(5, 20), GUARDED),
        (tenure(1, 0, lost_ns=16, writes=[(17, 4)]), tenure(5, 20), GUARDED),
    ],
)
def test_the_lock_checker_reports_exactly_the_broken_promise(first, second, violated):
    for tenures in ([first, second], [second, first]):
        found = {one.promise for one in check_locks(tenures)}

        assert found == {violated} - {None}
