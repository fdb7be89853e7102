"""A group of a system or sysbatch job has failed if every ready node is ruled out."""

import pytest

from nodestate.model.command import EvaluateJob
from nodestate.model.job import Constraint, JobType
from nodestate.planning import plan
from tests.planning.clusters import JOB, roomy
from tests.planning.test_placement_rules import homes, run
from tests.planning.works import group, job

pytestmark = pytest.mark.parametrize("kind", [JobType.SYSTEM, JobType.SYSBATCH])

BIG = (Constraint(l_target="${node.class}", operand="=", r_target="big"),)


def choosy(kind, *others, count=1):
    return job(group("g", count, constraints=BIG), *others, kind=kind)


def failures(cluster):
    return cluster.evaluations("complete")[-1].failed_tg_allocs


@pytest.mark.parametrize("count", [1, 3])
def test_a_system_jobs_placement_failure_counts_each_node_once_and_queues_nothing(
    kind, count
):
    nodes = roomy(1, drivers={}, node_class="a"), roomy(2, drivers={}), roomy(3)

    [evaluation] = run(choosy(kind, count=count), *nodes).evaluations()

    metric = evaluation.failed_tg_allocs["g"]
    assert (evaluation.status, evaluation.queued_allocations) == ("complete", {"g": 0})
    assert metric.constraint_filtered == {
        "missing drivers": 2,
        "${node.class} = big": 1,
    }
    assert (metric.nodes_evaluated, metric.nodes_filtered) == (3, 3)
    assert (metric.class_filtered, metric.coalesced_failures) == ({"a": 1}, 0)


def test_across_split_plans_only_the_group_that_fits_nowhere_has_a_placement_failure(
    kind, monkeypatch
):
    monkeypatch.setattr(plan, "PLACEMENTS_MAX", 2)

    cluster = run(choosy(kind, group("all", 1)), *map(roomy, range(5)))

    counts = {name: one.nodes_filtered for name, one in failures(cluster).items()}
    assert (counts, len(cluster.live())) == ({"g": 5}, 5)


@pytest.mark.parametrize("status", ["running", "complete"])
def test_no_failure_is_reported_once_one_node_has_run_the_job(kind, status):
    cluster = run(choosy(kind), roomy(1))

    cluster.add(roomy(2, node_class="big")).do(EvaluateJob, key=JOB).rest()
    assert (homes(cluster), failures(cluster)) == (["node-2"], None)

    cluster.report(*cluster.live(), client_status=status)
    assert failures(cluster.do(EvaluateJob, key=JOB).rest()) is None


def test_a_feasible_but_ineligible_node_does_not_hide_a_placement_failure(kind):
    closed = roomy(2, node_class="big", scheduling_eligibility="ineligible")

    assert failures(run(choosy(kind), roomy(1), closed))["g"].nodes_filtered == 1


def test_a_full_node_is_reported_rather_than_the_filtered_nodes(kind):
    cluster = run(choosy(kind), roomy(1), roomy(2, cpu=1, node_class="big"))

    assert failures(cluster)["g"].dimension_exhausted == {"cpu": 1}


@pytest.mark.parametrize(("count", "datacenter"), [(0, "dc1"), (1, "dc2")])
def test_a_group_without_a_count_or_a_ready_node_has_no_failure(
    kind, count, datacenter
):
    cluster = run(choosy(kind, count=count), roomy(1, datacenter=datacenter))

    assert failures(cluster) is None


@pytest.mark.parametrize("cpu", [1, 1000])
def test_a_version_that_fits_nowhere_has_a_placement_failure_and_no_blocked_evaluation(
    kind, cpu
):
    cluster = run(job(group("g", 1), kind=kind), roomy(1, cpu=cpu))

    cluster.register(choosy(kind)).settle()

    assert failures(cluster)["g"].nodes_filtered == 1
    assert not cluster.evaluations("blocked")
