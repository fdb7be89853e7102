"""The permissions that routes require, each a `Need`.

A need is checked against the token before the state or the body is read. What depends on a
record, such as an allocation's namespace, is checked by the handler.
"""

from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import Any, Final

import msgspec

from nodestate.acl.permissions import Permissions
from nodestate.acl.policies import (
    ALLOC_LIFECYCLE,
    DELETE_SERVICE,
    DEPLOYMENT_CHANGES,
    DEREGISTER_JOB,
    DISPATCH_JOB,
    EVALUATE_JOB,
    FORCE_PERIODIC_JOB,
    LIST_JOBS,
    LIST_SCALING_POLICIES,
    PARSE_JOB,
    PARTS_OF_SUBMIT_JOB,
    PLAN_JOB,
    POOL_DELETE,
    POOL_WRITE,
    PURGE_JOB,
    READ_JOB,
    READ_JOB_SCALING,
    READ_SCALING_POLICY,
    REGISTER_JOB,
    REVERT_JOB,
    SCALE_JOB,
    STABLE_JOB,
    SUBMIT_JOB,
    VARIABLE_DESTROY,
    VARIABLE_LIST,
    VARIABLE_WRITE,
    Capability,
    Policy,
    Rule,
)
from nodestate.errors import PermissionDeniedError
from nodestate.model.job import DEFAULT_NAMESPACE
from nodestate.model.text import parse_bool
from nodestate.model.variable import VariableKey
from nodestate.server.calls.options import ALL_NAMESPACES, Query


class Agents(Enum):
    """Whose SecretID a route accepts as a token: no node's, any node's, or the path's node's."""

    NONE = "none"
    ANY = "any"
    OWN = "own"


class Need(msgspec.Struct, frozen=True):
    """The permission that a route requires; `name` appears in docs and errors.

    `is_met` gets the token's permissions and the query; if `is_met` is `None`, no token is
    checked. `is_exclusive` makes the server catch up with the leader before the final check. It
    is for actions that write no log entry, where the state machine cannot refuse a revoked
    token.
    """

    name: str
    is_met: Callable[[Permissions, Query], bool] | None
    agents: Agents = Agents.NONE
    is_exclusive: bool = False


def need_name(capability: Capability) -> str:
    """Return the name of a namespace capability in docs and errors.

    A finer capability that `submit-job` implies, such as `register-job`, is named
    `namespace:submit-job`.
    """
    is_part = capability in PARTS_OF_SUBMIT_JOB
    return f"namespace:{SUBMIT_JOB if is_part else capability}"


def _namespace_in(query: Query) -> str:
    return query.get("namespace", "") or DEFAULT_NAMESPACE


def _is_allowed(permissions: Permissions, query: Query, capability: Capability) -> bool:
    """Say whether the permissions grant a capability in the query's namespace.

    Without a namespace in the query, the default one is checked. For `*`, a grant in any one
    namespace is enough.
    """
    namespace = _namespace_in(query)
    if namespace == ALL_NAMESPACES:
        # Only lists accept `*`, and they filter by permission.
        return permissions.allows_some_namespace(capability)
    return permissions.allows_namespace(namespace, capability)


def _in_namespace(capability: Capability) -> Need:
    """Return a `Need` for a capability in the query's namespace."""
    return Need(
        need_name(capability),
        lambda permissions, query: _is_allowed(permissions, query, capability),
    )


def _may_be_allowed(
    permissions: Permissions, query: Query, capability: Capability
) -> bool:
    """Say whether the capability is granted in the query's namespace, or in any if it has none.

    If the query names no namespace, the body may name one, which the handler must check.
    """
    if query.get("namespace", ""):
        return _is_allowed(permissions, query, capability)
    return permissions.allows_some_namespace(capability)


def _in_namespace_of_job(capability: Capability) -> Need:
    """Return a `Need` for a capability in the job's namespace, named by the query or the body.

    The `Need` does not see the body. If the query names no namespace, a grant in any namespace
    meets it, and the handler must check the job's.
    """
    return Need(
        f"{need_name(capability)} (the job's)",
        lambda permissions, query: _may_be_allowed(permissions, query, capability),
    )


def _either_in_namespace(one: Capability, other: Capability) -> Need:
    """Return a `Need` for either of two capabilities in the query's namespace."""
    return Need(
        f"namespace:{one} or {other}",
        lambda permissions, query: (
            _is_allowed(permissions, query, one)
            or _is_allowed(permissions, query, other)
        ),
    )


def sees_policies(allows: Callable[[Capability], bool], capability: Capability) -> bool:
    """Say whether the caller may see scaling policies.

    The caller needs `capability`, or may list and read jobs, which contain the policies anyway.
    """
    return allows(capability) or (allows(LIST_JOBS) and allows(READ_JOB))


def may_read_services(permissions: Permissions, namespace: str) -> bool:
    """Say whether the caller may read a namespace's services; for `*`, those of any namespace."""
    if namespace == ALL_NAMESPACES:
        is_task = permissions.task is not None
        return is_task or permissions.allows_some_namespace(READ_JOB)
    return permissions.allows_services(namespace)


def may_list_services(permissions: Permissions, namespace: str) -> bool:
    """Say whether the caller may list services. As in Nomad, `*` may give an empty list."""
    return namespace == ALL_NAMESPACES or permissions.allows_services(namespace)


def in_some_namespace(capability: Capability) -> Need:
    """Return a `Need` for a capability in at least one namespace.

    The handler must check the namespace of the record.
    """
    return Need(
        f"{need_name(capability)} (the record's)",
        lambda permissions, _: permissions.allows_some_namespace(capability),
    )


def _with_some_node_pool(capability: Capability) -> Need:
    """Return a `Need` for a capability on at least one node pool; the handler checks the pool."""
    return Need(
        f"node_pool:{capability} (the pool's)",
        lambda permissions, _: permissions.allows_some_node_pool(capability),
    )


def of_some_variable(capability: Capability) -> Need:
    """Return a `Need` for a capability on at least one variable; the handler checks the path."""
    return Need(
        f"variables:{capability} (the path's)",
        lambda permissions, _: permissions.allows_some_variable(capability),
    )


def check_variable(key: VariableKey, capability: Capability) -> Callable[[Any], None]:
    """Return a check that raises unless the caller has a capability on this variable's path.

    The variable need not exist.
    """

    def check(call: Any) -> None:
        if not call.identity().permissions.allows_variable(*key, capability):
            raise PermissionDeniedError(of_some_variable(capability).name)

    return check


_NAMESPACE_WRITES: Final = (
    *PARTS_OF_SUBMIT_JOB,
    ALLOC_LIFECYCLE,
    DISPATCH_JOB,
    SCALE_JOB,
)


def _may_write(permissions: Permissions, _: Query) -> bool:
    return (
        permissions.allows_node_write
        or permissions.allows_operator_write
        or any(map(permissions.allows_some_namespace, _NAMESPACE_WRITES))
        or any(
            map(permissions.allows_some_variable, (VARIABLE_WRITE, VARIABLE_DESTROY))
        )
        or any(map(permissions.allows_some_node_pool, (POOL_WRITE, POOL_DELETE)))
    )


OPEN: Final = Need("open", None)
"""No permission is needed, and the token is not checked."""
NODE_SECRET: Final = Need("node secret", None)
"""For agents: the state machine checks the node's SecretID."""
ANY_TOKEN: Final = Need("any token", lambda *_: True)
"""Any valid token, or none; the handler filters what it shows."""
ANY_WRITE: Final = Need("any write permission", _may_write)
"""For a request that only uses up an idempotency key: a reader must not push out others' keys."""
MANAGEMENT: Final = Need(
    "management", lambda permissions, _: permissions.is_management, is_exclusive=True
)

NODE_READ: Final = Need(
    "node:read", lambda permissions, _: permissions.allows_node_read
)
NODE_READ_OR_AGENT: Final = msgspec.structs.replace(NODE_READ, agents=Agents.ANY)
NODE_READ_OR_OWN_AGENT: Final = msgspec.structs.replace(NODE_READ, agents=Agents.OWN)
NODE_WRITE: Final = Need(
    "node:write", lambda permissions, _: permissions.allows_node_write
)
NODE_WRITE_OR_OWN_AGENT: Final = msgspec.structs.replace(NODE_WRITE, agents=Agents.OWN)
OWN_AGENT: Final = Need("node secret", lambda *_: False, agents=Agents.OWN)
"""The token must be the SecretID of the node in the path; no ACL token is accepted."""

NODE_POOL_WRITE: Final = _with_some_node_pool(POOL_WRITE)
NODE_POOL_DELETE: Final = _with_some_node_pool(POOL_DELETE)

AGENT_READ: Final = Need(
    "agent:read", lambda permissions, _: permissions.allows_agent_read
)
AGENT_WRITE: Final = Need(
    "agent:write", lambda permissions, _: permissions.allows_agent_write
)
OPERATOR_READ: Final = Need(
    "operator:read", lambda permissions, _: permissions.allows_operator_read
)
OPERATOR_WRITE: Final = Need(
    "operator:write", lambda permissions, _: permissions.allows_operator_write
)
OPERATOR_SNAPSHOT_SAVE: Final = Need(
    "operator:snapshot-save",
    lambda permissions, _: permissions.allows_snapshot_save,
    is_exclusive=True,
)

SEARCH: Final = Need(
    "node:read, namespace:read-job or variables:list",
    lambda permissions, _: (
        permissions.allows_node_read
        or permissions.allows_some_namespace(READ_JOB)
        or permissions.allows_some_variable(VARIABLE_LIST)
    ),
)
"""Permission for at least one search context; the handler leaves out the forbidden contexts."""

EVENTS: Final = Need("what its topics take", lambda *_: True)
"""The handler checks the permission of each topic."""

NAMESPACE_LIST_JOBS: Final = _in_namespace(LIST_JOBS)
NAMESPACE_READ_JOB: Final = _in_namespace(READ_JOB)
JOB_EVALUATE: Final = _in_namespace_of_job(EVALUATE_JOB)
JOB_DEREGISTER: Final = Need(
    need_name(DEREGISTER_JOB),
    lambda permissions, query: _is_allowed(
        permissions,
        query,
        PURGE_JOB if parse_bool(query.get("purge", "")) else DEREGISTER_JOB,
    ),
)
DEPLOYMENT_CHANGE: Final = Need(
    need_name(SUBMIT_JOB),
    lambda permissions, query: any(
        _may_be_allowed(permissions, query, change) for change in DEPLOYMENT_CHANGES
    ),
)
DEPLOYMENT_READ: Final = in_some_namespace(READ_JOB)
SERVICE_READ: Final = Need(
    f"namespace:{READ_JOB}, or a task's token",
    lambda permissions, query: may_read_services(permissions, _namespace_in(query)),
)
SERVICE_LIST: Final = Need(
    SERVICE_READ.name,
    lambda permissions, query: may_list_services(permissions, _namespace_in(query)),
)
SERVICE_DELETE: Final = _in_namespace(DELETE_SERVICE)
JOB_REVERT: Final = _in_namespace_of_job(REVERT_JOB)
JOB_STABLE: Final = _in_namespace_of_job(STABLE_JOB)
JOB_DISPATCH: Final = _in_namespace_of_job(DISPATCH_JOB)
JOB_FORCE_LAUNCH: Final = _either_in_namespace(DISPATCH_JOB, FORCE_PERIODIC_JOB)
JOB_PARSE: Final = _either_in_namespace(PARSE_JOB, SUBMIT_JOB)
JOB_SCALE: Final = _either_in_namespace(SCALE_JOB, SUBMIT_JOB)
JOB_SCALE_STATUS: Final = _either_in_namespace(READ_JOB_SCALING, READ_JOB)
SCALING_POLICIES_LIST: Final = Need(
    f"namespace:{LIST_SCALING_POLICIES}, or {LIST_JOBS} and {READ_JOB}",
    lambda permissions, query: sees_policies(
        partial(_is_allowed, permissions, query), LIST_SCALING_POLICIES
    ),
)
SCALING_POLICY_READ: Final = Need(
    f"namespace:{READ_SCALING_POLICY}, or {LIST_JOBS} and {READ_JOB} (the record's)",
    lambda permissions, _: sees_policies(
        permissions.allows_some_namespace, READ_SCALING_POLICY
    ),
)
JOB_VALIDATE: Final = _in_namespace_of_job(READ_JOB)
JOB_REGISTER: Final = _in_namespace_of_job(REGISTER_JOB)
JOB_PLAN: Final = _in_namespace_of_job(PLAN_JOB)
ALLOCATION_READ: Final = Need(
    f"namespace:{READ_JOB} (the allocation's)", lambda *_: True, agents=Agents.ANY
)
"""The handler answers 404 for an allocation that the caller may not read."""
ALLOCATION_LIFECYCLE: Final = in_some_namespace(ALLOC_LIFECYCLE)

OF_AGENTS: Final = Permissions(
    [Policy(namespaces=(Rule(label="*", capabilities=(READ_JOB,)),))]
)
"""What a node's SecretID permits on routes that accept it: `read-job` in every namespace."""
