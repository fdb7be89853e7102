"""Tests stopping a job while an evaluation is waiting to replace one of its allocations."""

import pytest
from msgspec.structs import replace

from nodestate.model.job import JobStatus
from tests.planning.clusters import JOB, Cluster, roomy
from tests.planning.works import ALWAYS, SECOND_NS, group, job

LATE = replace(ALWAYS, delay=30 * SECOND_NS)
SERVICE = job(group(count=1, reschedule_policy=LATE, update=None))
STOPS = {
    "stop": lambda cluster: cluster.deregister(),
    "register": lambda cluster: cluster.register(replace(SERVICE, stop=True)),
}


def waiting(end):
    cluster = Cluster()
    cluster.add(roomy(1)).register(SERVICE).settle()
    while not any(one.is_delayed for one in cluster.state.open_evaluations_of(JOB)):
        if end == "failed":
            cluster.fail(*cluster.live())
        else:
            cluster.report(*cluster.live(), client_status=end)
        cluster.settle()
    return cluster


@pytest.mark.parametrize("end", ["complete", "failed"])
@pytest.mark.parametrize("stop", STOPS)
def test_a_stopped_job_is_dead_at_once(end, stop):
    cluster = STOPS[stop](waiting(end)).settle()

    assert cluster.state.jobs[JOB].status is JobStatus.DEAD


@pytest.mark.parametrize("end", ["complete", "failed"])
def test_a_purged_job_leaves_no_evaluation_open(end):
    cluster = waiting(end).deregister(is_purge=True).settle()

    assert not list(cluster.state.open_evaluations_of(JOB))


@pytest.mark.parametrize("end", ["complete", "failed"])
def test_a_job_stopped_during_a_reschedule_delay_and_run_again_gets_its_allocation(end):
    cluster = waiting(end).deregister().settle().register(SERVICE).settle()

    cluster.now_ns += 60 * SECOND_NS

    assert len(cluster.settle().live()) == 1
