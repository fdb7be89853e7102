"""What followed from an entry, as consumers are told: the words are Nomad's."""

import json
from typing import get_args

import pytest

from nodestate.api.event_lines import (
    KINDS_OF_TOPIC,
    TABLE_OF_TOPIC,
    encode_event,
    outline,
)
from nodestate.history import UNTOLD
from nodestate.model.acl import ACLPolicy, ACLRole, ACLToken
from nodestate.model.allocation import Allocation
from nodestate.model.deployment import Deployment
from nodestate.model.evaluation import Evaluation
from nodestate.model.event import (
    ACLPolicyDeleted,
    ACLPolicyUpserted,
    ACLRoleDeleted,
    ACLRoleUpserted,
    ACLTokenDeleted,
    ACLTokenUpserted,
    AllocationHealthSet,
    AllocationMarked,
    AllocationPlaced,
    AllocationPromoted,
    AllocationRemoved,
    AllocationReported,
    AllocationUpdated,
    DeploymentCounted,
    DeploymentPlanned,
    DeploymentPromoted,
    DeploymentStatusUpdated,
    EvaluationCreated,
    EvaluationUpdated,
    Event,
    JobPurged,
    JobRegistered,
    JobStabilityUpdated,
    JobStatusUpdated,
    JobStopped,
    NodeDrainUpdated,
    NodeEligibilityUpdated,
    NodeEventsAdded,
    NodePoolDeleted,
    NodePoolUpserted,
    NodePurged,
    NodeRegistered,
    NodeStatusUpdated,
    StateRestored,
)
from nodestate.model.job import Job
from nodestate.model.node import Node, NodeKey, NodePool
from nodestate.secret import Secret

KEY = NodeKey("a" * 32)
NODE = Node(id="n1", name="alpha")
EVALUATION = Evaluation(id="e1", namespace="team", job_id="web")
ALLOCATION = Allocation(id="a1", namespace="team", job_id="web", deployment_id="d1")
JOB = Job(id="web", namespace="team")
DEPLOYMENT = Deployment(id="d1", namespace="team", job_id="web")
TOKEN = ACLToken(accessor_id="t1", name="for tests")
SECRET = "6f8d9c11-0000-4000-8000-000000000001"

TOLD = [
    (NodeRegistered(KEY, NODE, b"digest"), "Node", "NodeRegistration"),
    (NodePurged(KEY, NODE), "Node", "NodeDeregistration"),
    (NodeEligibilityUpdated(KEY, NODE), "Node", "NodeEligibility"),
    (NodeDrainUpdated(KEY, NODE), "Node", "NodeDrain"),
    (NodeStatusUpdated(KEY, NODE), "Node", "NodeStreamEvent"),
    (NodeEventsAdded(KEY, NODE), "Node", "NodeStreamEvent"),
    (NodePoolUpserted(NodePool(name="gpu")), "NodePool", "NodePoolUpserted"),
    (NodePoolDeleted(NodePool(name="gpu")), "NodePool", "NodePoolDeleted"),
    (EvaluationCreated(EVALUATION), "Evaluation", "EvaluationUpdated"),
    (EvaluationUpdated(EVALUATION), "Evaluation", "EvaluationUpdated"),
    (AllocationPlaced(ALLOCATION), "Allocation", "PlanResult"),
    (AllocationUpdated(ALLOCATION), "Allocation", "PlanResult"),
    (AllocationMarked(ALLOCATION), "Allocation", "AllocationUpdateDesiredStatus"),
    (AllocationReported(ALLOCATION), "Allocation", "AllocationUpdated"),
    (AllocationPromoted(ALLOCATION), "Allocation", "DeploymentPromotion"),
    (AllocationHealthSet(ALLOCATION), "Allocation", "DeploymentAllocHealth"),
    (DeploymentPlanned(DEPLOYMENT), "Deployment", "PlanResult"),
    (DeploymentPromoted(DEPLOYMENT), "Deployment", "DeploymentPromotion"),
    (DeploymentStatusUpdated(DEPLOYMENT), "Deployment", "DeploymentStatusUpdate"),
    (JobRegistered(JOB), "Job", "JobRegistered"),
    (JobStopped(JOB), "Job", "JobDeregistered"),
    (JobPurged(JOB), "Job", "JobDeregistered"),
    (ACLPolicyUpserted(ACLPolicy(name="p")), "ACLPolicy", "ACLPolicyUpserted"),
    (ACLPolicyDeleted("p", ACLPolicy(name="p")), "ACLPolicy", "ACLPolicyDeleted"),
    (ACLTokenUpserted(TOKEN, Secret(SECRET)), "ACLToken", "ACLTokenUpserted"),
    (ACLTokenDeleted(TOKEN), "ACLToken", "ACLTokenDeleted"),
    (ACLRoleUpserted(ACLRole(id="r1", name="r")), "ACLRole", "ACLRoleUpserted"),
    (ACLRoleDeleted(ACLRole(id="r1", name="r")), "ACLRole", "ACLRoleDeleted"),
]


@pytest.mark.parametrize(("event", "topic", "kind"), TOLD)
def test_each_event_has_nomads_topic_and_type(event, topic, kind):
    outlined = outline(event, event)
    assert outlined is not None

    sent = json.loads(encode_event(7, outlined))

    assert (sent["Topic"], sent["Type"], sent["Index"]) == (topic, kind, 7)
    assert list(sent["Payload"]) == [topic]
    assert SECRET.encode() not in encode_event(7, outlined)


def test_keys_and_namespaces_are_what_consumers_choose_by():
    found = {
        outlined.topic: (outlined.key, outlined.namespace, outlined.filter_keys)
        for event, *_ in TOLD
        if (outlined := outline(event, event)) is not None
    }

    assert found == {
        "Node": ("n1", "", ()),
        "NodePool": ("gpu", "", ()),
        "Evaluation": ("e1", "team", ("web",)),
        "Allocation": ("a1", "team", ("web", "d1")),
        "Job": ("web", "team", ()),
        "Deployment": ("d1", "team", ("web",)),
        "ACLPolicy": ("p", "", ()),
        "ACLToken": ("t1", "", ()),
        "ACLRole": ("r1", "", ("r",)),
    }


def test_an_event_has_every_key_that_nomad_sends():
    outlined = outline(NodePurged(KEY, NODE), NodePurged(KEY, NODE))
    assert outlined is not None

    sent = json.loads(encode_event(7, outlined))

    assert {**sent, "Payload": ...} == {
        "Topic": "Node",
        "Type": "NodeDeregistration",
        "Key": "n1",
        "Namespace": "",
        "FilterKeys": None,
        "Index": 7,
        "Payload": ...,
    }
    assert sent["Payload"]["Node"]["SecretID"] == ""


CONSEQUENCES = [
    (JobStatusUpdated(JOB), "Job"),
    (JobStabilityUpdated(JOB), "Job"),
    (DeploymentCounted(DEPLOYMENT), "Deployment"),
]


@pytest.mark.parametrize(("changed", "topic"), CONSEQUENCES)
def test_a_consequence_has_the_type_of_what_the_entry_was_about(changed, topic):
    for leading, expected in (
        (AllocationReported(ALLOCATION), "AllocationUpdated"),
        (JobStopped(JOB), "JobDeregistered"),
        (AllocationRemoved(ALLOCATION), "EvaluationUpdated"),
    ):
        outlined = outline(changed, leading)
        assert (outlined.topic, outlined.type) == (topic, expected)


@pytest.mark.parametrize(
    "event", [ACLPolicyDeleted("p", None), JobStabilityUpdated(JOB)]
)
def test_deleting_no_policy_and_marking_a_version_stable_are_no_events(event):
    assert outline(event, event) is None


def test_every_event_is_told_or_known_not_to_be():
    told = {kind for kinds in KINDS_OF_TOPIC.values() for kind in kinds}

    assert told | UNTOLD | {StateRestored} == set(get_args(Event))
    assert not told & UNTOLD
    assert KINDS_OF_TOPIC.keys() == TABLE_OF_TOPIC.keys()
    assert {type(event) for event, *_ in TOLD + CONSEQUENCES} == told
