"""What commands are answered with, and the requests that servers send to the leader."""

from enum import StrEnum
from typing import Annotated, Final

import msgspec

from nodestate.model.evaluation import PlanResult
from nodestate.model.node import NodeKey, NodeStatus
from nodestate.model.secrets import SecretBytes
from nodestate.model.versions import Since

# Outcomes of commands: the same on every server, for the same entry.


class RefusalCode(StrEnum):
    """Why the state machine refused; the API has one table from code to status."""

    INVALID = "invalid"
    FORBIDDEN = "forbidden"
    NOT_FOUND = "not_found"
    CONFLICT = "conflict"
    KEY_REUSED = "key_reused"
    STALE_REQUEST = "stale_request"
    OUTDATED_PERMIT = "outdated_permit"


NODE_NOT_FOUND: Final = "node not found"
INVALID_ELIGIBILITY: Final = "invalid scheduling eligibility"
ELIGIBLE_WHILE_DRAINING: Final = (
    "can not set node's scheduling eligibility to eligible while it is draining"
)
NODE_SECRET_MISMATCH: Final = "node secret ID does not match"  # noqa: S105  a text
JOINING_NODE_EXISTS: Final = "a join token is for new nodes, and this node exists"
REGISTER_SECRET_MISMATCH: Final = "node secret ID does not match. Not registering node."  # noqa: S105  a text
KEY_REUSED: Final = (
    "Idempotency-Key was used for another request: a new request needs a new key"
)
STALE_REQUEST: Final = "request id is no longer remembered"
OUTDATED_PERMIT: Final = "the token or its policies have changed meanwhile"
PERMISSION_DENIED: Final = "Permission denied"


JOB_NOT_FOUND: Final = "job not found"
ALLOCATION_NOT_FOUND: Final = "alloc not found"
EVALUATION_NOT_FOUND: Final = "eval not found"
DEPLOYMENT_NOT_FOUND: Final = "deployment not found"
PLAN_IS_OLD: Final = "the evaluation has changed since the plan was made"
SERVICE_CALL_IS_OLD: Final = "the allocation's services have been reported since"
EVALUATION_IS_OLD: Final = "the evaluation has changed since"
RESTORED_SINCE: Final = "a snapshot was restored since the leader decided this"
ACL_POLICY_NOT_FOUND: Final = "ACL policy not found"
ACL_TOKEN_NOT_FOUND: Final = "ACL token not found"  # noqa: S105  a text
ACL_ROLE_NOT_FOUND: Final = "ACL role not found"
ACL_BOOTSTRAP_DONE: Final = "ACL bootstrap already done (reset index: {})"
ACL_BOOTSTRAP_WRONG_RESET: Final = (
    "Invalid bootstrap reset index (specified {}, reset index: {})"
)
NODE_POOL_NOT_FOUND: Final = "node pool not found"
NODE_POOL_HAS_NODES: Final = 'node pool "{}" has nodes in it'
NODE_POOL_HAS_JOBS: Final = 'node pool "{}" has non-terminal jobs in it'
NODE_POOL_OF_JOB_NOT_FOUND: Final = 'job "{}" is in nonexistent node pool "{}"'
KEY_NOT_ACTIVE: Final = "nothing was changed: the root key was replaced meanwhile"
CAS_CONFLICT: Final = "the variable has another index"
LOCKED: Final = "the variable is locked"
LOCK_NOT_HELD: Final = (
    "the lock is not held with this ID: it has expired, or was released or revoked"
)
NOT_LOCKED: Final = "the variable is not locked"
NODE_CHANGED: Final = "the node has another ModifyIndex"
NOT_YET: Final = (
    "not until every server of the cluster runs a release that knows of this"
)
ACL_SECRET_IN_USE: Final = "another token has this SecretID"  # noqa: S105  a text


class Refused(msgspec.Struct, frozen=True, gc=False, tag="refused", omit_defaults=True):
    """The outcome of a refused command: nothing changed. `is_replayed` is as in `Accepted`."""

    code: RefusalCode
    reason: str
    is_replayed: bool = False


def invalid(reason: str) -> Refused:
    return Refused(RefusalCode.INVALID, reason)


class RegistrationResult(
    msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True
):
    """What became of one node of a registration: accepted, or refused with a reason."""

    node_id: str
    refused: Refused | None = None
    node_modify_index: int = 0
    eval_ids: tuple[str, ...] = ()
    is_down: bool = False  # registered as down: it gets no TTL


class RefusedReport(msgspec.Struct, frozen=True, gc=False):
    """A refused agent report, by its position in the command."""

    number: int
    refused: Refused


class Accepted(
    msgspec.Struct,
    frozen=True,
    gc=False,
    kw_only=True,
    tag="accepted",
    omit_defaults=True,
):
    """The outcome of an applied command. `index` is the entry's, or 0 if nothing changed.

    `node_count` is the number of registered nodes after the entry. The entry itself creates any
    evaluations, so their `eval_create_index` is `index`. `job_modify_index` is that of the
    command's job, 0 if there is none.

    `written_ids` names the tokens, roles or nodes that were written, a job's new namespace, or a
    dispatched job. An outcome is kept for a long time, so it contains no records and no secrets.

    `is_replayed` says that the entry was not applied, and that this is the outcome of an earlier
    entry with the same idempotency key.

    `reverted_job_version` is the version that a failed deployment's job went back to.
    """

    index: int = 0
    node_modify_index: int = 0
    eval_ids: tuple[str, ...] = ()
    node_count: int = 0
    registrations: tuple[RegistrationResult, ...] = ()
    is_replayed: bool = False
    job_modify_index: int = 0
    refused_reports: tuple[RefusedReport, ...] = ()
    plan: PlanResult | None = None
    written_ids: tuple[str, ...] = ()
    deployment_modify_index: Annotated[int, Since(4)] = 0
    reverted_job_version: Annotated[int | None, Since(4)] = None

    @property
    def eval_create_index(self) -> int:
        """Return the index at which the evaluations were created, 0 without any."""
        return self.index if self.eval_ids else 0


Outcome = Accepted | Refused


# Deduplication
#
# Two entries are the same request if they have the same `Origin` (a server retried) or the
# same idempotency key (a client retried).

SessionId = tuple[str, str]
"""A server id and a boot id."""
KeyId = tuple[str, str]
"""A command's `asked_by` and the key: each caller has its own keys."""


class Origin(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Identifies a proposal: the server, its boot, and a sequence number."""

    server_id: str
    boot_id: str
    sequence: int


class IdempotencyKey(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A caller's key, and a digest of the request."""

    key: str
    fingerprint: bytes


class Request(msgspec.Struct, frozen=True, gc=False):
    """The identity of a log entry's request.

    `floor` is the lowest sequence that its server still waits for; outcomes below it can be
    forgotten. An entry with floor 0 predates deduplication, and is always applied.
    """

    origin: Origin
    floor: int = 0
    idempotency: IdempotencyKey | None = None


class Remembered(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The outcome of a proposal, and the index of its entry."""

    index: int
    outcome: Outcome


class Session(msgspec.Struct, gc=False):
    """The outcomes of one server's proposals since its boot, from sequence `floor` on.

    Unlike other records it is changed in place, because every entry adds to it.
    """

    floor: int = 1
    last_index: int = 0
    outcomes: dict[int, Remembered] = msgspec.field(default_factory=dict)


class KeptKey(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The first request with an idempotency key, and its outcome.

    `at_ns` is the latest timestamp of any key so far. `total` is the running sum of the
    weights of all keys up to this one, by which the table is bounded.
    """

    fingerprint: bytes
    index: int
    outcome: Outcome
    at_ns: int
    total: int


# Questions that any server may ask the leader, and the answers.
#
# These never enter the log. They travel between servers as MessagePack.


class Heartbeat(msgspec.Struct, frozen=True, gc=False, kw_only=True, tag="heartbeat"):
    """An agent's heartbeat for its node; without a `status`, a node that is up keeps its own."""

    key: NodeKey
    status: NodeStatus | None
    secret_sha256: SecretBytes
    asked_by: str
    seed: bytes
    receipt: str | None = None
    """The receipt from the last answer (`server.leader.twins`); `None` if the agent keeps no receipts."""
    unless_down: bool = False
    has_socket: bool = False
    restarts: bool = False


class SignsOfLife(msgspec.Struct, frozen=True, gc=False, tag="signs_of_life"):
    """The nodes that have answered a server's pings since its last report."""

    server_id: str
    keys: tuple[NodeKey, ...]


class StartTimers(msgspec.Struct, frozen=True, gc=False, tag="start_timers"):
    """Nodes have just registered, or were purged: start the timers of those that are up."""

    keys: tuple[NodeKey, ...]
    index: int
    """The log index of the registration or purge."""


class HearExternal(msgspec.Struct, frozen=True, gc=False, tag="hear_external"):
    """A prober says that these external nodes live."""

    keys: tuple[NodeKey, ...]


class CollectNow(msgspec.Struct, frozen=True, gc=False, tag="collect_now"):
    """Run garbage collection now, regardless of age."""

    asked_by: str
    reason: str = ""


class ReadResetFile(msgspec.Struct, frozen=True, gc=False, tag="read_reset_file"):
    """Read the leader's `acl-bootstrap-reset` file."""


class ReadTroubles(msgspec.Struct, frozen=True, gc=False, tag="read_troubles"):
    """Say which of the leader's services fail, or have set records aside."""


Question = (
    Heartbeat
    | SignsOfLife
    | StartTimers
    | HearExternal
    | CollectNow
    | ReadResetFile
    | ReadTroubles
)


class HeartbeatAnswer(msgspec.Struct, frozen=True, gc=False, tag="heartbeat"):
    """What became of a heartbeat; the TTL is 0 for a node that is down."""

    outcome: Outcome
    ttl_ns: int
    receipt: str = ""
    has_twin: bool = False
    check_in_ns: int = 0
    node_index: int = 0
    """The node's `modify_index` on the leader, which the answering server may not have yet."""


class SignsAnswer(msgspec.Struct, frozen=True, gc=False, tag="signs_of_life"):
    """The nodes whose sign of life has begun a new TTL."""

    counted: tuple[NodeKey, ...]


class TimersAnswer(msgspec.Struct, frozen=True, gc=False, tag="timers"):
    """The TTL of each node asked for, in order; 0 for one that is down or gone."""

    ttls_ns: tuple[int, ...]


class ExternalAnswer(msgspec.Struct, frozen=True, gc=False, tag="external"):
    """Of the external nodes that were heard, those that are down or are being marked down."""

    down: tuple[NodeKey, ...]


class CollectedAnswer(msgspec.Struct, frozen=True, gc=False, tag="collected"):
    """Garbage was collected; unless `is_whole`, the pass is still running."""

    is_whole: bool


class ResetFileAnswer(msgspec.Struct, frozen=True, gc=False, tag="reset_file"):
    """The number in the leader's reset file, 0 where there is none."""

    reset_index: int


class Trouble(msgspec.Struct, frozen=True, gc=False):
    """A report on a leader service: why it keeps failing, if so, and how much it has set aside."""

    name: str
    failure: str = ""
    set_aside_count: int = 0


class TroublesAnswer(msgspec.Struct, frozen=True, gc=False, tag="troubles"):
    """The leader's services that keep failing or have set records aside, sorted by name."""

    services: tuple[Trouble, ...]


class NotAnswered(msgspec.Struct, frozen=True, gc=False, tag="not_answered"):
    """The leader failed to answer; with `may_apply` the request may still take effect."""

    reason: str
    may_apply: bool


Answer = (
    HeartbeatAnswer
    | SignsAnswer
    | TimersAnswer
    | ExternalAnswer
    | CollectedAnswer
    | NotAnswered
    | ResetFileAnswer
    | TroublesAnswer
)
