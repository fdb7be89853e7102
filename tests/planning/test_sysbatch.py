"""A sysbatch job runs once on every node."""

import pytest
from msgspec.structs import replace

from nodestate.model.command import MarkAllocations
from nodestate.model.job import JobStatus, JobType
from nodestate.model.node import NodeStatus
from tests.planning.clusters import JOB, Cluster, roomy
from tests.planning.works import SECOND_NS, group, job, with_command

SYSBATCH = job(group(count=1, migrate=None), kind=JobType.SYSBATCH)


def started(wanted=SYSBATCH):
    cluster = Cluster()
    return cluster.add(roomy(1), roomy(2), roomy(3)).register(wanted).settle().obey()


def ended(status="complete"):
    cluster = started()
    cluster.report(*cluster.live(), client_status=status)
    return cluster.settle()


def live_on(cluster):
    return sorted(int(one.node_name.removeprefix("node-")) for one in cluster.live())


def test_a_sysbatch_job_runs_once_on_each_node_and_is_then_dead():
    assert live_on(started()) == [1, 2, 3]

    cluster = ended()

    assert (live_on(cluster), cluster.state.jobs[JOB].status) == ([], JobStatus.DEAD)


def test_each_node_runs_as_many_allocations_as_the_groups_count():
    cluster = started(job(group(count=2), kind=JobType.SYSBATCH))

    assert live_on(cluster) == [1, 1, 2, 2, 3, 3]


@pytest.mark.parametrize("status", ["complete", "failed"])
@pytest.mark.parametrize("again", [SYSBATCH, replace(SYSBATCH, priority=60)])
def test_resubmitting_unchanged_tasks_does_not_run_them_again(status, again):
    assert live_on(ended(status).register(again).settle()) == []


def test_stopping_and_starting_a_finished_job_does_not_run_it_again():
    assert live_on(ended().deregister().settle().register(SYSBATCH).settle()) == []


@pytest.mark.parametrize("before", [started, ended])
def test_changed_tasks_run_once_more_on_every_node(before):
    changed = with_command(SYSBATCH)
    cluster = before().register(changed).settle().obey()
    assert live_on(cluster) == [1, 2, 3]

    cluster.report(*cluster.live(), client_status="complete")

    assert live_on(cluster.register(changed).settle()) == []


def test_a_purged_job_runs_again_when_it_is_resubmitted():
    cluster = ended().deregister(is_purge=True).settle()

    assert live_on(cluster.register(SYSBATCH).settle()) == [1, 2, 3]


def test_a_new_node_runs_a_finished_job_only_when_the_job_is_resubmitted():
    cluster = ended().add(roomy(4))
    assert cluster.pending() == []

    assert live_on(cluster.register(SYSBATCH).settle()) == [4]


def test_a_lost_allocation_is_not_replaced_even_when_its_node_is_back():
    cluster = started().set_status(1, NodeStatus.DOWN).settle()
    assert [one.client_status for one in cluster.on(1)] == ["lost"]

    cluster.set_status(1, NodeStatus.READY).register(SYSBATCH).settle()

    assert live_on(cluster) == [2, 3]


def test_a_stopped_allocation_is_not_replaced():
    cluster = started()

    cluster.do(MarkAllocations, ids=(cluster.on(1)[0].id,)).settle()

    assert live_on(cluster) == [2, 3]


def test_a_drain_waits_for_a_sysbatch_allocation_until_the_deadline():
    cluster = started().drain(1, deadline_s=60, ignore_system_jobs=True)
    cluster.move()
    cluster.settle()
    assert live_on(cluster) == [1, 2, 3]
    assert cluster.state.nodes[cluster.key(1)].is_draining

    cluster.now_ns += 61 * SECOND_NS
    cluster.rest().set_eligibility(1, "eligible").register(SYSBATCH).rest()

    assert live_on(cluster) == [2, 3]
