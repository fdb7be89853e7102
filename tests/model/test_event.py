"""Events are written down by tag: each tag is for ever, and its own."""

from typing import get_args

import msgspec
import pytest

from nodestate.model.acl import ACLBootstrap, ACLPolicy, ACLRole, ACLToken
from nodestate.model.allocation import Allocation, AllocMetric, TaskEvent, TaskState
from nodestate.model.deployment import Deployment, ScalingEvent
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.evaluation import Evaluation
from nodestate.model.event import (
    ACLBootstrapped,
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
    DeploymentRemoved,
    DeploymentStatusUpdated,
    EvaluationCreated,
    EvaluationRemoved,
    EvaluationUpdated,
    Event,
    JobPurged,
    JobRegistered,
    JobStabilityUpdated,
    JobStatusUpdated,
    JobStopped,
    JobSummaryUpdated,
    NodeDrainUpdated,
    NodeEligibilityUpdated,
    NodeEventsAdded,
    NodePoolDeleted,
    NodePoolUpserted,
    NodePurged,
    NodeRegistered,
    NodeStatusUpdated,
    ScalingEventAdded,
    ScalingPolicyRemoved,
    ScalingPolicyUpserted,
    SettingUpdated,
    StateRestored,
)
from nodestate.model.job import GroupSummary, Job, JobSummary, Scaling, TaskGroup
from nodestate.model.node import Node, NodeKey, NodePool
from nodestate.model.settings import StateVersion
from nodestate.secret import Secret

JOB = Job(id="j", task_groups=(TaskGroup(name="g"),))
ALLOCATION = Allocation(
    id="a", metrics=AllocMetric(), task_states={"t": TaskState(events=(TaskEvent(),))}
)
KEY, NODE = NodeKey("1" * 32), Node(id="n", create_index=1)
EVENTS: dict[str, Event] = {
    "node.registered": NodeRegistered(KEY, NODE, b"s"),
    "node.status_updated": NodeStatusUpdated(KEY, NODE),
    "node.events_added": NodeEventsAdded(KEY, NODE),
    "node.drain_updated": NodeDrainUpdated(KEY, NODE),
    "node.eligibility_updated": NodeEligibilityUpdated(KEY, NODE),
    "node.purged": NodePurged(KEY, NODE),
    "evaluation.created": EvaluationCreated(Evaluation(id="e")),
    "state.restored": StateRestored("r"),
    "job.registered": JobRegistered(JOB),
    "job.stopped": JobStopped(JOB),
    "job.purged": JobPurged(JOB),
    "job.status_updated": JobStatusUpdated(JOB),
    "job.summary_updated": JobSummaryUpdated(
        JobSummary(job_id="j", summary={"g": GroupSummary(running=1)})
    ),
    "allocation.placed": AllocationPlaced(ALLOCATION),
    "allocation.updated": AllocationUpdated(ALLOCATION),
    "allocation.marked": AllocationMarked(ALLOCATION),
    "allocation.reported": AllocationReported(ALLOCATION),
    "allocation.removed": AllocationRemoved(ALLOCATION),
    "evaluation.updated": EvaluationUpdated(Evaluation(id="e")),
    "evaluation.removed": EvaluationRemoved(Evaluation(id="e")),
    "acl.policy_upserted": ACLPolicyUpserted(ACLPolicy(name="p")),
    "acl.policy_deleted": ACLPolicyDeleted("p", None),
    "acl.token_upserted": ACLTokenUpserted(ACLToken(accessor_id="a"), Secret("s")),
    "acl.token_deleted": ACLTokenDeleted(ACLToken(accessor_id="a")),
    "acl.bootstrapped": ACLBootstrapped(ACLBootstrap(accessor_id="a")),
    "acl.role_upserted": ACLRoleUpserted(ACLRole(id="r")),
    "acl.role_deleted": ACLRoleDeleted(ACLRole(id="r")),
    "node_pool.upserted": NodePoolUpserted(NodePool(name="p")),
    "node_pool.deleted": NodePoolDeleted(NodePool(name="p")),
    "job.stability_updated": JobStabilityUpdated(Job(stable=True)),
    "allocation.promoted": AllocationPromoted(Allocation(id="a")),
    "allocation.health_set": AllocationHealthSet(Allocation(id="a")),
    "deployment.planned": DeploymentPlanned(Deployment(id="d")),
    "deployment.counted": DeploymentCounted(Deployment(id="d")),
    "deployment.status_updated": DeploymentStatusUpdated(Deployment(id="d"), 0),
    "deployment.promoted": DeploymentPromoted(Deployment(id="d")),
    "deployment.removed": DeploymentRemoved(Deployment(id="d")),
    "scaling.policy_upserted": ScalingPolicyUpserted(Scaling(id="p")),
    "scaling.policy_removed": ScalingPolicyRemoved(Scaling(id="p")),
    "scaling.event_added": ScalingEventAdded(Job().key, "g", ScalingEvent(count=0)),
    "setting.updated": SettingUpdated(StateVersion(number=1)),
}


@pytest.mark.parametrize("tag", EVENTS)
def test_an_event_reads_back_by_its_tag(tag):
    content = MSGPACK.encode(EVENTS[tag])

    assert msgspec.msgpack.decode(content)["type"] == tag
    assert msgpack_decoder(Event).decode(content) == EVENTS[tag]  # type: ignore[arg-type]


def test_every_event_is_here():
    assert {type(event) for event in EVENTS.values()} == set(get_args(Event))
