"""Tests that drains and placements keep their promises in the simulation, while leaders die."""

from collections import Counter

import pytest
from msgspec.structs import replace

from cluster.commands.run import play_one, play_seeds
from cluster.scenario import Scenario
from cluster.scenarios.generator import WORK, draw_scenario
from cluster.workload.jobs import SPARES
from cluster.workload.operations import (
    CompleteTask,
    DrainNode,
    Enlist,
    FailTask,
    Follow,
    Hush,
    Operation,
    Perish,
    PurgeNode,
    RestartAgent,
    RestoreState,
    RunJob,
    SaveState,
    StopJob,
)
from tests.runner import sweeps

GROUPS = [
    (1, 3, 8),
    pytest.param(105, 5, 4, marks=pytest.mark.release),
    pytest.param(201, 1, 6, marks=pytest.mark.release),
]


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(("first", "server_count", "count"), GROUPS)
def test_work_is_placed_and_drains_complete_despite_leader_faults(
    first, server_count, count
):
    """Each failure names its seed; `scripts/lab run` finds its shortest form."""
    seeds = sweeps.sliced(range(first, first + count))

    verdicts = play_seeds(seeds, server_count, kinds=WORK)

    assert [verdict for verdict in verdicts if verdict.violations] == []
    if not sweeps.is_whole:
        return
    counts = sum((Counter(verdict.counts) for verdict in verdicts), Counter())
    assert counts["drains completed"] > count
    assert counts["elections"] > count
    assert counts["event allocation.placed"] > 5 * count
    assert counts["event allocation.marked"] > 0
    assert counts["reads of the past compared"] > 100


WEB = RunJob(
    at_ms=1000, op=1, server="server1", job="web", kind="service",
    count=2, max_parallel=1, cpu=100,
)  # fmt: skip
NODES = ("n1", "n2")
either_agent = pytest.mark.parametrize("is_nomad", [False, True])


def small(*operations: Operation, is_nomad: bool = False) -> Scenario:
    """Return a scenario of two nodes and a job of two, and what else there is."""
    return Scenario(
        name="small",
        servers=1,
        has_jobs=True,
        quiet_ms=2000,
        settings=draw_scenario(1, 1, WORK).settings,
        operations=(
            Enlist(at_ms=100, node="n1", cpu=1000, is_nomad=is_nomad),
            Enlist(at_ms=110, node="n2", cpu=1000, is_nomad=is_nomad),
            WEB,
            *operations,
        ),
    )


def test_drains_complete_and_migrate_the_allocations_of_their_nodes():
    drain = DrainNode(at_ms=2500, op=2, server="server1", node="n1", deadline_ms=0)
    both = small(drain, replace(drain, at_ms=2600, op=3, node="n2"))

    verdict = play_one(both)

    assert verdict.violations == ()
    assert verdict.counts["drains completed"] == 2
    assert verdict.counts["event allocation.marked"] >= 2
    assert verdict.counts["event allocation.placed"] >= 4


@pytest.mark.slow
def test_dead_nodes_are_marked_down_and_their_allocations_replaced():
    verdict = play_one(small(Perish(at_ms=2500, node="n1"), Perish(at_ms=2500, node="n2")))  # fmt: skip

    assert verdict.violations == ()
    assert verdict.counts["event node.status_updated"] == 2
    assert verdict.counts["event allocation.placed"] == 4


@pytest.mark.slow
def test_a_task_that_fails_is_replaced():
    verdict = play_one(small(*(FailTask(at_ms=3500, node=one) for one in ("n1", "n2"))))

    assert verdict.violations == ()
    assert verdict.counts["event allocation.placed"] > 2


@pytest.mark.slow
def test_a_silent_agent_loses_its_work_and_is_seen_to_come_back():
    watch = Follow(at_ms=2000, op=2, server="server1", node="", wait_ms=1000)
    hush = Hush(at_ms=2500, node="n1", for_ms=8000)
    scenario = replace(small(watch, hush, replace(hush, node="n2")), duration_ms=12_000)

    verdict = play_one(scenario)

    assert verdict.violations == ()
    # What one node loses may be placed on the other just before that is missed, too.
    assert 4 <= verdict.counts["event allocation.placed"] <= 6


@pytest.mark.slow
def test_the_agent_of_a_purged_node_registers_again():
    verdict = play_one(small(PurgeNode(at_ms=2500, op=2, server="server1", node="n1")))

    assert verdict.violations == ()
    assert verdict.counts["event node.purged"] == 1
    assert verdict.counts["event node.registered"] == 3 + len(SPARES)


@pytest.mark.slow
@pytest.mark.sweep
@either_agent
def test_a_task_that_completes_while_it_is_wanted_is_replaced(is_nomad):
    ends = (CompleteTask(at_ms=3000, node=one) for one in NODES)

    verdict = play_one(small(*ends, is_nomad=is_nomad))

    assert verdict.violations == ()
    assert verdict.counts["complete_task done"] > 0
    placed_count = verdict.counts["event allocation.placed"]
    assert placed_count == 2 + verdict.counts["complete_task done"]


@pytest.mark.slow
@either_agent
def test_a_broken_version_is_rescheduled_until_an_operator_mends_it(is_nomad):
    broken = replace(WEB, at_ms=3000, op=2, is_broken=True)

    verdict = play_one(small(broken, is_nomad=is_nomad))

    assert verdict.violations == ()
    assert verdict.counts["run_job done"] == 3
    assert verdict.counts["event allocation.placed"] >= 5


@pytest.mark.slow
@either_agent
@pytest.mark.parametrize("saved_ms", [2400, 2550])
def test_tasks_that_ended_after_a_snapshot_run_again_after_its_restore(
    is_nomad, saved_ms
):
    """The later snapshot has the job stopped, and its tasks still running."""
    scenario = small(
        SaveState(at_ms=saved_ms, op=2, server="server1"),
        StopJob(at_ms=2500, op=3, server="server1", job="web"),
        RestoreState(at_ms=5000, op=4, server="server1"),
        replace(WEB, at_ms=5100, op=5),
        is_nomad=is_nomad,
    )

    verdict = play_one(replace(scenario, duration_ms=6000))

    assert verdict.violations == ()
    assert verdict.counts["event state.restored"] == 1
    assert verdict.counts["event allocation.placed"] == 4


@pytest.mark.slow
@either_agent
def test_agents_that_restart_with_many_finished_allocations_take_new_work(is_nomad):
    scenario = small(
        replace(WEB, op=2, job="chores", kind="batch", count=40, cpu=10),
        *(RestartAgent(at_ms=7000, node=one, for_ms=100) for one in NODES),
        replace(WEB, at_ms=7500, op=3, count=3),
        is_nomad=is_nomad,
    )

    verdict = play_one(replace(scenario, duration_ms=8000))

    assert verdict.violations == ()
    assert verdict.counts["agents restarted"] == 2
    assert verdict.counts["event allocation.placed"] == 43
