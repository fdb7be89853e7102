"""Work under leaders that die: no promise about drains and placements is broken."""

from collections import Counter

import pytest
from msgspec.structs import replace

from cluster.generator import WORK, draw_scenario
from cluster.jobs import SPARES
from cluster.operations import (
    DrainNode,
    Enlist,
    FailTask,
    Follow,
    Hush,
    Operation,
    Perish,
    PurgeNode,
    RunJob,
)
from cluster.run import play_one, play_seeds
from cluster.scenario import Scenario

GROUPS = [(1, 3, 8), (105, 5, 4), (201, 1, 6)]


@pytest.mark.slow
@pytest.mark.parametrize(("first", "server_count", "count"), GROUPS)
def test_work_is_done_and_drains_end_whatever_happens_to_leaders(
    first, server_count, count
):
    """Each failure names its seed; `scripts/lab run` finds its shortest form."""
    verdicts = play_seeds(range(first, first + count), server_count, kinds=WORK)

    assert [verdict for verdict in verdicts if verdict.violations] == []
    counts = sum((Counter(verdict.counts) for verdict in verdicts), Counter())
    assert counts["drains completed"] > count
    assert counts["elections"] > count
    assert counts["event allocation.placed"] > 5 * count
    assert counts["event allocation.marked"] > 0


def small(*operations: Operation) -> Scenario:
    """Return a scenario of two nodes and a job of two, and what else there is."""
    return Scenario(
        name="small",
        servers=1,
        has_jobs=True,
        quiet_ms=2000,
        settings=draw_scenario(1, 1, WORK).settings,
        operations=(
            Enlist(at_ms=100, node="n1", cpu=1000),
            Enlist(at_ms=110, node="n2", cpu=1000),
            RunJob(
                at_ms=1000, op=1, server="server1", job="web", kind="service",
                count=2, max_parallel=1, cpu=100,
            ),
            *operations,
        ),
    )  # fmt: skip


def test_a_drain_moves_what_is_on_a_node():
    drain = DrainNode(at_ms=2500, op=2, server="server1", node="n1", deadline_ms=0)
    both = small(drain, replace(drain, at_ms=2600, op=3, node="n2"))

    verdict = play_one(both)

    assert verdict.violations == ()
    assert verdict.counts["drains completed"] == 2
    assert verdict.counts["event allocation.marked"] >= 2
    assert verdict.counts["event allocation.placed"] >= 4


def test_a_node_that_perishes_is_found_out_and_replaced():
    verdict = play_one(small(Perish(at_ms=2500, node="n1"), Perish(at_ms=2500, node="n2")))  # fmt: skip

    assert verdict.violations == ()
    assert verdict.counts["event node.status_updated"] == 2
    assert verdict.counts["event allocation.placed"] == 4


def test_a_task_that_fails_is_replaced():
    verdict = play_one(small(*(FailTask(at_ms=3500, node=one) for one in ("n1", "n2"))))

    assert verdict.violations == ()
    assert verdict.counts["event allocation.placed"] > 2


def test_a_silent_agent_loses_its_work_and_is_seen_to_come_back():
    watch = Follow(at_ms=2000, op=2, server="server1", node="", wait_ms=1000)
    hush = Hush(at_ms=2500, node="n1", for_ms=8000)
    scenario = replace(small(watch, hush, replace(hush, node="n2")), duration_ms=12_000)

    verdict = play_one(scenario)

    assert verdict.violations == ()
    # What one node loses may be placed on the other just before that is missed, too.
    assert 4 <= verdict.counts["event allocation.placed"] <= 6


def test_the_agent_of_a_purged_node_registers_again():
    verdict = play_one(small(PurgeNode(at_ms=2500, op=2, server="server1", node="n1")))

    assert verdict.violations == ()
    assert verdict.counts["event node.purged"] == 1
    assert verdict.counts["event node.registered"] == 3 + len(SPARES)
