"""Commands: everything that can be asked of the state machine, and enters the log.

Append new commands; never reuse a tag; give each new field a default that means what
old entries meant. A command carries every value that could differ between servers.
"""

from typing import Annotated, ClassVar

import msgspec
from msgspec.structs import replace
from typing_extensions import override

from nodestate.model.acl import ACLPolicy, ACLRole, ACLToken
from nodestate.model.allocation import DesiredTransition, ReportedAllocation
from nodestate.model.evaluation import Evaluation, Plan
from nodestate.model.first_release import has_newer_fields
from nodestate.model.job import Job, JobKey, Opaque
from nodestate.model.node import (
    DrainStrategy,
    Node,
    NodeEvent,
    NodeKey,
    NodePool,
    NodeStatus,
)
from nodestate.model.settings import (
    LATEST_VERSION,
    NODE_POOLS_VERSION,
    SECOND_RELEASE_VERSION,
    SETTINGS_VERSION,
    ChosenSetting,
)
from nodestate.secret import Secret

ANONYMOUS = "anonymous"
AGENT_PREFIX = "client:"
"""Before a node's id: its agent, which has shown its SecretID in place of a token."""
SERVER = "server"


class Permit(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """From what it followed that a caller may do this: as of which indexes.

    `token_index` is that of the token, 0 for who has none, and for a node's agent that of
    its node's first registration; `rules_index` is that of policies and roles. A server
    that lags behind, or that was asked a moment before the token was taken away, can so
    permit nothing that the log forbids.
    """

    token_index: int
    rules_index: int


class _Command(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """What all commands carry: when it was asked, by whom, and why that was permitted.

    `asked_by` is a token's accessor, `anonymous`, `client:` and a node's id, or `server`.
    Without a `permit` nobody had to be asked.
    """

    since: ClassVar[int] = 0
    """The version of the state from which on every server knows this command."""
    is_of_agent: ClassVar[bool] = False
    """Whether a node's agent asks for it, with a secret that is checked when it is applied."""

    at_ns: int
    asked_by: str = ANONYMOUS
    permit: Permit | None = None

    @property
    def version_needed(self) -> int:
        """Return from which version on every server knows all that this one says."""
        return self.since


class Registration(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """One node as its agent sent it, checked, with its computed class.

    `secret_sha256` is the digest of the SecretID, which itself never enters the log. One
    that `is_known` is of a node that is there already: nobody permitted a new one.
    """

    key: NodeKey
    node: Node
    secret_sha256: bytes
    is_known: bool = False


class RegisterNodes(_Command, frozen=True, kw_only=True, tag="node.register"):
    """Register one node or many, each accepted or refused on its own.

    `seed` is what the ids of evaluations are derived from.
    """

    is_of_agent: ClassVar[bool] = True

    registrations: tuple[Registration, ...]
    seed: bytes


class UpdateNodeStatus(_Command, frozen=True, kw_only=True, tag="node.status"):
    """Set a node's status on its agent's word."""

    is_of_agent: ClassVar[bool] = True

    key: NodeKey
    status: NodeStatus
    secret_sha256: bytes
    seed: bytes


class MissHeartbeats(_Command, frozen=True, kw_only=True, tag="node.miss_heartbeat"):
    """Mark nodes down that were not heard of in time; unknown and down ones are passed over."""

    keys: tuple[NodeKey, ...]
    seed: bytes


class EmitNodeEvents(_Command, frozen=True, kw_only=True, tag="node.events"):
    """Add lines to a node's history on its agent's word."""

    is_of_agent: ClassVar[bool] = True

    key: NodeKey
    secret_sha256: bytes
    events: tuple[NodeEvent, ...]


class SetDrain(_Command, frozen=True, kw_only=True, tag="node.drain"):
    """Start, change or stop a drain.

    With a `strategy` (deadline and flag; the times are set from `at_ns` when it is
    applied) the drain starts or changes. Without one it stops, and `mark_eligible`
    says whether the node opens again. `accessor_id` is `LastDrain`'s text for who asked.
    """

    key: NodeKey
    strategy: DrainStrategy | None
    mark_eligible: bool = False
    accessor_id: str = ""
    meta: dict[str, str] | None = None
    seed: bytes
    reason: str = ""


class CompletedDrain(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A drain that has ended.

    `modify_index` is the node's as the drainer saw it: a node that changed since is
    passed over, so that a late completion cannot end another drain.
    """

    key: NodeKey
    modify_index: int
    deadline_reached: bool = False


class CompleteDrains(_Command, frozen=True, kw_only=True, tag="node.drain_complete"):
    """End the drains of nodes that have nothing left to move."""

    drains: tuple[CompletedDrain, ...]


class SetEligibility(_Command, frozen=True, kw_only=True, tag="node.eligibility"):
    """Open a node for placements, or close it."""

    key: NodeKey
    eligibility: str
    seed: bytes
    reason: str = ""


class EvaluateNode(_Command, frozen=True, kw_only=True, tag="node.evaluate"):
    """Make evaluations for whatever concerns a node."""

    key: NodeKey
    seed: bytes


class PurgeNodes(_Command, frozen=True, kw_only=True, tag="node.purge"):
    """Remove nodes, all or none."""

    keys: tuple[NodeKey, ...]
    seed: bytes
    reason: str = ""


class BeginRestore(_Command, frozen=True, kw_only=True, tag="restore.begin"):
    """Announce a whole state that is to take the place of this one.

    `byte_count` and `sha256` are those of all its pieces, one behind the other.
    """

    restore_id: str
    byte_count: int
    sha256: bytes


class AddRestorePiece(_Command, frozen=True, kw_only=True, tag="restore.piece"):
    """Add the next piece, `number` counting from 0."""

    restore_id: str
    number: int
    piece: bytes


class FinishRestore(_Command, frozen=True, kw_only=True, tag="restore.finish"):
    """Have the announced state take the place of this one, all of it at once."""

    restore_id: str


class AbandonRestore(_Command, frozen=True, kw_only=True, tag="restore.abandon"):
    """Forget the announced state."""

    restore_id: str


class RegisterJob(_Command, frozen=True, kw_only=True, tag="job.register"):
    """Register a job, whole and valid, and have it looked at.

    With `is_index_enforced` the job's `job_modify_index` must be `enforced_index`; 0 is a
    job that must not be there yet. With `keeps_counts` groups that are there already keep
    theirs. An `eval_priority` of 0 is the job's.
    """

    job: Job
    seed: bytes
    is_index_enforced: bool = False
    enforced_index: int = 0
    keeps_counts: bool = False
    eval_priority: int = 0

    @property
    @override
    def version_needed(self) -> int:
        # Without `explicit_update` a job does what it did in the first release.
        job = replace(self.job, explicit_update=msgspec.UNSET)
        is_new = (
            self.keeps_counts
            or self.eval_priority
            or job.has_patterns
            or has_newer_fields(job)
        )
        return SECOND_RELEASE_VERSION if is_new else self.since


class DeregisterJob(_Command, frozen=True, kw_only=True, tag="job.deregister"):
    """Stop a job, or forget it, and have it looked at. An `eval_priority` of 0 is the job's."""

    key: JobKey
    seed: bytes
    is_purge: bool = False
    eval_priority: int = 0

    @property
    @override
    def version_needed(self) -> int:
        return SECOND_RELEASE_VERSION if self.eval_priority else self.since


class EvaluateJob(_Command, frozen=True, kw_only=True, tag="job.evaluate"):
    """Have a job looked at; with `force_reschedule` its failed allocations are replaced."""

    key: JobKey
    seed: bytes
    force_reschedule: bool = False


class ScaleJob(_Command, frozen=True, kw_only=True, tag="job.scale"):
    """Record a scaling event; with a `count`, also make a job version with that count.

    An `enforced_index` other than 0 must be the job's `job_modify_index`.
    """

    since: ClassVar[int] = SECOND_RELEASE_VERSION

    key: JobKey
    group: str
    seed: bytes
    count: int | None = None
    message: str = ""
    is_error: bool = False
    meta: Opaque = None
    enforced_index: int = 0


class RevertJob(_Command, frozen=True, kw_only=True, tag="job.revert"):
    """Register an earlier version of a job again, if the current one is `prior_version`."""

    since: ClassVar[int] = SECOND_RELEASE_VERSION

    key: JobKey
    version: int
    seed: bytes
    prior_version: int | None = None


class SetJobStability(_Command, frozen=True, kw_only=True, tag="job.stable"):
    """Say whether `auto_revert` may go back to a version of a job."""

    since: ClassVar[int] = SECOND_RELEASE_VERSION

    key: JobKey
    version: int
    is_stable: bool


class DeploymentCommand(_Command, frozen=True, kw_only=True):
    """What an operator asks of one active deployment."""

    since: ClassVar[int] = SECOND_RELEASE_VERSION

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

    since: ClassVar[int] = SECOND_RELEASE_VERSION

    ids: tuple[str, ...]
    seed: bytes


class AgentReport(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """What one agent says of allocations on its node."""

    key: NodeKey
    secret_sha256: bytes
    allocations: tuple[ReportedAllocation, ...]


class ReportAllocations(_Command, frozen=True, kw_only=True, tag="allocation.report"):
    """Take down what agents report, each agent's report accepted or refused on its own."""

    is_of_agent: ClassVar[bool] = True

    reports: tuple[AgentReport, ...]
    seed: bytes


class MarkAllocations(_Command, frozen=True, kw_only=True, tag="allocation.mark"):
    """Tell schedulers what to do with allocations, and have their jobs looked at.

    `is_drain` marks hold only where the node still drains. With `is_paced`, or where the
    drain's deadline is not over, they also keep to what the group's `migrate` lets move
    at once, as things stand when they are applied, and to it that system jobs go last.
    Without `is_drain` an operator asks, and it holds for whatever still runs.
    """

    ids: tuple[str, ...]
    seed: bytes
    transition: DesiredTransition = DesiredTransition(migrate=True)
    is_drain: bool = False
    is_paced: bool = False


class ApplyPlan(_Command, frozen=True, kw_only=True, tag="plan.apply"):
    """Carry out what of a plan still fits, and keep the evaluations it calls for later."""

    plan: Plan
    evaluations: tuple[Evaluation, ...] = ()

    @property
    @override
    def version_needed(self) -> int:
        return self.since if self.plan.rollout is None else SECOND_RELEASE_VERSION


class EvaluationChange(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """An evaluation as it is to be.

    `modify_index` is that of the record it takes the place of, 0 for a new one: where
    the record has changed since, or is over, this change is passed over.
    """

    evaluation: Evaluation
    modify_index: int = 0


class UpdateEvaluations(_Command, frozen=True, kw_only=True, tag="evaluation.update"):
    """Write what became of evaluations, and those that follow from them.

    With `is_atomic` all of the changes hold or none.
    """

    changes: tuple[EvaluationChange, ...]
    is_atomic: bool = False


class SeenJob(msgspec.Struct, frozen=True, gc=False):
    """A job as it was seen: one that has changed since is passed over."""

    key: JobKey
    modify_index: int


class SeenNode(msgspec.Struct, frozen=True, gc=False):
    """A node as it was seen: one that has changed since is passed over."""

    key: NodeKey
    modify_index: int


class CollectGarbage(_Command, frozen=True, kw_only=True, tag="garbage.collect"):
    """Remove what is over. Whatever is still of use when this is applied stays."""

    jobs: tuple[SeenJob, ...] = ()
    allocation_ids: tuple[str, ...] = ()
    evaluation_ids: tuple[str, ...] = ()
    nodes: tuple[SeenNode, ...] = ()
    deployment_ids: tuple[str, ...] = ()
    expired_keys_index: int = 0
    """Expire the idempotency keys first used at or before this index."""

    @property
    @override
    def version_needed(self) -> int:
        return SECOND_RELEASE_VERSION if self.expired_keys_index else self.since


class UpsertPolicies(_Command, frozen=True, kw_only=True, tag="acl.policy.upsert"):
    """Write policies, whole and valid; hashes and indexes are set when it is applied."""

    policies: tuple[ACLPolicy, ...]


class DeletePolicies(_Command, frozen=True, kw_only=True, tag="acl.policy.delete"):
    """Remove policies; whoever names one that is not there is as content."""

    names: tuple[str, ...]


class TokenWrite(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A token as it is to be, valid.

    A new one comes with its secret, a UUID in lower case. Without, it is a change: of its
    name, type, policies and roles, and the rest says what the stored one must be. Roles
    are linked by id or, where that is empty, by name.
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
    """Make the first management token; where there is one, only a reset makes another.

    `reset_index` is what the operator has written into the leader's reset file, 0 where
    there is none. `secret` is a UUID in lower case, as is `accessor_id`.
    """

    accessor_id: str
    secret: Secret
    reset_index: int = 0


class RoleWrite(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A role as it is to be, valid; hashes and indexes are set when it is applied."""

    role: ACLRole
    is_new: bool = False


class UpsertRoles(_Command, frozen=True, kw_only=True, tag="acl.role.upsert"):
    """Write roles, all or none."""

    roles: tuple[RoleWrite, ...]


class DeleteRoles(_Command, frozen=True, kw_only=True, tag="acl.role.delete"):
    """Remove roles, all or none; tokens that link to them keep their links."""

    ids: tuple[str, ...]


class ExpireTokens(_Command, frozen=True, kw_only=True, tag="acl.token.expire"):
    """Remove tokens whose time is over at `at_ns`; others among them are passed over."""

    accessor_ids: tuple[str, ...]


class UpsertNodePools(_Command, frozen=True, kw_only=True, tag="node_pool.upsert"):
    """Write node pools, all or none; indexes are set when it is applied."""

    since: ClassVar[int] = NODE_POOLS_VERSION

    pools: tuple[NodePool, ...]


class DeleteNodePools(_Command, frozen=True, kw_only=True, tag="node_pool.delete"):
    """Remove node pools that nothing is in, all or none."""

    since: ClassVar[int] = NODE_POOLS_VERSION

    names: tuple[str, ...]


class RaiseVersion(_Command, frozen=True, kw_only=True, tag="version.raise"):
    """Apply the entries that follow by the rules of that version.

    A newer one than this code knows does not decode, and so stops the server, as an
    unknown command does.
    """

    version: Annotated[int, msgspec.Meta(ge=1, le=LATEST_VERSION)]


class UpdateSetting(_Command, frozen=True, kw_only=True, tag="setting.update"):
    """Write a setting, whole and valid; its indexes are set when it is applied.

    With `is_index_enforced` it changes nothing unless the setting's `modify_index` is
    `enforced_index`.
    """

    since: ClassVar[int] = SETTINGS_VERSION

    setting: ChosenSetting
    is_index_enforced: bool = False
    enforced_index: int = 0


Restoring = BeginRestore | AddRestorePiece | FinishRestore | AbandonRestore

Command = (
    RegisterNodes
    | UpdateNodeStatus
    | MissHeartbeats
    | EmitNodeEvents
    | SetDrain
    | CompleteDrains
    | SetEligibility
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
    | ApplyPlan
    | UpdateEvaluations
    | CollectGarbage
    | UpsertPolicies
    | DeletePolicies
    | UpsertTokens
    | DeleteTokens
    | BootstrapACL
    | UpsertRoles
    | DeleteRoles
    | ExpireTokens
    | UpsertNodePools
    | DeleteNodePools
    | RaiseVersion
    | UpdateSetting
    | ScaleJob
    | RevertJob
    | SetJobStability
    | PauseDeployment
    | FailDeployment
    | PromoteDeployment
    | SetAllocationHealth
    | AdvanceDeployments
)
