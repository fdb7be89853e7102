"""Work under leaders that die: no promise about drains and placements is broken."""

import math
from collections import Counter

import pytest
from msgspec.structs import replace

from cluster.generator import WORK, draw_scenario
from cluster.operations import DrainNode, Enlist, Operation, Perish, RunJob
from cluster.run import play_one, play_seeds
from cluster.scenario import Scenario
from cluster.simulation.agents import TaskRun

GROUPS = [(1, 3, 8), (101, 5, 4), (201, 1, 6)]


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


@pytest.mark.parametrize(
    ("now_s", "status", "is_healthy"),
    [
        (0.9, "pending", False),
        (1.0, "running", False),
        (2.0, "running", True),
        (5.0, "complete", False),
    ],
)
def test_a_run_begins_is_well_and_ends(now_s, status, is_healthy):
    run = TaskRun(begins_s=1.0, healthy_s=2.0, ends_s=5.0)

    assert (run.status(now_s), run.is_healthy(now_s)) == (status, is_healthy)


def test_a_run_that_is_stopped_ends_well():
    run = TaskRun(begins_s=1.0, healthy_s=2.0, ends_s=math.inf)

    run.stop(3.0)

    assert (run.status(2.9), run.status(3.0)) == ("running", "complete")


def test_what_has_ended_by_itself_is_not_stopped_later():
    run = TaskRun(begins_s=1.0, healthy_s=2.0, ends_s=2.0, is_failing=True)

    run.stop(3.0)

    assert run.status(3.0) == "failed"
