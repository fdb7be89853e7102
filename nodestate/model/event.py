"""Events: every change that can follow from a command.

They are stored by their tag, so a tag and the meaning of a field never change. An event
carries the finished record. The event stream and blocking queries are fed by events.
"""

from typing import ClassVar, override

import msgspec

from nodestate.formats.secret import Secret
from nodestate.model.acl import ACLBootstrap, ACLPolicy, ACLRole, ACLToken, OneTimeToken
from nodestate.model.admission import Admission
from nodestate.model.allocation import Allocation
from nodestate.model.batch import LaunchCursor
from nodestate.model.deployment import Deployment, ScalingEvent
from nodestate.model.erasure import Erasure
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import (
    Job,
    JobKey,
    JobSource,
    JobSummary,
    JobVersionKey,
    Scaling,
    job_text,
)
from nodestate.model.join_token import JoinToken
from nodestate.model.namespace import Namespace
from nodestate.model.node import (
    Availability,
    Node,
    NodeKey,
    NodePool,
)
from nodestate.model.node_meta import AppliedMeta
from nodestate.model.node_rule import NodeRule, OverallBudget, RuleCase
from nodestate.model.secrets import SecretBytes
from nodestate.model.service import ServiceInstance, ServiceReport
from nodestate.model.settings import Setting
from nodestate.model.silence import Silence
from nodestate.model.variable import Lease, RootKey, Variable, variable_text


class _Event(msgspec.Struct, frozen=True, gc=False):
    """A change of one record in one table."""

    table: ClassVar[str]

    @property
    def record_id(self) -> str | None:
        """Return the record's id for blocking queries, `None` if only its table is watched."""
        return None


class _WithPrevious(_Event, frozen=True, kw_only=True, omit_defaults=True):
    """An event with the field `previous`.

    A separate base class makes the field keyword-only, so subclasses can add required fields.
    """

    previous: Availability | None = None
    """The node's availability before the change.

    It is `None` for a new node, and in events that were stored by state version 3.
    """


class NodeChanged(_WithPrevious, frozen=True):
    """A node changed; `node` is its new record."""

    table: ClassVar[str] = "nodes"

    key: NodeKey
    node: Node

    @property
    @override
    def record_id(self) -> str:
        return self.key


class EvaluationChanged(_Event, frozen=True):
    """Base of the events about an evaluation."""

    table: ClassVar[str] = "evaluations"

    evaluation: Evaluation

    @property
    @override
    def record_id(self) -> str:
        return self.evaluation.id


class AllocationChanged(_Event, frozen=True):
    """Base of the events about an allocation."""

    table: ClassVar[str] = "allocations"

    allocation: Allocation

    @property
    @override
    def record_id(self) -> str:
        return self.allocation.id


class JobChanged(_Event, frozen=True):
    """Base of the events about a job."""

    table: ClassVar[str] = "jobs"

    job: Job

    @property
    @override
    def record_id(self) -> str:
        return job_text(self.job.key)


class DeploymentChanged(_Event, frozen=True):
    """Base of the events about a deployment."""

    table: ClassVar[str] = "deployments"

    deployment: Deployment

    @property
    @override
    def record_id(self) -> str:
        return self.deployment.id


class ScalingPolicyChanged(_Event, frozen=True):
    """Base of the events about a scaling policy."""

    table: ClassVar[str] = "scaling_policies"

    policy: Scaling

    @property
    @override
    def record_id(self) -> str:
        return self.policy.id


class NodePoolChanged(_Event, frozen=True):
    """Base of the events about a node pool."""

    table: ClassVar[str] = "node_pools"

    pool: NodePool

    @property
    @override
    def record_id(self) -> str:
        return self.pool.name


class ACLTokenChanged(_Event, frozen=True):
    """Base of the events about a token."""

    table: ClassVar[str] = "acl_tokens"

    token: ACLToken

    @property
    @override
    def record_id(self) -> str:
        return self.token.accessor_id


class ACLRoleChanged(_Event, frozen=True):
    """Base of the events about a role."""

    table: ClassVar[str] = "acl_roles"

    role: ACLRole

    @property
    @override
    def record_id(self) -> str:
        return self.role.id


class NodeRegisteredEvent(NodeChanged, frozen=True, tag="node.registered"):
    """A node registered, for the first time or again.

    The suffix tells this event from the API's answer, `wire.nodes.NodeRegistered`.
    """

    secret_sha256: SecretBytes


class NodeStatusUpdated(NodeChanged, frozen=True, tag="node.status_updated"):
    """A node's status changed."""


class NodeEventsAdded(NodeChanged, frozen=True, tag="node.events_added"):
    """An agent added lines to its node's history."""


class NodeDrainUpdated(NodeChanged, frozen=True, tag="node.drain_updated"):
    """A drain started, changed, stopped or was complete."""


class NodeEligibilityUpdated(NodeChanged, frozen=True, tag="node.eligibility_updated"):
    """A node opened or closed for placements."""


class NodePurged(NodeChanged, frozen=True, tag="node.purged"):
    """A node was removed; `node` is what it was."""


class AdmissionUpdated(_Event, frozen=True, tag="admission.updated"):
    """The record of how a node's agent has joined was created or changed."""

    table: ClassVar[str] = "admissions"

    key: NodeKey
    admission: Admission


class SilenceUpdated(_Event, frozen=True, tag="silence.updated"):
    """A node has missed its heartbeats, was given up, or has returned."""

    table: ClassVar[str] = "nodes"

    key: NodeKey
    silence: Silence


class NodeConditionsUpdated(NodeChanged, frozen=True, tag="node.conditions_updated"):
    """Conditions of a node were reported, renewed or cleared, or have become unknown."""


class NodeMetaUpdated(NodeChanged, frozen=True, tag="node.meta_updated"):
    """Keys of a node's metadata were set or removed on the servers."""


class AppliedMetaUpdated(_Event, frozen=True, tag="applied_meta.updated"):
    """A node's applied metadata keys changed, or the registered values that they hide did."""

    table: ClassVar[str] = "applied_meta"

    key: NodeKey
    applied: AppliedMeta


class NodeRuleChanged(_Event, frozen=True):
    """Base of the events about a node rule."""

    table: ClassVar[str] = "node_rules"

    rule: NodeRule

    @property
    @override
    def record_id(self) -> str:
        return self.rule.name


class NodeRuleUpserted(NodeRuleChanged, frozen=True, tag="node_rule.upserted"):
    """A node rule was written, suspended or resumed."""


class NodeRuleDeleted(NodeRuleChanged, frozen=True, tag="node_rule.deleted"):
    """A node rule was removed; this is what it was."""


class RuleCaseChanged(_Event, frozen=True):
    """Base of the events about what a rule has done to a node."""

    table: ClassVar[str] = "rule_cases"

    case: RuleCase


class RuleCaseUpserted(RuleCaseChanged, frozen=True, tag="rule_case.upserted"):
    """A rule has taken a step, or a person has released its hold."""


class RuleCaseRemoved(RuleCaseChanged, frozen=True, tag="rule_case.removed"):
    """A rule has forgotten a node."""


class OverallBudgetSet(_Event, frozen=True, tag="rule_budget.set"):
    """The budget of all node rules together was set."""

    table: ClassVar[str] = "rule_budgets"

    overall: OverallBudget


class JoinTokenChanged(_Event, frozen=True):
    """Base of the events about a join token."""

    table: ClassVar[str] = "join_tokens"

    token: JoinToken


class JoinTokenUpserted(JoinTokenChanged, frozen=True, tag="join_token.upserted"):
    """A join token was created, or a node has joined with it."""


class JoinTokenDeleted(JoinTokenChanged, frozen=True, tag="join_token.deleted"):
    """A join token was removed; this is what it was."""


class TaskKeyAdded(_Event, frozen=True, tag="task_key.added"):
    """The cluster has got the key that signs the tokens of tasks."""

    table: ClassVar[str] = "task_keys"

    task_key: SecretBytes


class EvaluationCreated(EvaluationChanged, frozen=True, tag="evaluation.created"):
    """An evaluation was created."""


class StateRestored(msgspec.Struct, frozen=True, gc=False, tag="state.restored"):
    """The state was replaced by a snapshot."""

    restore_id: str


class JobRegistered(JobChanged, frozen=True, tag="job.registered"):
    """A job was registered, for the first time or in a new version."""


class JobStopped(JobChanged, frozen=True, tag="job.stopped"):
    """A job was stopped, in this new version."""


class JobPurged(JobChanged, frozen=True, tag="job.purged"):
    """A job was purged; `job` is its last record."""


class JobStatusUpdated(JobChanged, frozen=True, tag="job.status_updated"):
    """A job's status changed, because of its allocations and evaluations."""


class JobStatusExplained(JobChanged, frozen=True, tag="job.status_explained"):
    """The leader has set a job aside, or taken it up again."""


class JobSummaryUpdated(_Event, frozen=True, tag="job.summary_updated"):
    """A job's summary changed."""

    table: ClassVar[str] = "jobs"

    summary: JobSummary

    @property
    @override
    def record_id(self) -> str:
        return job_text(JobKey((self.summary.namespace, self.summary.job_id)))


class JobSourceKept(_Event, frozen=True, tag="job.source_kept"):
    """A new job version came with its source."""

    table: ClassVar[str] = "jobs"

    key: JobVersionKey
    source: JobSource


class LaunchCursorMoved(_Event, frozen=True, tag="job.launch_cursor_moved"):
    """A periodic job got a new timetable, or one of its launches is done."""

    table: ClassVar[str] = "launch_cursors"

    cursor: LaunchCursor


class LaunchCursorRemoved(_Event, frozen=True, tag="job.launch_cursor_removed"):
    """A periodic job was stopped, purged or disabled."""

    table: ClassVar[str] = "launch_cursors"

    key: JobKey


class AllocationPlaced(AllocationChanged, frozen=True, tag="allocation.placed"):
    """A new allocation."""


class AllocationUpdated(AllocationChanged, frozen=True, tag="allocation.updated"):
    """A plan stopped, changed or annotated an allocation, or replaced it."""


class AllocationMarked(AllocationChanged, frozen=True, tag="allocation.marked"):
    """An allocation's desired transition changed."""


class AllocationReported(AllocationChanged, frozen=True, tag="allocation.reported"):
    """An agent reported an allocation's status."""


class AllocationRemoved(AllocationChanged, frozen=True, tag="allocation.removed"):
    """An allocation was garbage collected."""


class EvaluationUpdated(EvaluationChanged, frozen=True, tag="evaluation.updated"):
    """An evaluation was updated."""


class EvaluationRemoved(EvaluationChanged, frozen=True, tag="evaluation.removed"):
    """An evaluation was garbage collected."""


class ACLPolicyUpserted(_Event, frozen=True, tag="acl.policy_upserted"):
    """A policy was written, for the first time or anew."""

    table: ClassVar[str] = "acl_policies"

    policy: ACLPolicy

    @property
    @override
    def record_id(self) -> str:
        return self.policy.name


class ACLPolicyDeleted(_Event, frozen=True, tag="acl.policy_deleted"):
    """A policy's deletion was requested; `policy` is the old record, `None` if there was none."""

    table: ClassVar[str] = "acl_policies"

    name: str
    policy: ACLPolicy | None

    @property
    @override
    def record_id(self) -> str:
        return self.name


class ACLTokenUpserted(ACLTokenChanged, frozen=True, tag="acl.token_upserted"):
    """A token was created or updated; only a new token comes with its `secret`."""

    secret: Secret | None


class ACLTokenDeleted(ACLTokenChanged, frozen=True, tag="acl.token_deleted"):
    """A token was deleted, or removed after it expired."""


class ACLBootstrapped(_Event, frozen=True, tag="acl.bootstrapped"):
    """The first management token was made, or after a reset another one."""

    table: ClassVar[str] = "acl_bootstrap"

    bootstrap: ACLBootstrap


class ACLDigestKept(_Event, frozen=True, tag="acl.digest_kept"):
    """A new token has a digest in place of a secret."""

    table: ClassVar[str] = "acl_digests"

    accessor_id: str
    secret_sha256: SecretBytes


class OneTimeTokenCreated(_Event, frozen=True, tag="acl.one_time_created"):
    """A token has got a one-time token, in place of an earlier one."""

    table: ClassVar[str] = "one_time_tokens"

    token: OneTimeToken


class OneTimeTokenRemoved(_Event, frozen=True, tag="acl.one_time_removed"):
    """A token's one-time token was used, or has expired."""

    table: ClassVar[str] = "one_time_tokens"

    accessor_id: str


class ACLRoleUpserted(ACLRoleChanged, frozen=True, tag="acl.role_upserted"):
    """A role was written, for the first time or anew."""


class ACLRoleDeleted(ACLRoleChanged, frozen=True, tag="acl.role_deleted"):
    """A role was removed; this is what it was."""


class NodePoolUpserted(NodePoolChanged, frozen=True, tag="node_pool.upserted"):
    """A node pool was written, or came with the first node in it."""


class NodePoolDeleted(NodePoolChanged, frozen=True, tag="node_pool.deleted"):
    """A node pool was removed; this is what it was."""


class ServiceChanged(_Event, frozen=True):
    """Base of the events about a service instance."""

    table: ClassVar[str] = "services"

    instance: ServiceInstance


class ServiceRegistered(ServiceChanged, frozen=True, tag="service.registered"):
    """An instance was registered, or has changed."""


class ServiceHealthChanged(ServiceChanged, frozen=True, tag="service.health_changed"):
    """An instance's health has changed, and nothing else of it."""


class ServiceDeregistered(ServiceChanged, frozen=True, tag="service.deregistered"):
    """An instance was removed; this is what it was."""


class ServiceReportNoted(_Event, frozen=True, tag="service.report_noted"):
    """An agent has reported on the instances of an allocation."""

    table: ClassVar[str] = "services"

    allocation_id: str
    report: ServiceReport


class NamespaceChanged(_Event, frozen=True):
    """Base of the events about a namespace."""

    table: ClassVar[str] = "namespaces"

    namespace: Namespace

    @property
    @override
    def record_id(self) -> str:
        return self.namespace.name


class NamespaceUpserted(NamespaceChanged, frozen=True, tag="namespace.upserted"):
    """A namespace was written, or came with the first job in it."""


class NamespaceDeleted(NamespaceChanged, frozen=True, tag="namespace.deleted"):
    """A namespace was removed; this is what it was."""


class VariableChanged(_Event, frozen=True):
    """Base of the events about a variable."""

    table: ClassVar[str] = "variables"

    variable: Variable

    @property
    @override
    def record_id(self) -> str:
        return variable_text(self.variable.key)


class VariableUpserted(VariableChanged, frozen=True, tag="variable.upserted"):
    """A variable was written."""


class VariableDeleted(VariableChanged, frozen=True, tag="variable.deleted"):
    """A variable was removed; this is what it was."""


class VariableRekeyed(VariableChanged, frozen=True, tag="variable.rekeyed"):
    """A variable was encrypted again with another root key; its items and indexes are unchanged."""


class LeaseChanged(_Event, frozen=True):
    """Base of the events about a lease, which shares the index of the variables."""

    table: ClassVar[str] = "variables"

    lease: Lease

    @property
    @override
    def record_id(self) -> str:
        return variable_text(self.lease.key)


class LeaseGranted(LeaseChanged, frozen=True, tag="lease.granted"):
    """A lock was acquired or renewed, or is left to run out."""


class LeaseEnded(LeaseChanged, frozen=True, tag="lease.ended"):
    """A lock was released, has expired, or was deleted with its variable; `lease` is its record."""


class RootKeyChanged(_Event, frozen=True):
    """Base of the events about the record of a root key."""

    table: ClassVar[str] = "root_keys"

    root_key: RootKey


class RootKeyAdded(RootKeyChanged, frozen=True, tag="root_key.added"):
    """A key has become the active one, by a rotation or with its first variable."""


class RootKeyUpdated(RootKeyChanged, frozen=True, tag="root_key.updated"):
    """A root key ceased to be active, was marked for rekeying, or has lost its last variable."""


class RootKeyRemoved(RootKeyChanged, frozen=True, tag="root_key.removed"):
    """A root key was removed, and every server must erase it from its keyring file."""


class JobErased(_Event, frozen=True, tag="job.erased"):
    """The erasure of a job's past from the history was ordered."""

    table: ClassVar[str] = "erasures"

    erasure: Erasure


class SettingUpdated(_Event, frozen=True, tag="setting.updated"):
    """A setting of the cluster has another value."""

    table: ClassVar[str] = "settings"

    setting: Setting


class JobStabilityUpdated(JobChanged, frozen=True, tag="job.stability_updated"):
    """A job version became stable, or ceased to be; it may not be the current one."""


class AllocationPromoted(AllocationChanged, frozen=True, tag="allocation.promoted"):
    """A canary became an ordinary allocation."""


class AllocationHealthSet(AllocationChanged, frozen=True, tag="allocation.health_set"):
    """An operator said whether an allocation is healthy."""


class DeploymentPlanned(DeploymentChanged, frozen=True, tag="deployment.planned"):
    """A plan created a deployment, gave it canaries, or completed it."""


class DeploymentCounted(DeploymentChanged, frozen=True, tag="deployment.counted"):
    """A deployment's counters or deadlines moved, because its allocations changed."""


class DeploymentStatusUpdated(
    DeploymentChanged, frozen=True, tag="deployment.status_updated"
):
    """A deployment was paused, resumed, failed or cancelled."""

    reverted_job_version: int | None = None


class DeploymentPromoted(DeploymentChanged, frozen=True, tag="deployment.promoted"):
    """Groups of a deployment were promoted."""


class DeploymentRemoved(DeploymentChanged, frozen=True, tag="deployment.removed"):
    """A deployment was collected, or purged with its job; this is what it was."""


class ScalingPolicyUpserted(
    ScalingPolicyChanged, frozen=True, tag="scaling.policy_upserted"
):
    """A job version brought a new or changed scaling policy."""


class ScalingPolicyRemoved(
    ScalingPolicyChanged, frozen=True, tag="scaling.policy_removed"
):
    """A scaling policy was removed with its block or its job; `policy` is its last record."""


class ScalingEventAdded(_Event, frozen=True, tag="scaling.event_added"):
    """A group was scaled, or an autoscaler left a note."""

    table: ClassVar[str] = "scaling_events"

    key: JobKey
    group: str
    event: ScalingEvent


Event = (
    NodeRegisteredEvent
    | NodeStatusUpdated
    | NodeEventsAdded
    | NodeDrainUpdated
    | NodeEligibilityUpdated
    | NodeConditionsUpdated
    | NodePurged
    | NodeRuleUpserted
    | NodeRuleDeleted
    | RuleCaseUpserted
    | RuleCaseRemoved
    | OverallBudgetSet
    | AdmissionUpdated
    | SilenceUpdated
    | NodeMetaUpdated
    | AppliedMetaUpdated
    | JoinTokenUpserted
    | JoinTokenDeleted
    | TaskKeyAdded
    | EvaluationCreated
    | StateRestored
    | JobRegistered
    | JobStopped
    | JobPurged
    | JobErased
    | JobStatusUpdated
    | JobStatusExplained
    | JobSummaryUpdated
    | LaunchCursorMoved
    | LaunchCursorRemoved
    | AllocationPlaced
    | AllocationUpdated
    | AllocationMarked
    | AllocationReported
    | AllocationRemoved
    | EvaluationUpdated
    | EvaluationRemoved
    | ACLPolicyUpserted
    | ACLPolicyDeleted
    | ACLTokenUpserted
    | ACLTokenDeleted
    | ACLBootstrapped
    | ACLDigestKept
    | OneTimeTokenCreated
    | OneTimeTokenRemoved
    | ACLRoleUpserted
    | ACLRoleDeleted
    | NodePoolUpserted
    | NodePoolDeleted
    | SettingUpdated
    | JobStabilityUpdated
    | AllocationPromoted
    | AllocationHealthSet
    | DeploymentPlanned
    | DeploymentCounted
    | DeploymentStatusUpdated
    | DeploymentPromoted
    | DeploymentRemoved
    | ScalingPolicyUpserted
    | ScalingPolicyRemoved
    | ScalingEventAdded
    | ServiceRegistered
    | ServiceHealthChanged
    | ServiceDeregistered
    | ServiceReportNoted
    | NamespaceUpserted
    | NamespaceDeleted
    | VariableUpserted
    | VariableDeleted
    | VariableRekeyed
    | LeaseGranted
    | LeaseEnded
    | RootKeyAdded
    | RootKeyUpdated
    | RootKeyRemoved
    | JobSourceKept
)
