"""Tests that records leave newer fields empty while a server of an older release may
be in the cluster.
"""

import msgspec
import pytest

from nodestate.fsm.snapshot import record_fields
from nodestate.fsm.state import State
from nodestate.jobspec.defaults import complete_job
from nodestate.model.allocation import NetworkStatus, ReportedAllocation
from nodestate.model.command import Command, DeregisterJob, RegisterJob
from nodestate.model.fields import fields_of, records_in
from nodestate.model.node import Node
from nodestate.model.versions import LATEST_VERSION, without_newer_fields
from tests.fsm.entries import N1, register, registration

FIRST_RELEASE = {
    "ACLBootstrap": 3, "ACLPolicy": 6, "ACLRole": 7, "ACLToken": 12, "Accepted": 10,
    "Affinity": 4, "AllocMetric": 13, "AllocatedResources": 2, "AllocatedShared": 2,
    "AllocatedTask": 4, "Allocation": 35, "AutopilotSettings": 6, "ChildrenSummary": 3,
    "Constraint": 3, "CpuResources": 1, "DeploymentStatus": 4, "DesiredTransition": 3,
    "DeviceAttribute": 5, "DeviceInstance": 4, "DeviceLocality": 1, "DeviceRequest": 4,
    "DeviceResource": 5, "DiskResources": 1, "DrainStrategy": 4, "Driver": 5,
    "EphemeralDisk": 3, "Evaluation": 28, "GroupSummary": 6, "HostVolume": 3, "Job": 31,
    "JobSummary": 6, "KeptKey": 5, "LastDrain": 5, "LegacyResources": 6, "LogConfig": 2,
    "MemoryResources": 1, "MigrateStrategy": 4, "NetworkResource": 7, "Node": 28,
    "NodeEvent": 5, "NodePool": 5, "NodeResources": 5, "NodeScore": 3, "PlanResult": 6,
    "PolicyLink": 1, "Port": 3, "Refused": 3, "RefusedReport": 2,
    "RegistrationResult": 5, "RejectedNode": 2, "Remembered": 2, "RequestedDevice": 2,
    "RescheduleEvent": 4, "ReschedulePolicy": 6, "RescheduleTracker": 1,
    "ReservedNetworks": 1, "ReservedResources": 4, "Resources": 6, "RestartPolicy": 4,
    "RoleLink": 2, "SchedulerSettings": 5, "Spread": 3, "SpreadTarget": 2,
    "StateVersion": 3, "Task": 21, "TaskEvent": 24, "TaskGroup": 16, "TaskState": 7,
    "UpdateStrategy": 9, "VolumeRequest": 4,
}  # fmt: skip


def test_the_fields_of_version_3_are_those_of_the_first_release():
    assert record_fields(State.tables, 3) == FIRST_RELEASE


def test_no_record_was_renamed_or_lost_a_field():
    fields = record_fields(State.tables, LATEST_VERSION)

    assert [name for name, count in FIRST_RELEASE.items() if fields[name] < count] == []


def test_no_newer_field_is_in_a_record_that_is_encoded_by_position():
    """An old server would refuse the longer list, and the field could not be left out."""
    records = records_in(Command).union(
        *(records_in(one.types[1]) for one in State.tables)
    )

    by_position = [one for one in records if one.__struct_config__.array_like]

    assert by_position
    for kind in by_position:
        assert not any("Since(" in repr(field.type) for field in fields_of(kind)), kind


def test_a_users_command_needs_the_state_version_of_the_fields_that_it_sets():
    def needed(**fields):
        return DeregisterJob(at_ns=1, key=("a", "b"), seed=b"", **fields).version_needed

    assert (needed(is_purge=True), needed(eval_priority=7)) == (0, 4)
    assert register(registration(N1, cgroup_parent="/nomad")).version_needed == 0


def test_stripping_newer_fields_resets_them_at_every_depth_and_keeps_older_fields():
    def command(resources, **fields):
        node = msgspec.convert({"NodeResources": resources}, Node)
        return register(registration(N1, node_resources=node.node_resources, **fields))

    old = {"Cpu": {"CpuShares": 5}, "Networks": [{"IP": "::1"}]}
    new = {
        "Cpu": {"CpuShares": 5, "TotalCpuCores": 2},
        "Networks": [{"IP": "::1", "Hostname": "h"}],
        "MinDynamicPort": 9,
    }
    report = ReportedAllocation(
        id="a", client_status="running", network_status=NetworkStatus()
    )

    reset = without_newer_fields(command(new, cgroup_parent="/nomad"), 3)

    assert reset.registrations == command(old).registrations
    assert without_newer_fields(report, 3).network_status is None


@pytest.mark.parametrize(
    ("task", "version"),
    [
        ({"RestartPolicy": {"Attempts": 2}, "Lifecycle": {"Hook": ""}}, 0),
        ({"Resources": {"Networks": [{"DynamicPorts": [{"HostNetwork": ""}]}]}}, 0),
        ({"RestartPolicy": {"Attempts": 3}}, 4),
        ({"Lifecycle": {"Hook": "prestart"}}, 4),
    ],
)
def test_a_job_needs_a_newer_state_version_only_if_it_uses_newer_fields(task, version):
    job = complete_job({"Datacenters": ["dc1"], "TaskGroups": [{"Tasks": [task]}]})

    assert RegisterJob(at_ns=1, job=job, seed=b"").version_needed == version
