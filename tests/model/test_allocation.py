"""Tests when an allocation counts as finished, its resources, and its reschedule attempts."""

import pytest

from nodestate.model.allocation import (
    AllocatedResources,
    AllocatedShared,
    AllocatedTask,
    Allocation,
    AllocMetric,
    RescheduleEvent,
    RescheduleTracker,
    all_networks,
    has_attempts_left,
    legacy_shared,
    legacy_sum,
    legacy_tasks,
)
from nodestate.model.job import JobType, ReschedulePolicy
from nodestate.model.node import (
    CpuResources,
    LegacyResources,
    MemoryResources,
    NetworkResource,
    Port,
)

SERVICE, BATCH, SYSTEM = JobType.SERVICE, JobType.BATCH, JobType.SYSTEM


@pytest.mark.parametrize(
    ("client", "is_terminal"),
    [
        ("pending", False),
        ("running", False),
        ("complete", True),
        ("failed", True),
        ("lost", True),
        ("unknown", False),
    ],
)
def test_complete_failed_and_lost_are_the_terminal_client_statuses(client, is_terminal):
    assert Allocation(client_status=client).is_client_terminal is is_terminal


@pytest.mark.parametrize(
    ("kind", "client", "desired", "is_finished"),
    [
        (SERVICE, "complete", "stop", True),
        (SERVICE, "lost", "evict", True),
        (SERVICE, "complete", "run", False),
        (SERVICE, "running", "stop", False),
        (SYSTEM, "failed", "stop", True),
        (SYSTEM, "failed", "run", False),
        (BATCH, "complete", "run", True),
        (BATCH, "running", "stop", False),
    ],
)
def test_an_allocation_is_finished_when_client_terminal_and_stopped_or_batch(
    kind, client, desired, is_finished
):
    allocation = Allocation(job_type=kind, client_status=client, desired_status=desired)

    assert allocation.is_finished is is_finished


# What an allocation has in all, and in the old forms


SHARED = NetworkResource(mode="bridge", mbits=5)
OWN = NetworkResource(device="eth0", dynamic_ports=[Port(label="http", value=20_001)])
RESOURCES = AllocatedResources(
    tasks={
        "web": AllocatedTask(
            cpu=CpuResources(cpu_shares=100),
            memory=MemoryResources(memory_mb=64),
            networks=[OWN],
        ),
        "log": AllocatedTask(
            cpu=CpuResources(cpu_shares=20), memory=MemoryResources(memory_mb=10)
        ),
    },
    shared=AllocatedShared(networks=[SHARED], disk_mb=300),
)


def test_legacy_total_resources_add_up_task_and_shared_resources():
    assert legacy_sum(RESOURCES) == LegacyResources(
        cpu=120, memory_mb=74, memory_max_mb=74, disk_mb=300, networks=[SHARED, OWN]
    )


def test_legacy_shared_resources_are_disk_and_networks():
    assert legacy_shared(RESOURCES) == LegacyResources(disk_mb=300, networks=[SHARED])


def test_tasks_have_no_disk_of_their_own():
    assert legacy_tasks(RESOURCES) == {
        "web": LegacyResources(cpu=100, memory_mb=64, networks=[OWN]),
        "log": LegacyResources(cpu=20, memory_mb=10),
    }


def test_legacy_resources_without_networks_have_null_networks():
    assert all_networks(AllocatedResources()) == ()
    assert legacy_sum(AllocatedResources()).networks is None


# Whether a failure calls for a scheduler


NOW_NS = 1_000


def after(*times):
    events = tuple(RescheduleEvent(reschedule_time=time) for time in times)
    return Allocation(reschedule_tracker=RescheduleTracker(events=events))


@pytest.mark.parametrize(
    ("policy", "allocation", "expected"),
    [
        (None, Allocation(), False),
        (ReschedulePolicy(), Allocation(), False),
        (ReschedulePolicy(attempts=1, interval=100), Allocation(), True),
        (ReschedulePolicy(attempts=1, interval=100), after(950), False),
        (ReschedulePolicy(attempts=1, interval=100), after(901), False),
        (ReschedulePolicy(attempts=1, interval=100), after(900), True),
        (ReschedulePolicy(attempts=2, interval=100), after(800, 950), True),
        (ReschedulePolicy(attempts=2, interval=100), after(940, 950), False),
        (ReschedulePolicy(unlimited=True), after(990, 991, 992), True),
    ],
)
def test_only_reschedule_attempts_within_the_interval_count(
    policy, allocation, expected
):
    assert has_attempts_left(policy, allocation, NOW_NS) is expected


def test_a_placement_is_ruled_out_only_if_nodes_were_filtered_and_none_exhausted():
    assert AllocMetric(nodes_filtered=1).is_ruled_out
    assert not AllocMetric(nodes_filtered=1, nodes_exhausted=1).is_ruled_out
    assert not AllocMetric().is_ruled_out
