"""Commands: everything that can be asked of the state machine, and enters the log.

Add a new command under its heading, with `since`; never reuse a tag; mark each new field with
`Since` (see `versions`). A command carries every value that could differ between servers.
"""

from typing import Annotated, ClassVar, Literal, override

import msgspec

from nodestate.formats.secret import Secret
from nodestate.model.acl import ACLPolicy, ACLRole, ACLToken, OneTimeToken
from nodestate.model.allocation import DesiredTransition, ReportedAllocation
from nodestate.model.batch import LaunchCursor
from nodestate.model.evaluation import Evaluation, Plan
from nodestate.model.job import Job, JobKey, JobSource, Opaque
from nodestate.model.join_token import JoinToken
from nodestate.model.namespace import Namespace
from nodestate.model.node import (
    ConditionStatus,
    DrainStrategy,
    Node,
    NodeEvent,
    NodeKey,
    NodePool,
    NodeStatus,
)
from nodestate.model.node_rule import Budget, NodeRule, Standing, Step
from nodestate.model.secrets import SecretBytes
from nodestate.model.service import ServiceInstance
from nodestate.model.settings import ChosenSetting
from nodestate.model.variable import Variable, VariableKey
from nodestate.model.versions import (
    ADMISSIONS_VERSION,
    CLOCK_STEPS_VERSION,
    CONDITIONS_VERSION,
    DEPLOYMENTS_VERSION,
    DIGEST_BOOTSTRAP_VERSION,
    ERASURES_VERSION,
    EXTERNAL_NODES_VERSION,
    HISTORY_VERSION,
    HOLDS_VERSION,
    JOB_KINDS_VERSION,
    JOIN_TOKENS_VERSION,
    LATEST_VERSION,
    LIVENESS_VERSION,
    LOCKS_VERSION,
    NAMESPACES_VERSION,
    NODE_POOLS_VERSION,
    ONE_TIME_TOKENS_VERSION,
    OPEN_KEYS_VERSION,
    ROTATIONS_VERSION,
    SAFE_RESTORES_VERSION,
    SERVICES_VERSION,
    SET_ASIDE_VERSION,
    SETTINGS_VERSION,
    VARIABLES_VERSION,
    WAITS_VERSION,
    Since,
    version_of_fields,
)

ANONYMOUS = "anonymous"
AGENT_PREFIX = "client:"
"""The start of `asked_by` for an agent that has shown its SecretID; the node's id follows."""
SERVER = "server"


class Permit(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The ACL indexes at which a caller's permission was checked.

    `token_index` is the token's `modify_index`, 0 without a token, and the node's
    `create_index` for an agent. `rules_index` is the index of policies and roles. If either
    has moved the command is refused, so a lagging server cannot allow what was revoked.
    """

    token_index: int
    rules_index: int


class _Command(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """The fields of every command.

    `asked_by` is a token's accessor, `anonymous`, `client:` with a node's id, or `server`.
    There is no `permit` if no permission was needed.
    """

    since: ClassVar[int] = 0
    """The state version that introduced this command."""
    is_of_agent: ClassVar[bool] = False
    """Whether agents send this command, with a node's secret that is checked when it is applied."""

    at_ns: int
    asked_by: str = ANONYMOUS
    permit: Permit | None = None
    note: Annotated[str, Since(5, is_optional=True)] = ""
    """The reason for the command; used only by the history and by event streams."""
    decided_index: Annotated[int, Since(12, is_optional=True)] = 0
    """Set on a decision of the leader: the last entry that was applied when the leader began to
    read the state. The command is refused if a restore or a step of the time came after that entry."""

    @property
    def version_needed(self) -> int:
        """Return the lowest state version that knows the command and all fields it sets.

        An agent's command is not refused for a newer field; the proposer drops the value.
        """
        return (
            self.since if self.is_of_agent else max(self.since, version_of_fields(self))
        )


# Nodes: registration, admission and join tokens


class Registration(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """One node as its agent sent it, validated, with its computed class.

    `secret_sha256` is the digest of the SecretID, which never enters the log. With
    `is_known` the caller may only register an existing node again. An external node has
    no agent, and its digest is empty.
    """

    key: NodeKey
    node: Node
    secret_sha256: SecretBytes
    is_known: bool = False
    is_restart: Annotated[bool, Since(5, is_optional=True)] = False
    """The agent has just started, though its node stays ready."""
    is_agent: Annotated[bool, Since(6, is_optional=True)] = False
    """The caller has shown that it is an agent: see `Caller.joins_as_agent`."""
    join_sha256: Annotated[SecretBytes, Since(6, is_optional=True)] = b""
    """The digest of a join token's secret, which allows a new node even if `is_known` is set."""
    is_over_http: Annotated[bool, Since(7, is_optional=True)] = False
    """With `is_agent`: the caller came to the HTTP port."""
    is_by_name: Annotated[bool, Since(9)] = False
    """Whether an external node came without an ID; `key` is then used only if its name is new."""
    cas_index: Annotated[int | None, Since(9)] = None
    """For an external node: refuse unless this is its `modify_index`, or is 0 for a new node."""


class RegisterNodes(_Command, frozen=True, kw_only=True, tag="node.register"):
    """Register one node or many, each accepted or refused on its own.

    `seed` is what the ids of evaluations are derived from.
    """

    is_of_agent: ClassVar[bool] = True

    registrations: tuple[Registration, ...]
    seed: bytes

    @property
    def has_external(self) -> bool:
        return any(one.node.external for one in self.registrations)


class AdmitAgents(_Command, frozen=True, kw_only=True, tag="node.admit"):
    """Record that agents run these nodes; skip a node whose secret no longer has the given digest.

    `task_key` is random. It becomes the key that signs task tokens, unless the state has such a
    key.
    """

    since: ClassVar[int] = ADMISSIONS_VERSION

    secrets_sha256: dict[NodeKey, SecretBytes]
    task_key: SecretBytes
    is_over_http: Annotated[bool, Since(7, is_optional=True)] = False


class CreateJoinToken(_Command, frozen=True, kw_only=True, tag="join_token.create"):
    """Add a join token; its indexes are set when it is applied."""

    since: ClassVar[int] = JOIN_TOKENS_VERSION

    token: JoinToken


class DeleteJoinToken(_Command, frozen=True, kw_only=True, tag="join_token.delete"):
    """Remove a join token."""

    since: ClassVar[int] = JOIN_TOKENS_VERSION

    id: str


# Nodes: status, heartbeats and node events


class UpdateNodeStatus(_Command, frozen=True, kw_only=True, tag="node.status"):
    """Set a node's status as its agent reports it."""

    is_of_agent: ClassVar[bool] = True

    key: NodeKey
    status: NodeStatus
    secret_sha256: SecretBytes
    seed: bytes


class MissHeartbeats(_Command, frozen=True, kw_only=True, tag="node.miss_heartbeat"):
    """Mark nodes down whose heartbeat is overdue; unknown and down nodes are skipped."""

    keys: tuple[NodeKey, ...]
    seed: bytes
    doubt_ns: Annotated[int, Since(8, is_optional=True)] = 0
    """If the network is in doubt: how long to wait for the nodes, except for retired ones."""
    keeps_work: Annotated[bool, Since(9, is_optional=True)] = False
    """Whether the nodes, when they return, take back the work that was not replaced."""
    seen_index: Annotated[int, Since(11, is_optional=True)] = 0
    """If set, the last entry that the leader had applied; a node changed after it is skipped."""


class SuspectNodes(_Command, frozen=True, kw_only=True, tag="node.suspect"):
    """Mark the nodes in `keys` as unreachable, and the nodes in `heard` as reachable again."""

    since: ClassVar[int] = LIVENESS_VERSION

    keys: tuple[NodeKey, ...]
    heard: tuple[NodeKey, ...] = ()
    seed: bytes


class EndDoubt(_Command, frozen=True, kw_only=True, tag="node.end_doubt"):
    """Wait no longer for these nodes; those that are not in doubt are skipped."""

    since: ClassVar[int] = LIVENESS_VERSION

    keys: tuple[NodeKey, ...]
    seed: bytes


class ReportExternalNodes(
    _Command, frozen=True, kw_only=True, tag="node.report_external"
):
    """Make external nodes ready, or down; any other node is skipped."""

    since: ClassVar[int] = EXTERNAL_NODES_VERSION

    keys: tuple[NodeKey, ...]
    is_down: bool = False


class MissExternalHeartbeats(
    _Command, frozen=True, kw_only=True, tag="node.miss_external"
):
    """Mark external nodes down whose TTL has passed without a heartbeat."""

    since: ClassVar[int] = EXTERNAL_NODES_VERSION

    nodes: dict[NodeKey, tuple[int, int]]
    """The `create_index` and the TTL that each node had when its timer ran out."""


class EmitNodeEvents(_Command, frozen=True, kw_only=True, tag="node.events"):
    """Add node events that its agent reports."""

    is_of_agent: ClassVar[bool] = True

    key: NodeKey
    secret_sha256: SecretBytes
    events: tuple[NodeEvent, ...]


class SetForeignIndex(_Command, frozen=True, kw_only=True, tag="node.foreign_index"):
    """Hold off a node's agent that queries with an index from another cluster.

    A `foreign_index` of 0 ends the hold-off.
    """

    since: ClassVar[int] = 5
    is_of_agent: ClassVar[bool] = True

    key: NodeKey
    secret_sha256: SecretBytes
    foreign_index: int
    seed: bytes


# Nodes: drain, eligibility, evaluate, purge and metadata


class SetDrain(_Command, frozen=True, kw_only=True, tag="node.drain"):
    """Start, change or stop a drain.

    With a `strategy` the drain starts or changes; the strategy's times are computed from `at_ns`
    when the command is applied. Without one the drain stops, and `mark_eligible` says whether the
    node becomes eligible again. `accessor_id` names the caller in `LastDrain`.
    """

    key: NodeKey
    strategy: DrainStrategy | None
    mark_eligible: bool = False
    accessor_id: str = ""
    meta: dict[str, str] | None = None
    seed: bytes
    reason: str = ""
    cas_index: Annotated[int | None, Since(5)] = None
    """Refuse unless this is the node's `modify_index`; other node commands use the field alike."""
    keeps_start_first: Annotated[bool, Since(9, is_optional=True)] = False
    """Whether the request left out `StartFirst`, so that the replaced drain's setting is kept."""


class CompletedDrain(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A node whose drain the leader has found to be over.

    `modify_index` is the node's as the drainer saw it. It serves only state versions up to 11,
    in which a node that has changed since is skipped.
    """

    key: NodeKey
    modify_index: int
    deadline_reached: bool = False


class CompleteDrains(_Command, frozen=True, kw_only=True, tag="node.drain_complete"):
    """End the drains of those nodes that have nothing left to move when this is applied."""

    drains: tuple[CompletedDrain, ...]


class SetEligibility(_Command, frozen=True, kw_only=True, tag="node.eligibility"):
    """Open a node for placements, or close it."""

    key: NodeKey
    eligibility: str
    seed: bytes
    reason: str = ""
    cas_index: Annotated[int | None, Since(5)] = None


class EvaluateNode(_Command, frozen=True, kw_only=True, tag="node.evaluate"):
    """Create an evaluation for each job that concerns a node."""

    key: NodeKey
    seed: bytes


class PurgeNodes(_Command, frozen=True, kw_only=True, tag="node.purge"):
    """Remove nodes, all or none."""

    keys: tuple[NodeKey, ...]
    seed: bytes
    reason: str = ""
    cas_index: Annotated[int | None, Since(5)] = None


class ApplyNodeMeta(_Command, frozen=True, kw_only=True, tag="node.meta"):
    """Set keys of the metadata of a node without a real agent; `None` removes a key."""

    since: ClassVar[int] = EXTERNAL_NODES_VERSION

    key: NodeKey
    meta: dict[str, str | None]
    seed: bytes
    reason: str = ""
    cas_index: int | None = None


# Node holds and conditions


class SetHold(_Command, frozen=True, kw_only=True, tag="node.hold"):
    """Keep a node closed for an owner, until `until_ns` unless that is 0.

    `drain` and `keeps_start_first` are as `strategy` and `keeps_start_first` of `SetDrain`.
    """

    since: ClassVar[int] = HOLDS_VERSION

    key: NodeKey
    owner: str
    seed: bytes
    reason: str = ""
    until_ns: int = 0
    drain: DrainStrategy | None = None
    meta: dict[str, str] | None = None
    cas_index: int | None = None
    wait_ns: Annotated[int | msgspec.UnsetType, Since(8, is_optional=True)] = (
        msgspec.UNSET
    )
    keeps_start_first: Annotated[bool, Since(9, is_optional=True)] = False


class ReleaseHold(_Command, frozen=True, kw_only=True, tag="node.release_hold"):
    """Remove an owner's hold on a node."""

    since: ClassVar[int] = HOLDS_VERSION

    key: NodeKey
    owner: str
    seed: bytes
    reason: str = ""
    cas_index: int | None = None


class EndHolds(_Command, frozen=True, kw_only=True, tag="node.end_holds"):
    """Remove these nodes' holds whose end time has come by `at_ns`."""

    since: ClassVar[int] = HOLDS_VERSION

    keys: tuple[NodeKey, ...]
    seed: bytes


class ConditionReport(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A source's report on one condition; without `healthy` or `alerts` it clears the condition.

    `alerts` is given instead of `healthy` and `message`. It has the message of each firing alert,
    and `None` for each resolved one. The condition is unhealthy while any alert fires.
    """

    name: str
    healthy: bool | None = None
    message: str = ""
    source: str = ""
    ttl: int = 0
    alerts: dict[str, str | None] | None = None
    alert_group: Annotated[str, Since(7, is_optional=True)] = ""
    """A hash of the group in which Alertmanager sent `alerts`."""
    is_by_token: Annotated[bool, Since(7, is_optional=True)] = False
    """ACLs are on, and the caller is not the node itself."""
    missing_alerts: Annotated[tuple[str, ...], Since(13, is_optional=True)] = ()
    """The stored alerts that their group's notification lacks. They may still fire."""


class SetConditions(_Command, frozen=True, kw_only=True, tag="node.conditions"):
    """Report or clear conditions of a node; `secret_sha256` is set if the node's agent asks."""

    since: ClassVar[int] = CONDITIONS_VERSION

    key: NodeKey
    reports: tuple[ConditionReport, ...]
    secret_sha256: SecretBytes | None = None
    spares_other_sources: bool = False
    """Whether to ignore a report if the stored condition has another source."""


class ExpireConditions(
    _Command, frozen=True, kw_only=True, tag="node.expire_conditions"
):
    """Mark these nodes' conditions as unknown if their TTL has run out by `at_ns`."""

    since: ClassVar[int] = CONDITIONS_VERSION

    keys: tuple[NodeKey, ...]


# Node rules


class UpsertNodeRule(_Command, frozen=True, kw_only=True, tag="node_rule.upsert"):
    """Create or replace a node rule; a `cas_index` of 0 only creates."""

    since: ClassVar[int] = CONDITIONS_VERSION

    rule: NodeRule
    cas_index: int | None = None


class DeleteNodeRule(_Command, frozen=True, kw_only=True, tag="node_rule.delete"):
    """Remove a node rule, and release its holds."""

    since: ClassVar[int] = CONDITIONS_VERSION

    name: str
    seed: bytes
    cas_index: int | None = None


class SetRuleStanding(_Command, frozen=True, kw_only=True, tag="node_rule.standing"):
    """Suspend a node rule, resume it, or make a resumed one active."""

    since: ClassVar[int] = CONDITIONS_VERSION

    name: str
    standing: Standing
    description: str = ""
    cas_index: int | None = None


class SetOverallBudget(_Command, frozen=True, kw_only=True, tag="node_rule.budget"):
    """Set the budget of all node rules together; an empty one is no limit."""

    since: ClassVar[int] = CONDITIONS_VERSION

    budget: Budget


class Census(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A checksum of the nodes that were created up to an index (`fsm.rule_cases.census_of`)."""

    create_index_max: int
    checksum: int


class FilterInput(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A value that a filter reads, by its path in the node's JSON.

    If `compared_with` is set, the filter asks only whether the value is absent, is that text, or
    is an empty map.
    """

    path: tuple[str, ...]
    compared_with: str | None = None


class FilterReading(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A checksum of a node's values at `inputs` (`fsm.rule_cases.reading_of`)."""

    inputs: tuple[FilterInput, ...]
    checksum: int


class TakeRuleStep(_Command, frozen=True, kw_only=True, tag="node_rule.step"):
    """Take a rule's next step for a node, unless the rule or the step's cause has changed.

    `cause` is the status and the `since` of the node's condition, or `None` if it has no such
    condition. `group` is the node's group in the rule's budget. `reading` is what the rule's filter
    read on the node; a step without one goes by the node's `computed_class`.

    The state machine evaluates no filter, so the leader does the counting: `matching_count` is how
    many of the nodes that `census` covers match the rule and are in `group`.
    """

    since: ClassVar[int] = CONDITIONS_VERSION

    rule: str
    rule_index: int
    key: NodeKey
    step: Step
    seed: bytes
    cause: tuple[ConditionStatus, int] | None = None
    reason: str = ""
    group: str = ""
    case_index: int = 0
    """The `modify_index` of the node's case, so that a late release cannot end a newer hold."""
    computed_class: str = ""
    matching_count: int = 0
    census: Census | None = None
    reading: Annotated[FilterReading | None, Since(13, is_optional=True)] = None


# Node pools


class UpsertNodePools(_Command, frozen=True, kw_only=True, tag="node_pool.upsert"):
    """Write node pools, all or none; indexes are set when it is applied."""

    since: ClassVar[int] = NODE_POOLS_VERSION

    pools: tuple[NodePool, ...]


class DeleteNodePools(_Command, frozen=True, kw_only=True, tag="node_pool.delete"):
    """Remove empty node pools, all or none."""

    since: ClassVar[int] = NODE_POOLS_VERSION

    names: tuple[str, ...]


# Restoring a snapshot


class BeginRestore(_Command, frozen=True, kw_only=True, tag="restore.begin"):
    """Start restoring a snapshot; `byte_count` and `sha256` cover all its pieces."""

    restore_id: str
    byte_count: int
    sha256: bytes


class AddRestorePiece(_Command, frozen=True, kw_only=True, tag="restore.piece"):
    """Add the next piece, `number` counting from 0."""

    restore_id: str
    number: int
    piece: SecretBytes


class FinishRestore(_Command, frozen=True, kw_only=True, tag="restore.finish"):
    """Replace the state with the restored one, atomically."""

    restore_id: str
    requires_empty: Annotated[bool, Since(SAFE_RESTORES_VERSION, is_optional=True)] = (
        False
    )
    """Refuse if the state has anything that its users made."""
    open_key_ids: Annotated[
        tuple[str, ...], Since(OPEN_KEYS_VERSION, is_optional=True)
    ] = ()
    """The root keys that the snapshot's file has unsealed."""


class AbandonRestore(_Command, frozen=True, kw_only=True, tag="restore.abandon"):
    """Discard a restore that is in progress."""

    restore_id: str


# Jobs


class RegisterJob(_Command, frozen=True, kw_only=True, tag="job.register"):
    """Register a validated job, and create an evaluation.

    With `is_index_enforced` the job's `job_modify_index` must be `enforced_index`; 0 means
    that the job must not exist. With `keeps_counts` existing groups keep their counts. An
    `eval_priority` of 0 stands for the job's priority.
    """

    job: Job
    seed: bytes
    is_index_enforced: bool = False
    enforced_index: int = 0
    keeps_counts: Annotated[bool, Since(4)] = False
    eval_priority: Annotated[int, Since(4)] = 0
    needs_namespace: Annotated[bool, Since(5, is_optional=True)] = False
    """Refuse the job if its namespace does not exist, rather than create the namespace."""
    source: Annotated[JobSource | None, Since(5, is_optional=True)] = None
    keeps_resources: Annotated[bool, Since(7, is_optional=True)] = False
    """Existing tasks keep their resources, except for networks."""


class DeregisterJob(_Command, frozen=True, kw_only=True, tag="job.deregister"):
    """Stop or purge a job, and create an evaluation; `eval_priority` 0 is the job's."""

    key: JobKey
    seed: bytes
    is_purge: bool = False
    eval_priority: Annotated[int, Since(4)] = 0
    no_shutdown_delay: Annotated[bool, Since(5)] = False


class EvaluateJob(_Command, frozen=True, kw_only=True, tag="job.evaluate"):
    """Create an evaluation; with `force_reschedule` failed allocations are replaced."""

    key: JobKey
    seed: bytes
    force_reschedule: bool = False


class ScaleJob(_Command, frozen=True, kw_only=True, tag="job.scale"):
    """Record a scaling event; with a `count`, also make a job version with that count.

    An `enforced_index` other than 0 must be the job's `job_modify_index`.
    """

    since: ClassVar[int] = DEPLOYMENTS_VERSION

    key: JobKey
    group: str
    seed: bytes
    count: int | None = None
    message: str = ""
    is_error: bool = False
    meta: Opaque = None
    enforced_index: int = 0


class RevertJob(_Command, frozen=True, kw_only=True, tag="job.revert"):
    """Register an earlier version of a job again; with `prior_version`, only from that version."""

    since: ClassVar[int] = DEPLOYMENTS_VERSION

    key: JobKey
    version: int
    seed: bytes
    prior_version: int | None = None
    counts: Annotated[dict[str, int] | None, Since(13)] = None
    """By group, the counts that replace those of that version."""


class SetJobStability(_Command, frozen=True, kw_only=True, tag="job.stable"):
    """Mark a job version as stable or not; `auto_revert` goes back only to a stable version."""

    since: ClassVar[int] = DEPLOYMENTS_VERSION

    key: JobKey
    version: int
    is_stable: bool


class Launch(msgspec.Struct, frozen=True, gc=False):
    """One launch of a periodic job, at `at_s`; skipped if the job's cursor is no longer `seen`."""

    seen: LaunchCursor
    at_s: int


class LaunchJobs(_Command, frozen=True, kw_only=True, tag="job.launch"):
    """Make the children of periodic jobs that are due."""

    since: ClassVar[int] = JOB_KINDS_VERSION

    launches: tuple[Launch, ...]
    seed: bytes


class ForceLaunch(_Command, frozen=True, kw_only=True, tag="job.force_launch"):
    """Make a child of a periodic job now; its timetable stays as it is."""

    since: ClassVar[int] = JOB_KINDS_VERSION

    key: JobKey
    seed: bytes


class DispatchJob(_Command, frozen=True, kw_only=True, tag="job.dispatch"):
    """Create a child of a parameterized job, unless a child has this `idempotency_token`."""

    since: ClassVar[int] = JOB_KINDS_VERSION

    key: JobKey
    child_id: str
    payload: bytes
    meta: dict[str, str]
    seed: bytes
    idempotency_token: str = ""
    priority: Annotated[int, Since(7, is_optional=True)] = 0
    """The child's priority; 0 stands for the parent's."""


class EraseJob(_Command, frozen=True, kw_only=True, tag="job.erase"):
    """Have every server erase the past of a job and its children from its history."""

    since: ClassVar[int] = ERASURES_VERSION

    key: JobKey


# Deployments


class DeploymentCommand(_Command, frozen=True, kw_only=True):
    """Base of the commands that an operator sends for one active deployment."""

    since: ClassVar[int] = DEPLOYMENTS_VERSION

    id: str
    seed: bytes


class PauseDeployment(
    DeploymentCommand, frozen=True, kw_only=True, tag="deployment.pause"
):
    """Pause a deployment, or resume it."""

    is_paused: bool


class FailDeployment(
    DeploymentCommand, frozen=True, kw_only=True, tag="deployment.fail"
):
    """Mark a deployment as failed."""


class PromoteDeployment(
    DeploymentCommand, frozen=True, kw_only=True, tag="deployment.promote"
):
    """Promote the canaries of some groups, or of all."""

    is_all: bool = False
    groups: tuple[str, ...] = ()


class SetAllocationHealth(
    DeploymentCommand, frozen=True, kw_only=True, tag="deployment.health"
):
    """Set the health of a deployment's allocations; one in both lists is unhealthy."""

    healthy_ids: tuple[str, ...] = ()
    unhealthy_ids: tuple[str, ...] = ()


class AdvanceDeployments(_Command, frozen=True, kw_only=True, tag="deployment.advance"):
    """Fail, promote or evaluate deployments, whichever is due when this is applied."""

    since: ClassVar[int] = DEPLOYMENTS_VERSION

    ids: tuple[str, ...]
    seed: bytes


# Allocations and their services


class AgentReport(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """One agent's report on allocations of its node."""

    key: NodeKey
    secret_sha256: SecretBytes
    allocations: tuple[ReportedAllocation, ...]


class ReportAllocations(_Command, frozen=True, kw_only=True, tag="allocation.report"):
    """Record agents' reports; each report is accepted or refused on its own."""

    is_of_agent: ClassVar[bool] = True

    reports: tuple[AgentReport, ...]
    seed: bytes


class UpdateServices(_Command, frozen=True, kw_only=True, tag="service.update"):
    """Register and remove service instances of the allocations on an agent's node."""

    since: ClassVar[int] = SERVICES_VERSION
    is_of_agent: ClassVar[bool] = True

    key: NodeKey
    secret_sha256: SecretBytes
    instances: tuple[ServiceInstance, ...] = ()
    removed_ids: tuple[str, ...] = ()
    replaced_ids: Annotated[tuple[str, ...], Since(6, is_optional=True)] = ()
    """The allocations whose service instances are all removed, except for those in `instances`."""
    seen_index: Annotated[int, Since(12, is_optional=True)] = 0
    """The last entry that the receiving server had applied when the report arrived there; 0 if
    the agent must not be asked to repeat itself (`fsm.service_reports`)."""
    server_id: Annotated[str, Since(12, is_optional=True)] = ""
    """The server that received the report, and the agent's session; set with `seen_index`."""
    awaited_index: Annotated[int, Since(13, is_optional=True)] = 0
    """For a call of Nomad's agent: an entry after which the agent still awaited the call."""


class DeleteService(_Command, frozen=True, kw_only=True, tag="service.delete"):
    """Remove one service instance, as an operator asks."""

    since: ClassVar[int] = SERVICES_VERSION

    namespace: str
    id: str


class MarkAllocations(_Command, frozen=True, kw_only=True, tag="allocation.mark"):
    """Set the desired transition of allocations, and create evaluations for their jobs.

    With `is_drain` only allocations on nodes that still drain are marked. If `is_paced`, or
    before the drain's deadline, the groups' `migrate` limits are checked again when this is
    applied, and system jobs go last. Without `is_drain` every live allocation in `ids` is
    marked.
    """

    ids: tuple[str, ...]
    seed: bytes
    transition: DesiredTransition = DesiredTransition(migrate=True)
    is_drain: bool = False
    is_paced: bool = False


class StartAllocation(_Command, frozen=True, kw_only=True, tag="allocation.start"):
    """Let an allocation start without waiting any longer for an earlier allocation to end."""

    since: ClassVar[int] = WAITS_VERSION

    id: str


# Plans and evaluations


class ApplyPlan(_Command, frozen=True, kw_only=True, tag="plan.apply"):
    """Apply the parts of a plan that still fit, and create its follow-up evaluations.

    `completed` replaces the plan's evaluation, unless a part of the plan is dropped or missed.
    """

    plan: Plan
    evaluations: tuple[Evaluation, ...] = ()
    completed: Annotated[Evaluation | None, Since(8)] = None

    @property
    @override
    def version_needed(self) -> int:
        # Scheduling goes on during an upgrade: the proposer drops newer fields.
        return self.since


class EvaluationChange(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A new or updated evaluation.

    `modify_index` is that of the record it replaces, 0 for a new one. The change is skipped
    if the record has changed since, or is terminal.
    """

    evaluation: Evaluation
    modify_index: int = 0


class UpdateEvaluations(_Command, frozen=True, kw_only=True, tag="evaluation.update"):
    """Create and update evaluations; with `is_atomic`, all or none."""

    changes: tuple[EvaluationChange, ...]
    is_atomic: bool = False

    @property
    @override
    def version_needed(self) -> int:
        return self.since  # as for a plan


class DeleteEvaluations(_Command, frozen=True, kw_only=True, tag="evaluation.delete"):
    """Remove evaluations, open ones too, all or none; only while the broker is paused."""

    since: ClassVar[int] = NAMESPACES_VERSION

    ids: tuple[str, ...]


# Garbage collection


class SeenJob(msgspec.Struct, frozen=True, gc=False):
    """A job to collect, unless it has changed since `modify_index`."""

    key: JobKey
    modify_index: int


class SeenNode(msgspec.Struct, frozen=True, gc=False):
    """A node to collect, unless it has changed since `modify_index`."""

    key: NodeKey
    modify_index: int


class CollectGarbage(_Command, frozen=True, kw_only=True, tag="garbage.collect"):
    """Remove ended records; those that are in use when this is applied stay."""

    jobs: tuple[SeenJob, ...] = ()
    allocation_ids: tuple[str, ...] = ()
    evaluation_ids: tuple[str, ...] = ()
    nodes: tuple[SeenNode, ...] = ()
    deployment_ids: Annotated[tuple[str, ...], Since(4)] = ()
    expired_keys_index: Annotated[int, Since(4)] = 0
    """Expire the idempotency keys first used at or before this index."""


# ACL policies, tokens and roles


class UpsertPolicies(_Command, frozen=True, kw_only=True, tag="acl.policy.upsert"):
    """Write validated policies; hashes and indexes are set when it is applied."""

    policies: tuple[ACLPolicy, ...]


class DeletePolicies(_Command, frozen=True, kw_only=True, tag="acl.policy.delete"):
    """Remove policies; an unknown name is not an error."""

    names: tuple[str, ...]


class TokenWrite(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A validated token to create or update.

    A new token comes with its secret, a lower-case UUID. An update has none; it changes
    name, type, policies and roles, and its other fields must match the stored token. Roles
    are linked by id, or by name if the id is empty.
    """

    token: ACLToken
    secret: Secret | None = None


class UpsertTokens(_Command, frozen=True, kw_only=True, tag="acl.token.upsert"):
    """Write tokens, all or none."""

    tokens: tuple[TokenWrite, ...]


class DeleteTokens(_Command, frozen=True, kw_only=True, tag="acl.token.delete"):
    """Remove tokens, all or none."""

    accessor_ids: tuple[str, ...]


class BootstrapACL(_Command, frozen=True, kw_only=True, tag="acl.bootstrap"):
    """Create the first management token; after a bootstrap, only a reset allows another.

    `reset_index` is what the operator has written into the leader's reset file, 0 where
    there is none. `secret` is a UUID in lower case, as is `accessor_id`.
    """

    accessor_id: str
    secret: Secret
    reset_index: int = 0


class BootstrapByDigest(
    _Command, frozen=True, kw_only=True, tag="acl.bootstrap_digest"
):
    """Create the first management token from its secret's digest; do nothing after a bootstrap."""

    since: ClassVar[int] = DIGEST_BOOTSTRAP_VERSION

    accessor_id: str
    secret_sha256: SecretBytes


class RoleWrite(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A validated role; hash and indexes are set when it is applied."""

    role: ACLRole
    is_new: bool = False


class UpsertRoles(_Command, frozen=True, kw_only=True, tag="acl.role.upsert"):
    """Write roles, all or none."""

    roles: tuple[RoleWrite, ...]


class DeleteRoles(_Command, frozen=True, kw_only=True, tag="acl.role.delete"):
    """Remove roles, all or none; tokens that link to them keep their links."""

    ids: tuple[str, ...]


class ExpireTokens(_Command, frozen=True, kw_only=True, tag="acl.token.expire"):
    """Remove these tokens, and their one-time tokens, each only if it has expired by `at_ns`."""

    accessor_ids: tuple[str, ...]


class CreateOneTimeToken(
    _Command, frozen=True, kw_only=True, tag="acl.one_time.create"
):
    """Give a token a one-time token, in place of an earlier one."""

    since: ClassVar[int] = ONE_TIME_TOKENS_VERSION

    token: OneTimeToken


class UseOneTimeToken(_Command, frozen=True, kw_only=True, tag="acl.one_time.use"):
    """Remove a one-time token, if it and its token are valid at `at_ns`."""

    since: ClassVar[int] = ONE_TIME_TOKENS_VERSION

    secret_sha256: SecretBytes


# Namespaces


class UpsertNamespace(_Command, frozen=True, kw_only=True, tag="namespace.upsert"):
    """Write a validated namespace; hash and indexes are set when it is applied."""

    since: ClassVar[int] = NAMESPACES_VERSION

    namespace: Namespace


class DeleteNamespace(_Command, frozen=True, kw_only=True, tag="namespace.delete"):
    """Remove a namespace without variables and live jobs; an unknown name is not an error."""

    since: ClassVar[int] = NAMESPACES_VERSION

    name: str
    region: str = ""  # for the text of a refusal


# Variables, locks and root keys


class PutVariable(_Command, frozen=True, kw_only=True, tag="variable.put"):
    """Write an encrypted variable; its indexes and times are set when it is applied.

    With `cas_index`, the stored variable must have that index; 0 means that the variable must not
    exist. `lock_sha256` must be the digest of the lock's id, and empty if there is no lock.
    """

    since: ClassVar[int] = VARIABLES_VERSION

    variable: Variable
    cas_index: int | None = None
    lock_sha256: Annotated[SecretBytes, Since(LOCKS_VERSION)] = b""


class DeleteVariable(_Command, frozen=True, kw_only=True, tag="variable.delete"):
    """Remove a variable, if there is one, and its lock; the conditions are `PutVariable`'s."""

    since: ClassVar[int] = VARIABLES_VERSION

    key: VariableKey
    cas_index: int | None = None
    lock_sha256: Annotated[SecretBytes, Since(LOCKS_VERSION)] = b""


class AcquireLock(_Command, frozen=True, kw_only=True, tag="lock.acquire"):
    """Write a variable as `PutVariable` does, and lock it, unless it is locked.

    With `keeps_items` a variable that exists keeps its items.
    """

    since: ClassVar[int] = LOCKS_VERSION

    variable: Variable
    lock_sha256: SecretBytes
    ttl_ns: int
    delay_ns: int
    cas_index: int | None = None
    keeps_items: bool = False


class RenewLock(_Command, frozen=True, kw_only=True, tag="lock.renew"):
    """Renew a lock, so that the leader restarts the lock's TTL."""

    since: ClassVar[int] = LOCKS_VERSION

    key: VariableKey
    lock_sha256: SecretBytes


class ReleaseLock(_Command, frozen=True, kw_only=True, tag="lock.release"):
    """Free a lock at once; the variable stays."""

    since: ClassVar[int] = LOCKS_VERSION

    key: VariableKey
    lock_sha256: SecretBytes


class RevokeLock(_Command, frozen=True, kw_only=True, tag="lock.revoke"):
    """Take a lock from its holder: the lock is left to expire, or with `is_forced` is free at once.

    `lock_index` is the lock's fencing number, or 0 for whichever lock is held.
    """

    since: ClassVar[int] = LOCKS_VERSION

    key: VariableKey
    lock_index: int = 0
    is_forced: bool = False


class ExpireLocks(_Command, frozen=True, kw_only=True, tag="lock.expire"):
    """Free expired locks, except those renewed since the renewal that the leader has timed."""

    since: ClassVar[int] = LOCKS_VERSION

    renewals: tuple[tuple[VariableKey, int], ...]


class RotateRootKey(_Command, frozen=True, kw_only=True, tag="root_key.rotate"):
    """Make a new key the active one; a majority of the voters has it on disk already.

    With `is_full` the leader then encrypts all variables again. With `is_for_open_keys`, nothing
    happens unless an open key is still in use, so that several servers cause one rotation.
    """

    since: ClassVar[int] = ROTATIONS_VERSION

    key_id: str
    is_full: bool = False
    is_for_open_keys: Annotated[bool, Since(OPEN_KEYS_VERSION)] = False


class MarkOpenKeys(_Command, frozen=True, kw_only=True, tag="root_key.open"):
    """Record that a server may hand these root keys out unsealed; unknown ids are skipped."""

    since: ClassVar[int] = OPEN_KEYS_VERSION

    key_ids: tuple[str, ...]


class RemoveRootKey(_Command, frozen=True, kw_only=True, tag="root_key.remove"):
    """Have every server erase a key that is not active, and that no variable needs."""

    since: ClassVar[int] = ROTATIONS_VERSION

    key_id: str


class Rekeyed(msgspec.Struct, frozen=True, gc=False):
    """A variable's new ciphertext, and the digest of the ciphertext that it replaces."""

    key: VariableKey
    ciphertext: SecretBytes
    replaced_sha256: bytes


class RekeyVariables(_Command, frozen=True, kw_only=True, tag="variable.rekey"):
    """Store variables re-encrypted with the active key; skip those that were written meanwhile.

    Their indexes and times do not change, because their items do not.
    """

    since: ClassVar[int] = ROTATIONS_VERSION

    key_id: str
    variables: tuple[Rekeyed, ...]


# The cluster: state version, members, settings, and records set aside


class RaiseVersion(_Command, frozen=True, kw_only=True, tag="version.raise"):
    """Raise the state's version, so that later entries are applied by the rules of `version`.

    A version that is newer than this code knows fails to decode. That stops the server, as an
    unknown command does.
    """

    version: Annotated[int, msgspec.Meta(ge=1, le=LATEST_VERSION)]


class StepClock(_Command, frozen=True, kw_only=True, tag="clock.step"):
    """Log that the cluster's time has come from `before_ns` to `at_ns`, unwatched by any leader.

    `before_index` was the last entry at `before_ns`.
    """

    since: ClassVar[int] = CLOCK_STEPS_VERSION

    before_index: int
    before_ns: int


class AskOfMember(_Command, frozen=True, kw_only=True, tag="member.ask"):
    """Record in the history who asks for a membership change or a leadership transfer.

    The command changes no state. It is needed because the entries that make such a change are
    Raft's own, and have no fields for the caller and the reason.
    """

    since: ClassVar[int] = HISTORY_VERSION

    server_id: str
    asked: Literal["add", "remove", "lead"]


class UpdateSetting(_Command, frozen=True, kw_only=True, tag="setting.update"):
    """Write a setting, whole and valid; its indexes are set when it is applied.

    With `is_index_enforced` it changes nothing unless the setting's `modify_index` is
    `enforced_index`.
    """

    since: ClassVar[int] = SETTINGS_VERSION

    setting: ChosenSetting
    is_index_enforced: bool = False
    enforced_index: int = 0


class ExplainStatus(_Command, frozen=True, kw_only=True, tag="status.explain"):
    """Write into a job's or node's status description why the leader has set the record aside.

    `reasons` maps each of the leader's services to its reason. If it is empty, all reasons are
    removed from the description.
    """

    since: ClassVar[int] = SET_ASIDE_VERSION

    job_key: JobKey | None = None
    node_key: NodeKey | None = None
    reasons: dict[str, str]


# All commands

Restoring = BeginRestore | AddRestorePiece | FinishRestore | AbandonRestore

Command = (
    RegisterNodes
    | AdmitAgents
    | CreateJoinToken
    | DeleteJoinToken
    | UpdateNodeStatus
    | MissHeartbeats
    | SuspectNodes
    | EndDoubt
    | ReportExternalNodes
    | MissExternalHeartbeats
    | EmitNodeEvents
    | SetForeignIndex
    | SetDrain
    | CompleteDrains
    | SetEligibility
    | SetHold
    | ReleaseHold
    | EndHolds
    | SetConditions
    | ApplyNodeMeta
    | ExpireConditions
    | UpsertNodeRule
    | DeleteNodeRule
    | SetRuleStanding
    | SetOverallBudget
    | TakeRuleStep
    | EvaluateNode
    | PurgeNodes
    | BeginRestore
    | AddRestorePiece
    | FinishRestore
    | AbandonRestore
    | RegisterJob
    | DeregisterJob
    | EvaluateJob
    | ReportAllocations
    | MarkAllocations
    | StartAllocation
    | ApplyPlan
    | UpdateEvaluations
    | CollectGarbage
    | UpsertPolicies
    | DeletePolicies
    | UpsertTokens
    | DeleteTokens
    | BootstrapACL
    | BootstrapByDigest
    | UpsertRoles
    | DeleteRoles
    | ExpireTokens
    | CreateOneTimeToken
    | UseOneTimeToken
    | UpsertNodePools
    | DeleteNodePools
    | RaiseVersion
    | StepClock
    | AskOfMember
    | EraseJob
    | UpdateSetting
    | ScaleJob
    | RevertJob
    | SetJobStability
    | LaunchJobs
    | ForceLaunch
    | DispatchJob
    | PauseDeployment
    | FailDeployment
    | PromoteDeployment
    | SetAllocationHealth
    | AdvanceDeployments
    | ExplainStatus
    | UpdateServices
    | DeleteService
    | UpsertNamespace
    | DeleteNamespace
    | PutVariable
    | DeleteVariable
    | AcquireLock
    | RenewLock
    | ReleaseLock
    | RevokeLock
    | ExpireLocks
    | RotateRootKey
    | RekeyVariables
    | RemoveRootKey
    | MarkOpenKeys
    | DeleteEvaluations
)
