"""Resolves a request's secret to a token, and merges the token's policies into permissions.

Rules with the same label add up, and a deny overrides them all, so their order never matters.
Exactly one label applies to a name: the exact match, or else the matching glob with the most
literal characters. The results of glob matching are cached.

A variable's rule is chosen by namespace and path together, as in Nomad, so it may come from another
block than the one that applies to the namespace. A deny in the block that applies still holds.
"""

from collections.abc import Iterable, Mapping
from hmac import compare_digest
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from nodestate.acl.policies import (
    DENY,
    LIST,
    PARTS_OF_SUBMIT_JOB,
    READ,
    READ_JOB,
    SNAPSHOT_SAVE,
    SUBMIT_JOB,
    VARIABLE_LIST,
    VARIABLE_READ,
    WRITE,
    Capability,
    Policy,
    Rule,
    parse_policy,
)
from nodestate.acl.tasks import Claims, claims_of, is_task_token
from nodestate.errors import RequestError
from nodestate.formats.secret import Secret
from nodestate.fsm.state import ACL_POLICIES, ACL_ROLES, State
from nodestate.model.acl import (
    ANONYMOUS_TOKEN,
    CLIENT,
    TASK_PREFIX,
    ACLPolicy,
    ACLRole,
    ACLToken,
    RoleLink,
    canonical_uuid,
    secret_digest,
)
from nodestate.model.node import NodeKey
from nodestate.model.outcome import ACL_TOKEN_NOT_FOUND, PERMISSION_DENIED
from nodestate.model.text import Glob

NAMES_KEPT_MAX: Final = 1024

Capabilities = frozenset[Capability]
NO_CAPABILITIES: Final[Capabilities] = frozenset()

_PRECEDENCE: Final = (LIST, READ, WRITE, DENY)
"""Levels in ascending precedence."""
_OF_OWN_PATHS: Final = (VARIABLE_READ, VARIABLE_LIST)
"""What a task may do with its own variables, unless a policy has a rule for exactly such a path."""


class Grants:
    """The merged rules of one kind, which say what capabilities apply to a name.

    The names are those of namespaces, host volumes, node pools or variables.
    """

    __slots__ = ("_globs", "_granted", "_labels")

    def __init__(self, rules: Iterable[Rule]) -> None:
        merged: dict[str, set[Capability]] = {}
        for rule in rules:
            merged.setdefault(rule.label, set()).update(rule.capabilities)
        self._granted = {
            label: frozenset({DENY})
            if DENY in capabilities
            else frozenset(capabilities)
            for label, capabilities in merged.items()
        }
        # On a tie, the glob that sorts last wins.
        self._globs = [
            (Glob(label), label)
            for label in sorted(merged, reverse=True)
            if "*" in label
        ]
        self._labels: dict[str, str] = {}

    def of(self, name: str) -> Capabilities:
        """Return the capabilities for a name. If they include `deny`, they include nothing else."""
        return self._granted.get(self.label_of(name), NO_CAPABILITIES)

    def label_of(self, name: str) -> str:
        """Return the label that applies to a name, or the name itself if no label does."""
        if name in self._granted or not self._globs:
            return name
        label = self._labels.get(name)
        if label is None:
            label = self._closest(name)
            if len(self._labels) < NAMES_KEPT_MAX:
                self._labels[name] = label
        return label

    def _closest(self, name: str) -> str:
        matching = [item for item in self._globs if item[0].matches(name)]
        if not matching:
            return name
        # The closest glob is the one with the most literal characters.
        return max(matching, key=lambda item: item[0].letter_count)[1]

    def somewhere(self) -> Iterable[Capabilities]:
        """Return the capabilities of each label, whether it is an exact name or a glob."""
        return self._granted.values()


class Permissions:
    """The merged permissions of one token; `task` is set for a task's token."""

    __slots__ = (
        "_agent",
        "_host_volumes",
        "_may_save",
        "_namespaces",
        "_node",
        "_node_pools",
        "_operator",
        "_own_namespace",
        "_own_paths",
        "_paths_by_label",
        "_variables",
        "is_management",
        "task",
    )

    def __init__(
        self,
        policies: Iterable[Policy] = (),
        *,
        is_management: bool = False,
        task: Claims | None = None,
    ) -> None:
        policies = tuple(policies)
        self.is_management = is_management
        self.task = task
        blocks = [rule for each in policies for rule in each.namespaces]
        self._namespaces = Grants(map(_expand_submit_job, blocks))
        self._variables = Grants(
            replace(rule, label=_variable_label(block.label, rule.label))
            for block in blocks
            for rule in block.variables
        )
        paths: dict[str, list[Rule]] = {}
        for block in blocks:
            paths.setdefault(block.label, []).extend(block.variables)
        self._paths_by_label = {label: Grants(rules) for label, rules in paths.items()}
        # A task's default access counts as granted by exact name, so no glob takes it away.
        self._own_namespace: str | None = None
        self._own_paths: set[str] = set()
        if task is not None and not _denies_by_name(blocks, task.namespace):
            self._own_namespace = task.namespace
            replaced = {rule.label for rule in paths.get(task.namespace, ())}
            self._own_paths = set(task.variable_paths()) - replaced
        self._host_volumes = Grants(
            rule for each in policies for rule in each.host_volumes
        )
        self._node_pools = Grants(rule for each in policies for rule in each.node_pools)
        self._agent = _strongest(each.agent for each in policies)
        self._node = _strongest(each.node for each in policies)
        self._operator = _strongest(each.operator for each in policies)
        # A deny among the operator capabilities also overrides the operator level.
        capabilities = {one for each in policies for one in each.operator_capabilities}
        if DENY in capabilities:
            self._operator = DENY
        self._may_save = SNAPSHOT_SAVE in capabilities and self._operator != DENY

    def allows_namespace(self, namespace: str, capability: Capability) -> bool:
        return self.is_management or capability in self._namespaces.of(namespace)

    def allows_any_in_namespace(self, namespace: str) -> bool:
        return self.is_management or _grants_any(self._namespaces.of(namespace))

    def allows_some_namespace(self, capability: Capability) -> bool:
        """Say whether any namespace rule grants the capability."""
        return self.is_management or any(
            capability in granted for granted in self._namespaces.somewhere()
        )

    def allows_services(self, namespace: str) -> bool:
        """Say whether the namespace's services may be read; a task needs only not to be denied."""
        if self.task is None:
            return self.allows_namespace(namespace, READ_JOB)
        is_own = namespace == self._own_namespace
        return is_own or DENY not in self._namespaces.of(namespace)

    def allows_variable(
        self, namespace: str, path: str, capability: Capability
    ) -> bool:
        if self.is_management:
            return True
        if namespace == self._own_namespace and path in self._own_paths:
            return capability in _OF_OWN_PATHS
        if DENY in self._namespaces.of(namespace):
            return False
        paths = self._paths_by_label.get(self._namespaces.label_of(namespace))
        if paths is not None and DENY in paths.of(path):
            return False
        return capability in self._variables.of(_variable_label(namespace, path))

    def allows_some_variable(self, capability: Capability) -> bool:
        """Say whether any rule for variables grants the capability."""
        if self._own_paths and capability in _OF_OWN_PATHS:
            return True
        return self.is_management or any(
            capability in granted for granted in self._variables.somewhere()
        )

    def allows_host_volume(self, name: str, capability: Capability) -> bool:
        return self.is_management or capability in self._host_volumes.of(name)

    def allows_node_pool(self, name: str, capability: Capability) -> bool:
        return self.is_management or capability in self._node_pools.of(name)

    def allows_some_node_pool(self, capability: Capability) -> bool:
        """Say whether any node pool rule grants the capability."""
        return self.is_management or any(
            capability in granted for granted in self._node_pools.somewhere()
        )

    @property
    def allows_node_read(self) -> bool:
        return self.is_management or self._node in {READ, WRITE}

    @property
    def allows_node_write(self) -> bool:
        return self.is_management or self._node == WRITE

    @property
    def allows_agent_read(self) -> bool:
        return self.is_management or self._agent in {READ, WRITE}

    @property
    def allows_agent_write(self) -> bool:
        return self.is_management or self._agent == WRITE

    @property
    def allows_operator_read(self) -> bool:
        return self.is_management or self._operator in {READ, WRITE}

    @property
    def allows_operator_write(self) -> bool:
        return self.is_management or self._operator == WRITE

    @property
    def allows_snapshot_save(self) -> bool:
        """Say whether the token may save a snapshot, which contains every secret."""
        return self.is_management or self._may_save


def _denies_by_name(blocks: Iterable[Rule], namespace: str) -> bool:
    return any(one.label == namespace and DENY in one.capabilities for one in blocks)


def _variable_label(namespace: str, path: str) -> str:
    return f"{namespace}\0{path}"


def _expand_submit_job(rule: Rule) -> Rule:
    if SUBMIT_JOB not in rule.capabilities:
        return rule
    return replace(rule, capabilities=(*rule.capabilities, *PARTS_OF_SUBMIT_JOB))


def _strongest(levels: Iterable[str | None]) -> str:
    """Return the level with the highest precedence, or `""` if no level is set."""
    return max((level for level in levels if level), key=_PRECEDENCE.index, default="")


def _grants_any(granted: Capabilities) -> bool:
    return bool(granted) and DENY not in granted


MANAGEMENT: Final = Permissions(is_management=True)
NOTHING: Final = Permissions()


# Resolving secrets. Results are cached until the token's record, or the index of
# policies or roles, changes. The cache holds no copy of a secret. A policy that this
# release cannot parse might contain a deny, so its tokens are refused until it is
# rewritten.

TOKENS_KEPT_MAX: Final = 8192
POLICIES_KEPT_MAX: Final = 8192


class Identity(NamedTuple):
    """A caller's token and permissions."""

    token: ACLToken
    permissions: Permissions


class Unresolved(NamedTuple):
    """Why a token was refused: `text` is for the caller, `reason` for the log."""

    text: str
    reason: str


NOT_FOUND: Final = Unresolved(ACL_TOKEN_NOT_FOUND, "no such token")
EXPIRED: Final = Unresolved(PERMISSION_DENIED, "the token has expired")

_Indexes = tuple[int, int]


class _CachedToken(NamedTuple):
    """A token's resolution, and the versions it was computed from."""

    token: ACLToken
    indexes: _Indexes
    resolved: Identity | Unresolved


class _CachedSecret(msgspec.Struct, frozen=True, gc=False):
    """A secret's resolution, and the records it was computed from."""

    accessor_id: str
    secret: Secret
    token: ACLToken
    policies_index: int
    roles_index: int
    resolved: Identity | Unresolved


class Resolver:
    """Resolves secrets to tokens and their permissions, and caches the results, for one server."""

    def __init__(self) -> None:
        self._shown: dict[int, _CachedSecret] = {}  # by the hash of the secret
        self._known: dict[str, _CachedToken] = {}
        self._tasks: dict[Claims, tuple[int, Identity | Unresolved]] = {}
        self._policies: dict[str, tuple[ACLPolicy, Policy | RequestError]] = {}

    def resolve(self, state: State, secret: str, now_ns: int) -> Identity | Unresolved:
        """Return the token and permissions for a secret, or why it is refused.

        The empty secret stands for the anonymous token.
        """
        if not secret:
            return self._resolve_known(state, ANONYMOUS_TOKEN)
        cached = self._shown.get(hash(secret))
        if cached is None or not _is_current(state, cached, secret):
            if is_task_token(secret):
                return self._resolve_task(state, secret)
            cached = self._find(state, secret)
            if cached is None:
                return NOT_FOUND
        return EXPIRED if cached.token.is_expired(now_ns) else cached.resolved

    def _find(self, state: State, secret: str) -> _CachedSecret | None:
        """Look a secret up by its digest, and cache it to avoid hashing again."""
        uuid = canonical_uuid(secret)
        token = None if uuid is None else state.acl_token_of(uuid)
        if token is None:
            return None
        cached = _CachedSecret(
            token.accessor_id,
            # If only the digest of a token's secret is stored, this entry never passes
            # `_is_current`, and the secret is hashed for each request.
            state.acl_secrets.get(token.accessor_id, Secret("")),
            token,
            state.indexes[ACL_POLICIES],
            state.indexes[ACL_ROLES],
            self._resolve_known(state, token),
        )
        if secret == uuid:
            if len(self._shown) >= TOKENS_KEPT_MAX:
                self._shown.clear()
            self._shown[hash(secret)] = cached
        return cached

    def _resolve_known(self, state: State, token: ACLToken) -> Identity | Unresolved:
        indexes = state.indexes[ACL_POLICIES], state.indexes[ACL_ROLES]
        known = self._known.get(token.accessor_id)
        if known is not None and known.token is token and known.indexes == indexes:
            return known.resolved
        resolved = self._resolve(state, token)
        if len(self._known) >= TOKENS_KEPT_MAX:
            self._known.clear()
        self._known[token.accessor_id] = _CachedToken(token, indexes, resolved)
        return resolved

    def _resolve_task(self, state: State, secret: str) -> Identity | Unresolved:
        """Resolve a task's token to a made-up `ACLToken` that has the task's policies."""
        task, index = claims_of(state, secret), state.indexes[ACL_POLICIES]
        if task is None:
            return NOT_FOUND
        known = self._tasks.get(task)
        if known is not None and known[0] == index:
            return known[1]
        names = (one.name for one in state.acl_policies.values() if task.fits(one))
        token = ACLToken(
            accessor_id=TASK_PREFIX + task.allocation_id,
            name=f"{task.job_id}/{task.group}/{task.task}",
            type=CLIENT,
            policies=tuple(sorted(names)),
        )
        resolved = self._resolve(state, token, task)
        if len(self._tasks) >= TOKENS_KEPT_MAX:
            self._tasks.clear()
        self._tasks[task] = (index, resolved)
        return resolved

    def _resolve(
        self, state: State, token: ACLToken, task: Claims | None = None
    ) -> Identity | Unresolved:
        if token.is_management:
            return Identity(token, MANAGEMENT)
        policies: list[Policy] = []
        for name in policy_names(state, token):
            policy = self.parsed(state.acl_policies[name])
            if isinstance(policy, RequestError):
                return Unresolved(
                    PERMISSION_DENIED, f"policy {name!r} cannot be used: {policy}"
                )
            policies.append(policy)
        if not policies and task is None:
            return Identity(token, NOTHING)
        return Identity(token, Permissions(policies, task=task))

    def parsed(self, record: ACLPolicy) -> Policy | RequestError:
        """Return the parsed policy, cached per record."""
        known = self._policies.get(record.name)
        if known is not None and known[0] is record:
            return known[1]
        policy: Policy | RequestError
        try:
            policy = parse_policy(record.rules)
        except RequestError as error:
            policy = error
        if len(self._policies) >= POLICIES_KEPT_MAX:
            self._policies.clear()
        self._policies[record.name] = (record, policy)
        return policy


def _is_current(state: State, cached: _CachedSecret, secret: str) -> bool:
    """Say whether a cache entry is current and belongs to this secret."""
    accessor_id, indexes = cached.accessor_id, state.indexes
    return (
        state.acl_tokens.get(accessor_id) is cached.token
        and state.acl_secrets.get(accessor_id) is cached.secret
        and indexes[ACL_POLICIES] == cached.policies_index
        and indexes[ACL_ROLES] == cached.roles_index
        and secret.isascii()
        and compare_digest(cached.secret.reveal(), secret)
    )


def nodes_with_secret(state: State, secret: str) -> list[NodeKey]:
    """Return the nodes with this SecretID, which identifies their agent.

    Call this only if no token has the secret. An agent's rights are set per route, not by policies.
    """
    return state.nodes_with_secret(secret_digest(secret)) if secret else []


def token_now(state: State, identity: Identity) -> ACLToken | None:
    """Return the caller's token as it is in this state, `None` if it is gone."""
    token = identity.token
    if not token.modify_index:
        return token  # anonymous and task tokens are not stored
    return state.acl_tokens.get(token.accessor_id)


def policy_names(state: State, token: ACLToken) -> list[str]:
    """Return the sorted names of the existing policies that a token has, directly or by a role."""
    names = set(token.policies or ())
    for link in token.roles or ():
        role = state.acl_roles.get(link.id)
        if role is not None:
            names |= {policy.name for policy in role.policies}
    return sorted(name for name in names if name in state.acl_policies)


def role_links(
    roles: Mapping[str, ACLRole], token: ACLToken
) -> tuple[RoleLink, ...] | None:
    """Return a token's existing roles, with their current names."""
    linked = [roles.get(link.id) for link in token.roles or ()]
    links = tuple(
        RoleLink(id=role.id, name=role.name) for role in linked if role is not None
    )
    return links or None
