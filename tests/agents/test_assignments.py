"""Tests how an agent reads the allocations that servers assign to it, and the
form of its reports.
"""

import msgspec
import pytest

from nodestate.agents.assignments import Report
from nodestate.model.allocation import DeploymentStatus, TaskState
from nodestate.model.encoding import encode_json
from nodestate.model.text import Timestamp
from tests.agents.assigned import SECOND, allocation_json, assigned


def test_task_names_come_from_the_group_in_its_order():
    assert assigned(tasks=("b", "a")).task_names == ("b", "a")


@pytest.mark.parametrize(
    ("fields", "names"),
    [
        ({"AllocatedResources": {"Tasks": {"x": {"Cpu": {}}, "w": {}}}}, ("w", "x")),
        ({"TaskStates": {"y": {"State": "running"}}}, ("y",)),
        ({}, ("task",)),
    ],
)
def test_task_names_come_from_the_allocation_when_its_job_is_gone(fields, names):
    assert assigned(Job=None, **fields).task_names == names


def test_an_allocation_without_a_job_has_no_restart_attempts_and_no_health_deadline():
    orphan = assigned(Job=None)

    assert orphan.restart_policy.attempts == 0
    assert orphan.health_ns is None


@pytest.mark.parametrize(
    ("fields", "is_wanted"),
    [
        ({}, True),
        ({"DesiredStatus": "stop"}, False),
        ({"DesiredStatus": "evict"}, False),
        ({"ClientStatus": "lost"}, False),
    ],
)
def test_a_stopped_or_lost_allocation_is_not_wanted(fields, is_wanted):
    assert assigned(**fields).is_wanted is is_wanted


def test_health_times_come_from_migrate_or_in_a_deployment_from_update():
    update = {
        "HealthCheck": "task_states",
        "MinHealthyTime": 3 * SECOND,
        "HealthyDeadline": 60 * SECOND,
    }
    group = {"Update": update}

    assert assigned(group=group).health_ns == (10 * SECOND, 300 * SECOND)
    deployed = assigned(group=group, DeploymentID="d")
    assert deployed.health_ns == (3 * SECOND, 60 * SECOND)


@pytest.mark.parametrize("kind", ["batch", "system"])
def test_outside_deployments_only_services_have_a_health_deadline(kind):
    assert assigned(kind).health_ns is None


def test_a_system_deployments_healthy_time_is_at_least_its_stagger():
    group = {"Update": {"Stagger": 90, "MinHealthyTime": 3, "HealthyDeadline": 60}}

    assert assigned("system", group=group).health_ns is None
    assert assigned("system", group=group, DeploymentID="d").health_ns == (90, 147)


def test_manual_health_checking_gives_an_allocation_no_health_times():
    assert assigned(group={"Migrate": {"HealthCheck": "manual"}}).health_ns is None


def test_a_group_without_a_migrate_block_has_the_default_health_times():
    assert assigned(group={"Migrate": None}).health_ns == (10 * SECOND, 300 * SECOND)


def test_a_report_is_encoded_with_nomads_field_names():
    report = Report(
        id="a",
        node_id="n",
        client_status="running",
        client_description="Tasks are running",
        task_states={"web": TaskState(state="running", started_at=Timestamp(SECOND))},
        deployment_status=DeploymentStatus(healthy=True, timestamp=Timestamp(SECOND)),
    )

    sent = msgspec.json.decode(encode_json(report))

    assert sent.keys() == {
        "ID",
        "NodeID",
        "ClientStatus",
        "ClientDescription",
        "TaskStates",
        "DeploymentStatus",
    }
    assert sent["TaskStates"]["web"]["StartedAt"] == "1970-01-01T00:00:01Z"
    assert sent["DeploymentStatus"]["Healthy"] is True


def test_unused_and_unknown_allocation_fields_are_skipped():
    assert assigned(Metrics={"Scores": {"x": 1.5}}, Unheard={"Of": []}).id
    assert allocation_json()["Job"]["TaskGroups"]
