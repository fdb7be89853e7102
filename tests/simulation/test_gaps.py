"""Tests the lab's aims: faults that change a node or job between a leader's decision
and its log entry.
"""

from collections import Counter
from typing import get_args

import pytest
from msgspec.structs import replace

from cluster.checkers.raft import NO_SURPRISE
from cluster.checkers.settled import SETTLED
from cluster.commands.run import play_one, play_seeds
from cluster.scenario import Scenario, decode_scenario, encode_scenario
from cluster.scenarios.generator import GAPS, draw_scenario
from cluster.workload import operations as ops
from nodestate.planning import scheduling
from nodestate.planning.scheduling import Scheduling
from nodestate.server.leader.blocked import BlockedEvaluations

SEEDS = (13, 18, 20, 22, 24, 29, 32)
"""Together these meet every kind of entry."""
JOB = ops.RunTasks(
    at_ms=1000, op=1, server="leader", job="web", tasks=(ops.TaskPlan(name="main"),)
)
CLOSING = ops.Aim(at_ms=500, op=2, entry="plan", change="close")


def with_aims(*aims):
    machines = [ops.AddMachine(at_ms=0, node=name) for name in ("m1", "m2")]
    return Scenario(
        name="aims",
        servers=1,
        duration_ms=1500,
        has_jobs=True,
        operations=(*machines, *aims, JOB),
    )


def plan_results(monkeypatch):
    results = []
    take = Scheduling.take
    monkeypatch.setattr(
        Scheduling, "take", lambda self, one: results.append(one) or take(self, one)
    )
    return results


@pytest.mark.slow
@pytest.mark.parametrize(
    ("aims", "reasons"),
    [
        ([CLOSING], [["node is not eligible"], []]),
        ([replace(CLOSING, skip=1)], [[]]),
        ([replace(CLOSING, entry="drain")], [[]]),
        ([CLOSING, replace(CLOSING, op=3, change="open")], [[]]),
    ],
)
def test_a_targeted_fault_changes_the_node_between_a_plan_and_its_log_entry(
    aims, reasons, monkeypatch
):
    results = plan_results(monkeypatch)

    assert play_one(with_aims(*aims)).violations == ()
    assert [[node.reason for node in one.rejected] for one in results] == reasons


@pytest.mark.slow
def test_a_dropped_plan_that_is_not_made_again_is_a_violation(monkeypatch):
    take = Scheduling.take
    monkeypatch.setattr(
        Scheduling, "take", lambda self, one: take(self, replace(one, refresh_index=0))
    )

    violations = play_one(with_aims(CLOSING)).violations

    assert {one.promise for one in violations} == {SETTLED}


@pytest.mark.slow
def test_a_blocked_evaluation_never_unblocked_is_a_violation_without_a_targeted_fault(
    monkeypatch,
):
    monkeypatch.setattr(BlockedEvaluations, "unblock", lambda *_: [])
    late = ops.AddMachine(at_ms=2000, node="m1")

    violations = play_one(replace(with_aims(), operations=(JOB, late))).violations

    assert {one.promise for one in violations} == {SETTLED}


@pytest.mark.slow
def test_an_exception_that_sets_a_job_aside_is_a_violation(monkeypatch):
    monkeypatch.setattr(scheduling, "compute_plan", lambda _: 1 / 0)

    assert play_one(with_aims()).violations[0].promise == NO_SURPRISE


def test_random_scenarios_cover_every_targeted_fault_and_round_trip():
    scenarios = [draw_scenario(seed, kinds=GAPS) for seed in range(50)]
    aims = [x for one in scenarios for x in one.operations if isinstance(x, ops.Aim)]
    kinds = (ops.NodeChange, ops.JobChange, ops.MachineChange)

    assert {one.entry for one in aims} == set(get_args(ops.Decision))
    assert {one.change for one in aims} == {x for one in kinds for x in get_args(one)}
    assert decode_scenario(encode_scenario(scenarios[0])) == scenarios[0]


@pytest.mark.slow
def test_no_promise_breaks_with_changes_between_a_decision_and_its_log_entry():
    played = play_seeds(SEEDS, 0, GAPS)
    counts = sum((Counter(one.counts) for one in played), Counter())

    assert [one for one in played if one.violations] == []
    assert [x for x in get_args(ops.Decision) if not counts[f"aims at {x}"]] == []
    assert play_seeds(SEEDS[:1], 0, GAPS) == played[:1]
