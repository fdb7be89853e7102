"""Tests that each event has its own permanent tag, and is decoded by that tag."""

from typing import get_args

import msgspec
import pytest

from nodestate.formats.secret import Secret
from nodestate.model import event as e
from nodestate.model.acl import ACLBootstrap, ACLPolicy, ACLRole, ACLToken, OneTimeToken
from nodestate.model.admission import Admission
from nodestate.model.allocation import Allocation, AllocMetric, TaskEvent, TaskState
from nodestate.model.deployment import Deployment, ScalingEvent
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.erasure import Erasure
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import (
    GroupSummary,
    Job,
    JobSummary,
    Scaling,
    TaskGroup,
    version_key,
)
from nodestate.model.join_token import JoinToken
from nodestate.model.namespace import Namespace
from nodestate.model.node import Node, NodeKey, NodePool
from nodestate.model.node_meta import AppliedMeta
from nodestate.model.node_rule import Budget, NodeRule, OverallBudget, RuleCase
from nodestate.model.service import ServiceInstance, ServiceReport
from nodestate.model.settings import StateVersion
from nodestate.model.silence import Silence
from nodestate.model.variable import Lease, RootKey, Variable
from tests.fsm.pooling import CURSOR, SOURCE
from tests.rows import assert_rows

JOB = Job(id="j", task_groups=(TaskGroup(name="g"),))
ALLOCATION = Allocation(
    id="a", metrics=AllocMetric(), task_states={"t": TaskState(events=(TaskEvent(),))}
)
KEY, NODE = NodeKey("1" * 32), Node(id="n", create_index=1)
EVENTS = {
    "node.registered": e.NodeRegisteredEvent(KEY, NODE, b"s"),
    "node.status_updated": e.NodeStatusUpdated(KEY, NODE),
    "node.events_added": e.NodeEventsAdded(KEY, NODE),
    "node.drain_updated": e.NodeDrainUpdated(KEY, NODE),
    "node.eligibility_updated": e.NodeEligibilityUpdated(KEY, NODE),
    "node.conditions_updated": e.NodeConditionsUpdated(KEY, NODE),
    "node_rule.upserted": e.NodeRuleUpserted(NodeRule(name="r")),
    "node_rule.deleted": e.NodeRuleDeleted(NodeRule(name="r")),
    "rule_case.upserted": e.RuleCaseUpserted(RuleCase(rule="r", node_key=KEY)),
    "rule_case.removed": e.RuleCaseRemoved(RuleCase(rule="r", node_key=KEY)),
    "rule_budget.set": e.OverallBudgetSet(OverallBudget(budget=Budget(nodes=1))),
    "node.purged": e.NodePurged(KEY, NODE),
    "evaluation.created": e.EvaluationCreated(Evaluation(id="e")),
    "state.restored": e.StateRestored("r"),
    "job.registered": e.JobRegistered(JOB),
    "job.stopped": e.JobStopped(JOB),
    "job.purged": e.JobPurged(JOB),
    "job.status_updated": e.JobStatusUpdated(JOB),
    "job.status_explained": e.JobStatusExplained(JOB),
    "job.summary_updated": e.JobSummaryUpdated(
        JobSummary(job_id="j", summary={"g": GroupSummary(running=1)})
    ),
    "allocation.placed": e.AllocationPlaced(ALLOCATION),
    "allocation.updated": e.AllocationUpdated(ALLOCATION),
    "allocation.marked": e.AllocationMarked(ALLOCATION),
    "allocation.reported": e.AllocationReported(ALLOCATION),
    "allocation.removed": e.AllocationRemoved(ALLOCATION),
    "evaluation.updated": e.EvaluationUpdated(Evaluation(id="e")),
    "evaluation.removed": e.EvaluationRemoved(Evaluation(id="e")),
    "acl.policy_upserted": e.ACLPolicyUpserted(ACLPolicy(name="p")),
    "acl.policy_deleted": e.ACLPolicyDeleted("p", None),
    "acl.token_upserted": e.ACLTokenUpserted(ACLToken(accessor_id="a"), Secret("s")),
    "acl.token_deleted": e.ACLTokenDeleted(ACLToken(accessor_id="a")),
    "acl.bootstrapped": e.ACLBootstrapped(ACLBootstrap(accessor_id="a")),
    "acl.role_upserted": e.ACLRoleUpserted(ACLRole(id="r")),
    "acl.role_deleted": e.ACLRoleDeleted(ACLRole(id="r")),
    "node_pool.upserted": e.NodePoolUpserted(NodePool(name="p")),
    "node_pool.deleted": e.NodePoolDeleted(NodePool(name="p")),
    "job.stability_updated": e.JobStabilityUpdated(Job(stable=True)),
    "allocation.promoted": e.AllocationPromoted(Allocation(id="a")),
    "allocation.health_set": e.AllocationHealthSet(Allocation(id="a")),
    "deployment.planned": e.DeploymentPlanned(Deployment(id="d")),
    "deployment.counted": e.DeploymentCounted(Deployment(id="d")),
    "deployment.status_updated": e.DeploymentStatusUpdated(Deployment(id="d"), 0),
    "deployment.promoted": e.DeploymentPromoted(Deployment(id="d")),
    "deployment.removed": e.DeploymentRemoved(Deployment(id="d")),
    "scaling.policy_upserted": e.ScalingPolicyUpserted(Scaling(id="p")),
    "scaling.policy_removed": e.ScalingPolicyRemoved(Scaling(id="p")),
    "scaling.event_added": e.ScalingEventAdded(Job().key, "g", ScalingEvent(count=0)),
    "job.launch_cursor_moved": e.LaunchCursorMoved(CURSOR),
    "job.launch_cursor_removed": e.LaunchCursorRemoved(Job().key),
    "job.source_kept": e.JobSourceKept(version_key(Job()), SOURCE),
    "service.registered": e.ServiceRegistered(ServiceInstance()),
    "service.health_changed": e.ServiceHealthChanged(ServiceInstance()),
    "service.deregistered": e.ServiceDeregistered(ServiceInstance()),
    "namespace.upserted": e.NamespaceUpserted(Namespace(name="n")),
    "variable.upserted": e.VariableUpserted(Variable(path="p")),
    "variable.deleted": e.VariableDeleted(Variable(path="p")),
    "join_token.upserted": e.JoinTokenUpserted(JoinToken(id="i", secret_sha256=b"s")),
    "join_token.deleted": e.JoinTokenDeleted(JoinToken(id="i", secret_sha256=b"s")),
    "admission.updated": e.AdmissionUpdated(KEY, Admission(is_agent=True)),
    "node.meta_updated": e.NodeMetaUpdated(KEY, NODE),
    "applied_meta.updated": e.AppliedMetaUpdated(KEY, AppliedMeta(hidden={"a": None})),
    "service.report_noted": e.ServiceReportNoted("a", ServiceReport(modify_index=5)),
    "silence.updated": e.SilenceUpdated(KEY, Silence(job_versions={"a": 0})),
    "acl.one_time_created": e.OneTimeTokenCreated(OneTimeToken(secret_sha256=b"s")),
    "acl.one_time_removed": e.OneTimeTokenRemoved("a"),
    "acl.digest_kept": e.ACLDigestKept("a", b"d"),
    "task_key.added": e.TaskKeyAdded(b"k"),
    "variable.rekeyed": e.VariableRekeyed(Variable(path="p")),
    "lease.granted": e.LeaseGranted(Lease(path="p", id_sha256=b"d")),
    "lease.ended": e.LeaseEnded(Lease(path="p")),
    "root_key.updated": e.RootKeyUpdated(RootKey(key_id="k", is_rekeying=True)),
    "root_key.removed": e.RootKeyRemoved(RootKey(key_id="k")),
    "root_key.added": e.RootKeyAdded(RootKey(key_id="k")),
    "job.erased": e.JobErased(
        Erasure(namespace="n", job_id="j", create_index=1, modify_index=1)
    ),
    "namespace.deleted": e.NamespaceDeleted(Namespace(name="n")),
    "setting.updated": e.SettingUpdated(StateVersion(number=1)),
}


@pytest.mark.sweep
@pytest.mark.parametrize("tag", EVENTS)
def test_every_event_round_trips_with_its_wire_tag(tag):
    content = MSGPACK.encode(EVENTS[tag])

    assert msgspec.msgpack.decode(content)["type"] == tag
    assert msgpack_decoder(e.Event).decode(content) == EVENTS[tag]


def test_every_event_type_has_an_example():
    assert_rows(
        "EVENTS in tests/model/test_event.py",
        map(type, EVENTS.values()),
        "the union Event in nodestate/model/event.py",
        get_args(e.Event),
    )
