"""Tests which nodes a job is meant for, by datacenter and node pool."""

import pytest

from nodestate.model.job import Job, JobType
from nodestate.model.node import Node


@pytest.mark.parametrize(
    ("kind", "stop", "datacenters", "is_wanted"),
    [
        (JobType.SYSTEM, False, ("dc1",), True),
        (JobType.SYSTEM, False, ("dc0", "dc1"), True),
        (JobType.SYSTEM, False, ("dc10",), False),
        (JobType.SYSTEM, False, (), False),
        (JobType.SYSTEM, True, ("dc1",), False),
        (JobType.SERVICE, False, ("dc1",), False),
        (JobType.BATCH, False, ("dc1",), False),
    ],
)
def test_a_system_job_runs_in_its_datacenters_until_stopped(
    kind, stop, datacenters, is_wanted
):
    job = Job(type=kind, stop=stop, datacenters=datacenters)

    assert job.is_wanted_on(Node(datacenter="dc1")) is is_wanted


@pytest.mark.parametrize(
    ("pool", "is_for_it"),
    [("all", True), ("gpu", True), ("default", False), ("", False)],
)
def test_a_job_is_for_the_nodes_of_its_pool(pool, is_for_it):
    job = Job(type=JobType.SYSTEM, datacenters=("dc1",), node_pool=pool)
    node = Node(datacenter="dc1", node_pool="gpu")

    assert job.is_for(node) is job.is_wanted_on(node) is is_for_it
