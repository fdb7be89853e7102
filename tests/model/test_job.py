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
def test_a_job_targets_only_nodes_of_its_node_pool(pool, is_for_it):
    job = Job(type=JobType.SYSTEM, datacenters=("dc1",), node_pool=pool)
    node = Node(datacenter="dc1", node_pool="gpu")

    assert job.is_for(node) is job.is_wanted_on(node) is is_for_it


@pytest.mark.parametrize(
    ("modify_index", "index", "at_ns", "was_submitted"),
    [
        (50, 50, 0, True),
        (50, 49, 99, False),
        (4, 4, 7, True),  # a restore has capped the index, so the time decides
        (4, 99, 6, False),
    ],
)
def test_a_version_was_submitted_by_its_own_entry_or_a_later_one(
    modify_index, index, at_ns, was_submitted
):
    job = Job(job_modify_index=50, modify_index=modify_index, submit_time=7)

    assert job.was_submitted_by(index, at_ns) is was_submitted
