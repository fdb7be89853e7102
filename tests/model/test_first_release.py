"""While a server of the first release may be in the cluster, newer fields stay empty."""

import msgspec
import pytest

from nodestate.fsm.tables import FIELDS
from nodestate.jobspec.rules import complete_job
from nodestate.model.allocation import NetworkStatus, ReportedAllocation
from nodestate.model.command import RegisterJob
from nodestate.model.first_release import FIELD_COUNTS, without_newer_fields
from nodestate.model.node import Node
from tests.fsm.entries import N1, register, registration


def test_no_record_was_renamed_or_lost_a_field():
    assert [name for name, count in FIELD_COUNTS.items() if FIELDS[name] < count] == []


def test_newer_fields_are_reset_at_every_depth_and_the_others_stay():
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

    reset = without_newer_fields(command(new, cgroup_parent="/nomad"))

    assert reset.registrations == command(old).registrations
    assert without_newer_fields(report).network_status is None


@pytest.mark.parametrize(
    ("task", "version"),
    [
        ({"RestartPolicy": {"Attempts": 2}, "Lifecycle": {"Hook": ""}}, 0),
        ({"Resources": {"Networks": [{"DynamicPorts": [{"HostNetwork": ""}]}]}}, 0),
        ({"RestartPolicy": {"Attempts": 3}}, 4),
        ({"Lifecycle": {"Hook": "prestart"}}, 4),
    ],
)
def test_only_a_job_that_would_lose_something_waits_for_the_upgrade(task, version):
    job = complete_job({"Datacenters": ["dc1"], "TaskGroups": [{"Tasks": [task]}]})

    assert RegisterJob(at_ns=1, job=job, seed=b"").version_needed == version
