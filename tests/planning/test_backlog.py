"""Tests that the rest of a plan that was cut short is planned without reconciling again,
unless it is stale.
"""

import pytest

from nodestate.model.command import ApplyPlan, PauseDeployment
from nodestate.model.job import JobType
from nodestate.model.node import NodeStatus
from nodestate.planning.scheduling import Scheduling
from tests.fsm.saving import restoring
from tests.planning.clusters import Cluster, roomy
from tests.planning.rolling import home, running, service
from tests.planning.test_rollout_stories import (
    test_random_rollouts_keep_enough_instances_running_and_always_end as tell_story,
)
from tests.planning.works import group, job


@pytest.fixture(autouse=True)
def _short_plans(monkeypatch):
    monkeypatch.setattr("nodestate.planning.plan.PLACEMENTS_MAX", 1)
    monkeypatch.setattr("nodestate.planning.plan.STOPS_MAX", 1)


def interrupt(cluster, happen):
    """Let something happen after the first plan of an evaluation; return the later plans."""
    evaluation = cluster.pending()[0]
    scheduling = Scheduling(evaluation)
    cluster.propose(scheduling, cluster.plan(scheduling, evaluation))
    happen()
    cluster.entries.clear()
    while scheduling.is_open:
        if command := cluster.plan(scheduling, evaluation):
            cluster.propose(scheduling, command)
    return [one.plan for one in cluster.entries if isinstance(one, ApplyPlan)]


def test_a_backlog_is_worked_off_before_the_job_is_reconciled_again():
    cluster = Cluster().add(roomy(1)).register(job(group(count=3)))

    plans = interrupt(
        cluster, lambda: cluster.report(*cluster.live(), client_status="complete")
    )

    names = [[one.name[-3:] for one in plan.placements] for plan in plans]
    assert names == [["[1]"], ["[2]"], ["[0]"]]


def test_a_new_version_ends_the_backlog():
    cluster = Cluster().add(roomy(1)).register(job(group(count=6)))

    plans = interrupt(cluster, lambda: cluster.register(job(group(count=2))))

    assert sum(len(one.placements) for one in plans) == 1
    assert len(cluster.live()) == 2


def test_pausing_the_deployment_drops_the_backlog_of_placements():
    cluster = running(service("old", 6, max_parallel=6))
    cluster.register(service("new", 6, max_parallel=6))

    plans = interrupt(cluster, lambda: cluster.ask(PauseDeployment, is_paused=True))

    assert plans == []
    assert cluster.versions().count(1) == 1


def test_a_restore_ends_the_backlog():
    cluster = Cluster().add(roomy(1)).register(job(group(count=4)))
    cluster.index += 1
    saved = Cluster(cluster.state.shallow_copy())

    def restore():
        for command in restoring(saved.state):
            cluster.accept(command)

    plans = interrupt(cluster, restore)

    assert [one.placements[0].name for one in plans] == [
        f"job.web[{number}]" for number in range(4)
    ]


def test_a_backlog_does_not_mark_work_lost_on_a_node_that_has_returned():
    cluster = Cluster().add(roomy(1)).register(job(group(count=4))).rest()
    cluster.add(roomy(2)).settle().set_status(1, NodeStatus.DOWN)

    interrupt(cluster, lambda: cluster.set_status(1, NodeStatus.READY))

    assert sorted(map(home, cluster.live())) == [1, 1, 1, 2]


def test_batch_work_that_completes_before_its_turn_is_not_moved():
    cluster = Cluster().add(roomy(1))
    cluster.register(job(group(count=4), kind=JobType.BATCH)).rest()
    cluster.add(roomy(2)).settle().drain(1, -1).move()

    interrupt(cluster, lambda: cluster.report(*cluster.on(1), client_status="complete"))

    assert list(map(home, cluster.live())) == [2]


def test_a_system_job_passes_over_a_node_that_is_gone_and_finds_a_new_one():
    cluster = Cluster().add(*map(roomy, (1, 2, 3)))
    cluster.register(job(group(count=1), kind=JobType.SYSTEM))

    interrupt(cluster, lambda: cluster.purge(3).add(roomy(4)))

    assert sorted(map(home, cluster.live())) == [1, 2, 4]


def test_a_system_job_passes_over_a_node_that_was_closed_meanwhile():
    cluster = Cluster().add(*map(roomy, (1, 2, 3)))
    cluster.register(job(group(count=1), kind=JobType.SYSTEM))

    plans = interrupt(cluster, lambda: cluster.set_eligibility(3, "ineligible"))

    placed = [one.node_key for plan in plans for one in plan.placements]
    assert placed == [cluster.key(2)]
    assert sorted(map(home, cluster.live())) == [1, 2]


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(100, 110))
def test_rollouts_keep_their_limits_in_short_plans(seed, monkeypatch):
    monkeypatch.setattr("nodestate.planning.roster.ROSTER_ALLOCATIONS_MIN", 0)
    tell_story(seed)
