"""Tests which watch keys each event touches, and so which blocking reads it wakes."""

import pytest

from nodestate.fsm.keys import (
    allocation_services_key,
    evaluation_allocations_key,
    job_allocations_key,
    job_deployments_key,
    job_evaluations_key,
    job_key,
    job_services_key,
    keys_of,
    namespace_services_key,
    node_allocations_key,
    service_key,
    service_names_key,
)
from nodestate.model.acl import ACLBootstrap, ACLPolicy, ACLRole, ACLToken
from nodestate.model.allocation import Allocation
from nodestate.model.deployment import Deployment, ScalingEvent
from nodestate.model.evaluation import Evaluation
from nodestate.model.event import (
    ACLBootstrapped,
    ACLPolicyDeleted,
    ACLPolicyUpserted,
    ACLRoleDeleted,
    ACLRoleUpserted,
    ACLTokenDeleted,
    ACLTokenUpserted,
    AllocationRemoved,
    AllocationReported,
    DeploymentRemoved,
    EvaluationUpdated,
    JobPurged,
    JobSummaryUpdated,
    NodePurged,
    ScalingEventAdded,
    ServiceRegistered,
    StateRestored,
)
from nodestate.model.job import Job, JobKey, JobSummary
from nodestate.model.node import Node
from tests.fsm.entries import N1
from tests.fsm.work import instance

WEB = JobKey(("prod", "web"))
ALLOCATION = Allocation(
    id="a", namespace="prod", job_id="web", node_key=N1, eval_id="e"
)


@pytest.mark.parametrize("kind", [AllocationReported, AllocationRemoved])
def test_an_allocation_event_has_the_keys_of_its_node_job_and_evaluation(kind):
    assert list(keys_of(kind(ALLOCATION))) == [
        ("allocations",),
        ("allocations", "a"),
        node_allocations_key(N1),
        job_allocations_key(WEB),
        evaluation_allocations_key("e"),
    ]


def test_an_evaluation_event_has_the_key_of_its_job():
    event = EvaluationUpdated(Evaluation(id="e", namespace="prod", job_id="web"))

    assert list(keys_of(event)) == [
        ("evaluations",),
        ("evaluations", "e"),
        job_evaluations_key(WEB),
    ]


@pytest.mark.parametrize(
    "event",
    [
        JobPurged(Job(id="web", namespace="prod")),
        JobSummaryUpdated(JobSummary(job_id="web", namespace="prod")),
    ],
)
def test_job_and_job_summary_events_have_the_same_keys(event):
    assert list(keys_of(event)) == [("jobs",), job_key(WEB)]


def test_deployment_and_scaling_events_have_a_key_of_their_job():
    deployment = Deployment(id="d", namespace="prod", job_id="web")

    assert keys_of(DeploymentRemoved(deployment)) == (
        ("deployments",),
        ("deployments", "d"),
        job_deployments_key(WEB),
    )
    assert job_key(WEB) in keys_of(ScalingEventAdded(WEB, "g", ScalingEvent()))


def test_a_service_event_has_the_keys_of_its_service_namespace_job_and_allocation():
    one = instance("a", "HTTP", namespace="prod", job_id="web")

    assert set(keys_of(ServiceRegistered(one))) - {("services", one.id)} == {
        namespace_services_key("*"),
        service_key("prod", "http"),
        namespace_services_key("prod"),
        job_services_key(WEB),
        allocation_services_key("a"),
    }


def test_no_two_reads_share_a_key():
    other = JobKey(("prod", "db"))
    of_jobs = (
        job_key,
        job_allocations_key,
        job_evaluations_key,
        job_deployments_key,
        job_services_key,
    )
    of_names = (
        node_allocations_key,
        evaluation_allocations_key,
        allocation_services_key,
        namespace_services_key,
        service_names_key,
    )

    keys = [key_of(one) for key_of in of_jobs for one in (WEB, other)]
    keys += [key_of(name) for key_of in of_names for name in "ab*"]
    keys += [service_key(namespace, name) for namespace in "ab" for name in "ab"]

    assert len(set(keys)) == len(keys)


def test_a_jobs_key_includes_its_namespace():
    assert job_key(WEB) == ("jobs", "prod\0web")


def test_a_node_event_has_only_the_keys_of_the_node_and_its_table():
    assert list(keys_of(NodePurged(N1, Node()))) == [("nodes",), ("nodes", N1)]


def test_a_restore_event_has_no_keys_of_its_own():
    assert list(keys_of(StateRestored("r"))) == []


POLICY, TOKEN, ROLE = ACLPolicy(name="p"), ACLToken(accessor_id="a"), ACLRole(id="r")


@pytest.mark.parametrize(
    ("event", "key"),
    [
        (ACLPolicyUpserted(POLICY), ("acl_policies", "p")),
        (ACLPolicyDeleted("p", None), ("acl_policies", "p")),
        (ACLTokenUpserted(TOKEN, None), ("acl_tokens", "a")),
        (ACLTokenDeleted(TOKEN), ("acl_tokens", "a")),
        (ACLRoleUpserted(ROLE), ("acl_roles", "r")),
        (ACLRoleDeleted(ROLE), ("acl_roles", "r")),
    ],
)
def test_an_acl_event_has_the_keys_of_its_record_and_its_table(event, key):
    assert list(keys_of(event)) == [key[:1], key]


def test_a_bootstrap_event_has_only_the_key_of_its_table():
    event = ACLBootstrapped(ACLBootstrap(accessor_id="a"))

    assert list(keys_of(event)) == [("acl_bootstrap",)]
