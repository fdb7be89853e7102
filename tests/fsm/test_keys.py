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
def test_an_allocation_belongs_to_a_node_a_job_and_an_evaluation(kind):
    assert list(keys_of(kind(ALLOCATION))) == [
        ("allocations",),
        ("allocations", "a"),
        node_allocations_key(N1),
        job_allocations_key(WEB),
        evaluation_allocations_key("e"),
    ]


def test_an_evaluation_belongs_to_a_job():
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
def test_a_job_and_its_numbers_are_read_together(event):
    assert list(keys_of(event)) == [("jobs",), job_key(WEB)]


def test_a_deployment_and_a_scaling_event_belong_to_a_job():
    deployment = Deployment(id="d", namespace="prod", job_id="web")

    assert keys_of(DeploymentRemoved(deployment)) == (
        ("deployments",),
        ("deployments", "d"),
        job_deployments_key(WEB),
    )
    assert job_key(WEB) in keys_of(ScalingEventAdded(WEB, "g", ScalingEvent()))


def test_an_instance_belongs_to_a_service_a_namespace_a_job_and_an_allocation():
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


def test_a_job_is_one_of_its_namespace():
    assert job_key(WEB) == ("jobs", "prod\0web")


def test_a_node_is_only_itself():
    assert list(keys_of(NodePurged(N1, Node()))) == [("nodes",), ("nodes", N1)]


def test_a_restore_is_everybodys():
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
def test_a_record_of_acls_is_waited_for_alone_or_with_its_table(event, key):
    assert list(keys_of(event)) == [key[:1], key]


def test_there_is_one_bootstrap():
    event = ACLBootstrapped(ACLBootstrap(accessor_id="a"))

    assert list(keys_of(event)) == [("acl_bootstrap",)]
