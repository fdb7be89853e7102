"""Declares a `View` for every table that the API lists, streams or searches."""

from functools import partial
from operator import attrgetter
from typing import Any, Final, NamedTuple

from msgspec.structs import asdict

from nodestate.acl.permissions import Permissions, policy_names, token_now
from nodestate.acl.policies import (
    LIST_SCALING_POLICIES,
    POOL_READ,
    READ_JOB,
    VARIABLE_LIST,
)
from nodestate.acl.rules import (
    PolicyAnswer,
    TokenAnswer,
    policy_stub,
    token_stub,
    with_current_roles,
)
from nodestate.fsm.capacity import NO_USAGE, Usage
from nodestate.fsm.namespaces import all_namespaces
from nodestate.fsm.state import State
from nodestate.model import event as events
from nodestate.model.acl import ACLPolicy, ACLRole, ACLToken
from nodestate.model.allocation import Allocation
from nodestate.model.deployment import Deployment
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import Job, JobKey, JobSummary, Scaling
from nodestate.model.namespace import Namespace
from nodestate.model.node import BUILT_IN_POOLS, Node, NodeKey, NodePool
from nodestate.model.node_id import hyphenated, typed_digits
from nodestate.model.node_meta import NOTHING_APPLIED, AppliedMeta
from nodestate.model.service import ServiceInstance
from nodestate.model.versions import NAMESPACES_VERSION
from nodestate.server.api.filtered import FilteredPool
from nodestate.server.api.shapes import (
    NULL_JOB,
    encode,
    encode_allocation,
    encode_allocation_stub,
    encode_evaluation,
    encode_job,
    encode_job_stub,
    encode_node,
    encode_pool,
    encode_stub,
)
from nodestate.server.api.view import (
    DerivedRows,
    IsSeen,
    Search,
    Topic,
    View,
    seen_if,
    seen_with,
)
from nodestate.server.calls.caller import Caller
from nodestate.server.calls.changes import Changed, ChangeLogs
from nodestate.server.calls.options import ALL_NAMESPACES
from nodestate.server.calls.permissions import sees_policies
from nodestate.wire.deployments import ScalingPolicyStub
from nodestate.wire.variables import VariableStub, variable_stub

_ID: Final = attrgetter("id")
_NAME: Final = attrgetter("name")

# Nodes and pools

NODES: Final = View[Node](
    State.nodes,
    _ID,
    encode_stub,
    may_read=lambda permissions, _: permissions.allows_node_read,
    topic=Topic(
        "Node",
        {
            events.NodeRegisteredEvent: "NodeRegistration",
            # The same type as when a real agent changes its metadata, and registers again.
            events.NodeMetaUpdated: "NodeRegistration",
            events.NodePurged: "NodeDeregistration",
            events.NodeEligibilityUpdated: "NodeEligibility",
            events.NodeDrainUpdated: "NodeDrain",
            events.NodeStatusUpdated: "NodeStreamEvent",
            events.NodeEventsAdded: "NodeStreamEvent",
            events.NodeConditionsUpdated: "NodeCondition",
        },
        attrgetter("node"),
        encode_node,
    ),
    search=Search("nodes", typed_digits, attrgetter("name", "id"), is_later=False),
)


class NodeRow(NamedTuple):
    """A row of the node list: a node, the resources its allocations use, and applied metadata."""

    node: Node
    usage: Usage
    applied: AppliedMeta = NOTHING_APPLIED


def _node_row(
    key: NodeKey, nodes: dict[NodeKey, Node], usages: dict[NodeKey, Usage]
) -> NodeRow:
    return NodeRow(nodes[key], usages.get(key, NO_USAGE))


def _changed_node_rows(
    logs: ChangeLogs, index: int, count_max: int | None
) -> Changed | None:
    state = logs.state
    nodes = logs.since(State.nodes.name, index, count_max)
    allocations = logs.since(State.allocations.name, index, count_max)
    if nodes is None or allocations is None:
        return None
    keys = {one.node_key for pair in allocations.values() for one in pair if one}
    keys.update(nodes)
    old_usages = {key: state.usage_of(key) for key in keys}
    for id_, (old, new) in allocations.items():
        State.usage_by_node.update(old_usages, id_, new, old)  # undo the change
    changed: Changed = {}
    for key in keys:
        old, new = nodes.get(key) or (state.node(key), state.node(key))
        changed[key] = (
            old and NodeRow(old, old_usages.get(key, NO_USAGE)),
            new and NodeRow(new, state.usage_of(key)),
        )
    return changed


NODES_WITH_USAGE: Final = View[NodeRow](
    State.nodes,
    attrgetter("node.id"),
    lambda row: encode_stub(row.node),
    rows=lambda state: DerivedRows(_node_row, state.nodes, state.usage_by_node),
    also_reads=lambda _: (State.allocations.name,),
    changed_rows=_changed_node_rows,
)


def _row_with_applied_keys(
    key: NodeKey,
    nodes: dict[NodeKey, Node],
    usages: dict[NodeKey, Usage],
    applied: dict[NodeKey, AppliedMeta],
) -> NodeRow:
    return NodeRow(
        nodes[key], usages.get(key, NO_USAGE), applied.get(key, NOTHING_APPLIED)
    )


NODES_WITH_APPLIED_KEYS: Final = View[NodeRow](
    State.nodes,
    attrgetter("node.id"),
    lambda row: encode_stub(row.node),
    rows=lambda state: DerivedRows(
        _row_with_applied_keys, state.nodes, state.usage_by_node, state.applied_meta
    ),
    also_reads=lambda _: (State.allocations.name, State.applied_meta.name),
)

NODE_POOLS: Final = View[NodePool](
    State.node_pools,
    _NAME,
    encode_pool,
    seen_if(
        lambda permissions, pool: permissions.allows_node_pool(pool.name, POOL_READ)
    ),
    filtered=FilteredPool,
    rows=lambda state: BUILT_IN_POOLS | state.node_pools,
    topic=Topic(
        "NodePool",
        {
            events.NodePoolUpserted: "NodePoolUpserted",
            events.NodePoolDeleted: "NodePoolDeleted",
        },
        attrgetter("pool"),
        encode_pool,
    ),
    search=Search("node_pools", name_of=lambda pool: (pool.name,)),
)

# Work


def may_read_jobs(permissions: Permissions, namespace: str) -> bool:
    """Say whether the caller has `read-job` in the namespace; for `*`, in any one."""
    if namespace == ALL_NAMESPACES:
        return permissions.allows_some_namespace(READ_JOB)
    return permissions.allows_namespace(namespace, READ_JOB)


def _id_prefix(text: str) -> str | None:
    digits = typed_digits(text)
    return None if digits is None else hyphenated(digits)


def _job_and_deployment(record: Allocation | Evaluation) -> tuple[str, ...]:
    return tuple(id_ for id_ in (record.job_id, record.deployment_id) if id_)


class JobRow(NamedTuple):
    """A job and its summary."""

    job: Job
    summary: JobSummary | None

    @property
    def id(self) -> str:
        return self.job.id

    @property
    def namespace(self) -> str:
        return self.job.namespace


def _job_row(
    key: JobKey, jobs: dict[JobKey, Job], summaries: dict[JobKey, JobSummary]
) -> JobRow:
    return JobRow(jobs[key], summaries.get(key))


JOBS: Final = View[JobRow](
    State.jobs,
    _ID,
    lambda row: encode_job_stub(*row),
    seen_with(READ_JOB),
    may_read=may_read_jobs,
    rows=lambda state: DerivedRows(_job_row, state.jobs, state.job_summaries),
    is_keyed_by_namespace=True,
    topic=Topic(
        "Job",
        {
            events.JobRegistered: "JobRegistered",
            events.JobStopped: "JobDeregistered",
            events.JobPurged: "JobDeregistered",
            events.JobStatusUpdated: "",
            events.JobStatusExplained: "JobStatusExplained",
            events.JobStabilityUpdated: "",
        },
        attrgetter("job"),
        encode_job,
    ),
    search=Search(
        "jobs", name_of=attrgetter("job.name", "namespace", "id"), is_later=False
    ),
)

ALLOCATIONS: Final = View[Allocation](
    State.allocations,
    _ID,
    encode_allocation_stub,
    seen_with(READ_JOB),
    may_read=may_read_jobs,
    topic=Topic(
        "Allocation",
        {
            events.AllocationPlaced: "PlanResult",
            events.AllocationUpdated: "PlanResult",
            events.AllocationMarked: "AllocationUpdateDesiredStatus",
            events.AllocationReported: "AllocationUpdated",
            events.AllocationPromoted: "DeploymentPromotion",
            events.AllocationHealthSet: "DeploymentAllocHealth",
        },
        attrgetter("allocation"),
        lambda allocation: encode_allocation(allocation, NULL_JOB),
        _job_and_deployment,
    ),
    search=Search(
        "allocs", _id_prefix, attrgetter("name", "namespace", "id"), is_later=False
    ),
)

EVALUATIONS: Final = View[Evaluation](
    State.evaluations,
    _ID,
    encode_evaluation,
    seen_with(READ_JOB),
    may_read=may_read_jobs,
    topic=Topic(
        "Evaluation",
        {
            events.EvaluationCreated: "EvaluationUpdated",
            events.EvaluationUpdated: "EvaluationUpdated",
        },
        attrgetter("evaluation"),
        encode_evaluation,
        filter_keys=_job_and_deployment,
    ),
    search=Search("evals", _id_prefix, is_later=False),
)

DEPLOYMENTS: Final = View[Deployment](
    State.deployments,
    _ID,
    sees=seen_with(READ_JOB),
    may_read=may_read_jobs,
    topic=Topic(
        "Deployment",
        {
            events.DeploymentPlanned: "PlanResult",
            events.DeploymentCounted: "",
            events.DeploymentPromoted: "DeploymentPromotion",
            events.DeploymentStatusUpdated: "DeploymentStatusUpdate",
        },
        attrgetter("deployment"),
        filter_keys=lambda deployment: (deployment.job_id,),
    ),
    search=Search("deployment", _id_prefix, is_later=False),
)

SERVICES: Final = View[ServiceInstance](
    State.services,
    _ID,
    may_read=may_read_jobs,
    topic=Topic(
        "Service",
        {
            events.ServiceRegistered: "ServiceRegistration",
            events.ServiceHealthChanged: "ServiceHealthChanged",
            events.ServiceDeregistered: "ServiceDeregistration",
        },
        attrgetter("instance"),
        filter_keys=attrgetter("job_id", "service_name"),
    ),
)


def _scaling_stub(id_: str, policies: dict[str, Scaling]) -> ScalingPolicyStub:
    fields = ScalingPolicyStub.__struct_fields__
    return ScalingPolicyStub(**{name: getattr(policies[id_], name) for name in fields})


def _may_list_scaling(permissions: Permissions, stub: Any) -> bool:
    allows = partial(permissions.allows_namespace, stub.target["Namespace"])
    return sees_policies(allows, LIST_SCALING_POLICIES)


SCALING_POLICIES: Final = View[ScalingPolicyStub](
    State.scaling_policies,
    _ID,
    sees=seen_if(_may_list_scaling),
    # A filter sees only what the list shows: reading a policy takes another capability.
    rows=lambda state: DerivedRows(_scaling_stub, state.scaling_policies),
    search=Search("scaling_policy"),
)

# ACLs. A client token sees only its own policies and roles.


def _own_policies(call: Caller, _: str) -> IsSeen | None:
    if call.identity().token.is_management:
        return None
    state = call.backend.view.state()
    token = token_now(state, call.identity())
    names = set() if token is None else set(policy_names(state, token))
    return lambda policy: policy.name in names


def _own_roles(call: Caller, _: str) -> IsSeen | None:
    if call.identity().token.is_management:
        return None
    token = token_now(call.backend.view.state(), call.identity())
    ids = set() if token is None else {link.id for link in token.roles or ()}
    return lambda role: role.id in ids


ACL_POLICIES: Final = View[ACLPolicy](
    State.acl_policies,
    _NAME,
    lambda policy: encode(policy_stub(policy)),
    _own_policies,
    is_personal=True,
    topic=Topic(
        "ACLPolicy",
        {
            events.ACLPolicyUpserted: "ACLPolicyUpserted",
            events.ACLPolicyDeleted: "ACLPolicyDeleted",
        },
        attrgetter("policy"),
        # The rules are not parsed: that would hold up the server for each line of a stream.
        lambda policy: encode(PolicyAnswer(**asdict(policy), rules_json=None)),
    ),
)

ACL_TOKENS: Final = View[ACLToken](
    State.acl_tokens,
    attrgetter("accessor_id"),
    lambda token: encode(token_stub(token)),
    rows=lambda state: DerivedRows(
        lambda id_, tokens, roles: with_current_roles(tokens[id_], roles),
        state.acl_tokens,
        state.acl_roles,
    ),
    also_reads=lambda _: (State.acl_roles.name,),
    topic=Topic(
        "ACLToken",
        {
            events.ACLTokenUpserted: "ACLTokenUpserted",
            events.ACLTokenDeleted: "ACLTokenDeleted",
        },
        attrgetter("token"),
        lambda token: encode(TokenAnswer(**asdict(token), secret_id="")),
    ),
)

ACL_ROLES: Final = View[ACLRole](
    State.acl_roles,
    _ID,
    sees=_own_roles,
    is_personal=True,
    topic=Topic(
        "ACLRole",
        {
            events.ACLRoleUpserted: "ACLRoleUpserted",
            events.ACLRoleDeleted: "ACLRoleDeleted",
        },
        attrgetter("role"),
        filter_keys=lambda role: (role.name,),
    ),
)

NAMESPACES: Final = View[Namespace](
    State.namespaces,
    _NAME,
    sees=seen_if(
        lambda permissions, one: permissions.allows_any_in_namespace(one.name)
    ),
    rows=all_namespaces,
    # Before this state version, a namespace exists if it has a job.
    also_reads=lambda state: (
        () if state.version >= NAMESPACES_VERSION else (State.jobs.name,)
    ),
    search=Search("namespaces", name_of=lambda namespace: (namespace.name,)),
)

VARIABLES: Final = View[VariableStub](
    State.variables,
    attrgetter("path"),
    sees=seen_if(
        lambda permissions, one: permissions.allows_variable(
            one.namespace, one.path, VARIABLE_LIST
        )
    ),
    rows=lambda state: DerivedRows(
        lambda key, variables: variable_stub(variables[key]), state.variables
    ),
    is_keyed_by_namespace=True,
    topic=Topic(
        "Variable",
        {
            events.VariableUpserted: "VariableUpserted",
            events.VariableDeleted: "VariableDeleted",
        },
        lambda event: variable_stub(event.variable),
    ),
    search=Search("vars", name_of=attrgetter("path", "namespace", "path")),
)

VIEWS: Final[dict[str, View[Any]]] = {
    view.table.name: view
    for view in (
        ALLOCATIONS,
        JOBS,
        NODES,
        EVALUATIONS,
        DEPLOYMENTS,
        NAMESPACES,
        NODE_POOLS,
        SCALING_POLICIES,
        SERVICES,
        VARIABLES,
        ACL_POLICIES,
        ACL_TOKENS,
        ACL_ROLES,
    )
}
"""The view of each table, by the table's name, in the order of Nomad's search contexts."""
