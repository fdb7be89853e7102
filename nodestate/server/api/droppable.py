"""The parts of a request that may be dropped; `request_check` refuses every other unknown part.

Beside the rows of this table, these kinds of parts may be dropped, unless they resemble a part that
the route takes:

- An empty value, because Go sends every field, also those of later versions: a key with `null`,
  `false`, `0`, `""`, `[]` or `{}`, and a parameter with `false`.
- A parameter of a read, since tools send those to Nomad; and one without a letter, such as `_=123`.
- A part that only repeats the id or the name in the path.

A row must never drop a part that narrows a write or makes it conditional. For example, `prefix` is
not dropped from every write: `/v1/nodes/give-up?prefix=ab` would give up all nodes.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from nodestate.acl.rules import PolicyAnswer, TokenAnswer
from nodestate.model.acl import ACLRole
from nodestate.model.namespace import Namespace
from nodestate.model.node import Condition, DrainStrategy, Hold
from nodestate.wire.acl import PolicySent, RoleSent, TokenSent
from nodestate.wire.agent_proxy import MetadataSent, NodeMetadata
from nodestate.wire.alerts import AlertsSent
from nodestate.wire.deployments import RevertSent, ScaleSent
from nodestate.wire.job_files import ParseSent
from nodestate.wire.nodes import (
    AnythingSent,
    ConditionSent,
    DiskAsked,
    DrainSpec,
    EventsSent,
    HeartbeatSent,
    HoldSent,
    NeededDisksAsked,
    NodeSent,
    PoolSent,
    PoolShown,
    ShutdownSent,
    TaskTokensAsked,
)
from nodestate.wire.operator import (
    AutopilotConfiguration,
    AutopilotSent,
    FuzzySent,
    SchedulerConfiguration,
    SearchSent,
)
from nodestate.wire.services import NamesAsked, ServicesSent
from nodestate.wire.variables import VariableSent, VariableShown
from nodestate.wire.work import (
    JobSent,
    JobSubmission,
    NamespaceSent,
    PlanSent,
    ReportSent,
    SubmissionSent,
)

# Parameters that Nomad's clients send

FROM_SETTINGS: Final = frozenset(
    {"namespace", "region", "wait", "stale", "consistent", "pretty"}
)
"""Clients add these parameters to any request, so they are dropped without a warning."""
OF_ANY_ROUTE: Final = frozenset({"idempotency_token"})
OF_READS: Final = frozenset({"index", "prefix", "per_page", "next_token", "reverse"})
"""Go's `QueryOptions`, but for `filter`: a list that is whole must not pass for a filtered one."""
OF_FILE_READS: Final = frozenset(
    {"path", "task", "type", "origin", "offset", "limit", "follow"}
)
"""Go's package leaves these in the `QueryOptions` of a read of logs or files, which a program may
use again. They are dropped beside `origin`, which nobody types to narrow a request."""
_OF_REUSED_OPTIONS: Final = OF_READS | {"path", "offset", "limit"}
"""Go's `QueryOptions` after `List`, `Stat`, `Cat` or `ReadAt`, which leave no `origin`. They leave
no `task` either, which would narrow a write to an allocation."""
_OF_ALLOCATIONS: Final = frozenset({"resources", "task_states"})
OF_ROUTE: Final[Mapping[str, frozenset[str]]] = {
    # Go's package sends these writes with the options of a read.
    "allocation.stop": _OF_REUSED_OPTIONS | {"reschedule"},
    "client.allocation_restart": _OF_REUSED_OPTIONS,
    "client.allocation_signal": _OF_REUSED_OPTIONS,
    "client.metadata_apply": _OF_REUSED_OPTIONS,
    "node.purge": _OF_REUSED_OPTIONS,
    "search": _OF_REUSED_OPTIONS,
    "search.fuzzy": _OF_REUSED_OPTIONS,
    # Only `/v1/allocations` obeys these flags, which choose no records.
    "deployment.allocations": _OF_ALLOCATIONS,
    "evaluation.allocations": _OF_ALLOCATIONS,
    "job.allocations": _OF_ALLOCATIONS,
    "node.allocations": _OF_ALLOCATIONS,
    # Options of features that nodestate lacks.
    "agent.force_leave": frozenset({"prune"}),
    "agent.monitor": frozenset({"log_include_location"}),
    "job.deployments": frozenset({"all"}),
    "job.deregister": frozenset({"global"}),
    "keyring.remove": frozenset({"force"}),
    "keyring.rotate": frozenset({"publish_time"}),
    # Nomad's web page picks a job's variables from the whole list itself.
    "variables.list": frozenset({"path"}),
    # `nomad service info` sends the filter for the instances with its search for the name too.
    "services.list": frozenset({"filter"}),
}
UNCHECKED_ROUTES: Final = frozenset(
    # These lists are always empty.
    {"volumes.list", "plugins.list", "acl.auth_methods", "acl.binding_rules"}
    # These routes refuse every request, and their own texts say why.
    | {"agent.set_servers", "deployment.write", "operator.set_license"}
    | {"jobs.statuses", "jobs.statuses_of"}
)

# Keys that Nomad's clients send

OF_ANY_BODY: Final = ("SecretID", "AuthToken")
"""Go's `WriteRequest`, and Nomad's own. Their `Namespace` and `Region` are obeyed or refused."""
_QUERY_OPTIONS: Final = (
    *("AllowStale", "WaitIndex", "WaitTime", "Params", "Headers"),
    *("Prefix", "PerPage", "NextToken", "Reverse"),
)
OF_BODY: Final[Mapping[type, tuple[str, ...]]] = {
    # python-nomad's examples have this key, which Nomad ignores too: the drain has no deadline.
    DrainSpec: ("Duration",),
    FuzzySent: _QUERY_OPTIONS,
    JobSent: ("PolicyOverride",),
    NamespaceSent: (
        *("VaultConfiguration", "ConsulConfiguration"),
        *("RequiredExtraClaims", "OptionalExtraClaims"),
    ),
    ParseSent: ("HCLv1",),
    PlanSent: ("PolicyOverride",),
    PoolSent: ("NodeIdentityTTL",),
    RevertSent: ("ConsulToken", "VaultToken"),
    ScaleSent: ("PolicyOverride",),
    SchedulerConfiguration: ("NodeLimitForFeasibilityChecks",),
    SearchSent: _QUERY_OPTIONS,
}

# Keys of the server's own answers, so that a record that was read can be sent back


class Answer(NamedTuple):
    """The record that a read shows. Its keys are dropped from a body that has the key `sign`.

    A record has a sign if its keys could be taken for options: a condition's `Until` must not be
    dropped from a report that somebody wrote by hand.
    """

    record: type
    sign: str = ""


ANSWERS: Final[Mapping[type, Answer]] = {
    AutopilotSent: Answer(AutopilotConfiguration),
    ConditionSent: Answer(Condition, sign="Since"),
    DrainSpec: Answer(DrainStrategy, sign="StartedAt"),
    HoldSent: Answer(Hold, sign="Since"),
    MetadataSent: Answer(NodeMetadata, sign="Static"),
    NamespaceSent: Answer(Namespace),
    PolicySent: Answer(PolicyAnswer),
    PoolSent: Answer(PoolShown),
    RoleSent: Answer(ACLRole),
    SubmissionSent: Answer(JobSubmission),
    TokenSent: Answer(TokenAnswer),
    VariableSent: Answer(VariableShown),
}

# Other programs' records

OF_OTHER_PROGRAMS: Final = frozenset(
    {AlertsSent, EventsSent, HeartbeatSent, NamesAsked, ReportSent, ServicesSent}
    | {DiskAsked, NeededDisksAsked, ShutdownSent, TaskTokensAsked}
)
"""Bodies that may have any further key, and whose records are not looked into.

Alertmanager or an agent may be newer than this server, and a refused heartbeat stops healthy work.
"""
UNCHECKED_RECORDS: Final = frozenset({AnythingSent, NodeSent})
"""Records that the handler judges. For a node, see `wire.sent_nodes`. The inside of `Job` is not
declared, and has the rules of `jobspec.keys`."""
