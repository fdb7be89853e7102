"""Tests clients' node caches and filtered watchers under random faults, and the lab's
checker for them.
"""

from collections import Counter

import pytest
from msgspec.structs import replace

from cluster.checkers import followers
from cluster.checkers.followers import (
    CACHED,
    FILTERED,
    NO_MISS,
    ONLY_NEWS,
    FollowerJudge,
    verdict_on,
)
from cluster.checkers.verdicts import Result
from cluster.commands.run import play_seeds
from cluster.history import Listing
from cluster.scenarios.generator import FOLLOWERS
from cluster.workload.followers import describe
from nodestate.model.event import NodePurged, StateRestored
from nodestate.model.node import Node, NodeKey, NodeStatus
from tests.build import new_state

EMPTY, ONE = describe([]), describe([b'{"ID":"n1","Status":"ready"}'])
SECOND_NS = 1_000_000_000
RIGHT = Listing(
    name="statuses",
    has_since=True,
    server="server1",
    last_server="server2",
    asked_index=3,
    wait_ms=1000,
    called_ns=0,
    returned_ns=1,
    index=5,
    seen=ONE,
    is_partial=True,
    floor_index=2,
)
WATCHER = {"has_since": False, "is_partial": False}
SAME = {"asked_index": 5, "index": 7}


def broken_by(listing: Listing) -> list[str]:
    """Judge an answer by a log in which a node comes at 5, and 9 is a restore."""
    judge, state = FollowerJudge([listing]), new_state()
    node = Node(id="n1", status=NodeStatus.READY)
    state.nodes[NodeKey("n1")] = node
    judge.observe(5, state, [NodePurged(NodeKey("n2"), node)])
    judge.observe(9, state, [StateRestored("r")])
    return list(judge.find())


@pytest.mark.parametrize(
    ("changes", "broken"),
    [
        ({}, []),
        (WATCHER, []),
        ({"seen": EMPTY}, [CACHED]),
        ({"seen": EMPTY, **WATCHER}, [FILTERED]),
        ({"asked_index": 7, "wait_ms": 0}, [CACHED]),
        ({"asked_index": 7, "wait_ms": 0, **WATCHER}, []),
        ({"overdue_index": 4}, []),
        ({"overdue_index": 5}, [NO_MISS]),
        ({**SAME, "returned_ns": SECOND_NS, "overdue_index": 7}, []),
        (SAME, [ONLY_NEWS]),
        ({**SAME, "floor_index": 6}, []),
        ({**SAME, "index": 9}, []),
        ({"is_partial": False}, [ONLY_NEWS]),
        ({"is_partial": False, "asked_index": 0}, []),
    ],
)
def test_a_wrong_cache_or_watcher_answer_breaks_the_matching_promise(changes, broken):
    assert broken_by(replace(RIGHT, **changes)) == broken


@pytest.mark.parametrize(
    "rare", ["", followers.PARTIAL, followers.MOVED_PARTIAL, followers.REMOVALS]
)
def test_the_cache_check_is_inconclusive_without_partial_lists_and_removals(rare):
    counts = Counter(dict.fromkeys((followers.CURSORS, followers.PARTIAL), 100))
    counts.update(dict.fromkeys((followers.MOVED, followers.MOVED_PARTIAL), 50))
    counts[followers.REMOVALS] = 1
    counts[rare] //= 3

    result = verdict_on(CACHED, (), counts).result

    assert result is (Result.INCONCLUSIVE if rare else Result.HELD)


@pytest.mark.slow
def test_caches_stay_right_through_moves_removals_installs_and_restores():
    plays = play_seeds((11, 17, 21, 31), 3, FOLLOWERS)
    counts = sum((Counter(one.counts) for one in plays), Counter())

    assert [one for one in plays if one.violations] == []
    results = {verdict_on(one, (), counts).result for one in followers.COUNTED}
    assert results == {Result.HELD}
    for what in (followers.MOVED_PARTIAL, followers.RESTORED, "snapshots installed"):
        assert counts[what] > 0, what
