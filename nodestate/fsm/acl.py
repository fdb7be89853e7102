"""ACL policies, tokens and roles.

Records are validated before they are proposed (`nodestate.acl.rules`); only checks that
need the state are made here. A policy's rules stay text, which each server parses itself,
so a change of the parser cannot make replicas differ.
"""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.formats.secret import Secret
from nodestate.fsm.registry import Decision, decides, evolves
from nodestate.fsm.state import ACL_POLICIES, ACL_ROLES, BOOTSTRAP_KEY, State
from nodestate.model.acl import (
    BOOTSTRAP_NAME,
    MANAGEMENT,
    TASK_PREFIX,
    ACLBootstrap,
    ACLPolicy,
    ACLRole,
    ACLToken,
    PolicyLink,
    RoleLink,
    policy_hash,
    role_hash,
    token_hash,
)
from nodestate.model.command import (
    AGENT_PREFIX,
    BootstrapACL,
    BootstrapByDigest,
    Command,
    DeletePolicies,
    DeleteRoles,
    DeleteTokens,
    ExpireTokens,
    Permit,
    RoleWrite,
    TokenWrite,
    UpsertPolicies,
    UpsertRoles,
    UpsertTokens,
)
from nodestate.model.event import (
    ACLBootstrapped,
    ACLDigestKept,
    ACLPolicyDeleted,
    ACLPolicyUpserted,
    ACLRoleDeleted,
    ACLRoleUpserted,
    ACLTokenDeleted,
    ACLTokenUpserted,
    Event,
    OneTimeTokenRemoved,
)
from nodestate.model.node_id import node_key
from nodestate.model.outcome import (
    ACL_BOOTSTRAP_DONE,
    ACL_BOOTSTRAP_WRONG_RESET,
    ACL_ROLE_NOT_FOUND,
    ACL_SECRET_IN_USE,
    OUTDATED_PERMIT,
    Accepted,
    RefusalCode,
    Refused,
    invalid,
)
from nodestate.model.text import Timestamp
from nodestate.model.versions import (
    ADMISSIONS_VERSION,
    PERMITS_VERSION,
    TASK_TOKENS_VERSION,
)

_SECRET_IN_USE: Final = Refused(RefusalCode.CONFLICT, ACL_SECRET_IN_USE)


# Policies


@decides(UpsertPolicies)
def decide_upsert_policies(
    state: State, command: UpsertPolicies, index: int
) -> list[Event]:
    return [
        ACLPolicyUpserted(_policy(state.acl_policies.get(policy.name), policy, index))
        for policy in command.policies
    ]


def _policy(known: ACLPolicy | None, policy: ACLPolicy, index: int) -> ACLPolicy:
    """Return the policy as it is stored, with its hash and indexes; `known` is the old record."""
    return replace(
        policy,
        hash=policy_hash(policy),
        create_index=index if known is None else known.create_index,
        modify_index=index,
    )


@decides(DeletePolicies)
def decide_delete_policies(
    state: State, command: DeletePolicies, _: int
) -> list[Event]:
    """Delete policies. An unknown name is no error, and still raises the table's index."""
    return [
        ACLPolicyDeleted(name, state.acl_policies.get(name))
        for name in dict.fromkeys(command.names)
    ]


# Tokens


@decides(UpsertTokens)
def decide_upsert_tokens(
    state: State, command: UpsertTokens, index: int
) -> Decision | Refused:
    """Create or update all of the tokens, or none if any is refused.

    The command is also refused if it has the same accessor or secret twice.
    """
    events: list[Event] = []
    accessor_ids: set[str] = set()
    secrets: set[Secret] = set()
    for write in command.tokens:
        accessor_id = write.token.accessor_id
        if accessor_id in accessor_ids or write.secret in secrets:
            return invalid(f"token {accessor_id}, or its secret, is there twice")
        token = _written_token(state, write, index)
        if isinstance(token, Refused):
            return token
        accessor_ids.add(accessor_id)
        if write.secret is not None:
            secrets.add(write.secret)
        events.append(ACLTokenUpserted(token, write.secret))
    ids = tuple(write.token.accessor_id for write in command.tokens)
    return Decision(events, Accepted(written_ids=ids))


def _written_token(state: State, write: TokenWrite, index: int) -> ACLToken | Refused:
    """Return the token as it will be stored, or why the write is refused.

    A write with a secret creates a token, and is refused if the accessor or the secret is in use.
    A write without a secret updates an existing token. Either is refused if it links to a role
    that does not exist.
    """
    known = state.acl_tokens.get(write.token.accessor_id)
    if write.secret is None:
        token = _changed_token(known, write.token)
    else:
        token = _new_token(state, write.token, write.secret, index)
    if isinstance(token, Refused):
        return token
    roles = _linked_roles(state, token.roles or ())
    if isinstance(roles, Refused):
        return roles
    token = replace(
        token, roles=roles or None, policies=token.policies or None, modify_index=index
    )
    return replace(token, hash=token_hash(token))


def _new_token(
    state: State, token: ACLToken, secret: Secret, index: int
) -> ACLToken | Refused:
    if token.accessor_id in state.acl_tokens:
        return Refused(
            RefusalCode.CONFLICT, f"token {token.accessor_id} already exists"
        )
    if state.acl_token_of(secret.reveal()) is not None:
        return _SECRET_IN_USE
    return replace(token, create_index=index)


def _changed_token(known: ACLToken | None, token: ACLToken) -> ACLToken | Refused:
    """Return `known` with the name, type, policies and roles of `token`.

    Refuse if there is no such token, if `is_global` differs, or if the expiration's TTL or time
    is given and differs.
    """
    accessor_id = token.accessor_id
    if known is None:
        return Refused(RefusalCode.NOT_FOUND, f"cannot find token {accessor_id}")
    if token.is_global != known.is_global:
        return invalid(f"cannot toggle global mode of {accessor_id}")
    if token.expiration_ttl not in {"", known.expiration_ttl}:
        return invalid("cannot update expiration TTL")
    if token.expiration_time.ns not in {0, known.expiration_time.ns}:
        return invalid("cannot update expiration time")
    return replace(
        known,
        name=token.name,
        type=token.type,
        policies=token.policies,
        roles=token.roles,
    )


def _linked_roles(
    state: State, links: Iterable[RoleLink]
) -> tuple[RoleLink, ...] | Refused:
    """Return the links with both id and name filled in, without duplicates.

    A link to a role that does not exist is refused.
    """
    linked: dict[str, RoleLink] = {}
    for link in links:
        role = (
            state.acl_roles.get(link.id) if link.id else state.acl_role_named(link.name)
        )
        if role is None:
            return invalid(f"cannot find role {link.id or link.name}")
        linked[role.id] = RoleLink(id=role.id, name=role.name)
    return tuple(linked.values())


@decides(DeleteTokens)
def decide_delete_tokens(
    state: State, command: DeleteTokens, _: int
) -> list[Event] | Refused:
    """Remove the tokens; if any of them does not exist, refuse and remove none."""
    accessor_ids = list(dict.fromkeys(command.accessor_ids))
    absent = [id_ for id_ in accessor_ids if id_ not in state.acl_tokens]
    if absent:
        return invalid(f"Cannot delete nonexistent tokens: {', '.join(absent)}")
    return [ACLTokenDeleted(state.acl_tokens[id_]) for id_ in accessor_ids]


@decides(ExpireTokens)
def decide_expire_tokens(state: State, command: ExpireTokens, _: int) -> list[Event]:
    """For each listed accessor, delete the token if it has expired.

    If only its one-time token has expired, remove just that.
    """
    events: list[Event] = []
    for accessor_id in dict.fromkeys(command.accessor_ids):
        token = state.acl_tokens.get(accessor_id)
        one_time = state.one_time_tokens.get(accessor_id)
        if token is not None and token.is_expired(command.at_ns):
            events.append(ACLTokenDeleted(token))
        elif one_time is not None and one_time.is_expired(command.at_ns):
            events.append(OneTimeTokenRemoved(accessor_id))
    return events


# Bootstrap


@decides(BootstrapACL)
def decide_bootstrap(
    state: State, command: BootstrapACL, index: int
) -> Decision | Refused:
    """Create the first management token.

    A further bootstrap is refused, unless `reset_index` is the `modify_index` of the stored
    bootstrap record.
    """
    known = state.acl_bootstrap.get(BOOTSTRAP_KEY)
    if known is not None and command.reset_index != known.modify_index:
        if command.reset_index == 0:
            return invalid(ACL_BOOTSTRAP_DONE.format(known.modify_index))
        return invalid(
            ACL_BOOTSTRAP_WRONG_RESET.format(command.reset_index, known.modify_index)
        )
    token = _bootstrap_token(command)
    written = _written_token(state, TokenWrite(token, command.secret), index)
    if isinstance(written, Refused):
        return written
    bootstrap = ACLBootstrap(
        accessor_id=command.accessor_id,
        create_index=index if known is None else known.create_index,
        modify_index=index,
    )
    events = (ACLTokenUpserted(written, command.secret), ACLBootstrapped(bootstrap))
    return Decision(events, Accepted(written_ids=(written.accessor_id,)))


@decides(BootstrapByDigest)
def decide_bootstrap_by_digest(
    state: State, command: BootstrapByDigest, index: int
) -> list[Event] | Refused:
    """Create the first management token from its secret's digest, unless ACLs are bootstrapped.

    If ACLs are bootstrapped already, write nothing and do not refuse. The record of the bootstrap
    survives the token's deletion and any restore, so a deleted token is not created again. Refuse
    if the accessor or the secret is in use.
    """
    if BOOTSTRAP_KEY in state.acl_bootstrap:
        return []
    accessor_id = command.accessor_id
    if accessor_id in state.acl_tokens:
        return Refused(RefusalCode.CONFLICT, f"token {accessor_id} already exists")
    if command.secret_sha256 in state.accessors_by_secret:
        return _SECRET_IN_USE
    token = replace(_bootstrap_token(command), create_index=index, modify_index=index)
    bootstrap = ACLBootstrap(
        accessor_id=accessor_id, create_index=index, modify_index=index
    )
    return [
        ACLTokenUpserted(replace(token, hash=token_hash(token)), None),
        ACLDigestKept(accessor_id, command.secret_sha256),
        ACLBootstrapped(bootstrap),
    ]


def _bootstrap_token(command: BootstrapACL | BootstrapByDigest) -> ACLToken:
    return ACLToken(
        accessor_id=command.accessor_id,
        name=BOOTSTRAP_NAME,
        type=MANAGEMENT,
        is_global=True,
        create_time=Timestamp(command.at_ns),
    )


# Roles


@decides(UpsertRoles)
def decide_upsert_roles(
    state: State, command: UpsertRoles, index: int
) -> Decision | Refused:
    """Create or update all of the roles, or none if any is refused.

    The command is also refused if it has the same id or name twice.
    """
    events: list[Event] = []
    ids: dict[str, None] = {}
    names: set[str] = set()
    for write in command.roles:
        role = _written_role(state, write, index)
        if isinstance(role, Refused):
            return role
        if role.id in ids or role.name in names:
            return invalid(f"role {role.id}, or its name, is there twice")
        ids[role.id] = None
        names.add(role.name)
        events.append(ACLRoleUpserted(role))
    return Decision(events, Accepted(written_ids=tuple(ids)))


def _written_role(state: State, write: RoleWrite, index: int) -> ACLRole | Refused:
    role = write.role
    known = state.acl_roles.get(role.id)
    if known is None and not write.is_new:
        return invalid(f"cannot find role {role.id}")
    if known is not None and write.is_new:
        return Refused(RefusalCode.CONFLICT, f"role {role.id} already exists")
    same_name = state.acl_role_named(role.name)
    if same_name is not None and same_name.id != role.id:
        return invalid(f"role with name {role.name} already exists")
    names = tuple(dict.fromkeys(link.name for link in role.policies))
    for name in names:
        if name not in state.acl_policies:
            return invalid(f"cannot find policy {name}")
    role = replace(
        role,
        policies=tuple(PolicyLink(name=name) for name in names),
        create_index=index if known is None else known.create_index,
        modify_index=index,
    )
    return replace(role, hash=role_hash(role))


@decides(DeleteRoles)
def decide_delete_roles(
    state: State, command: DeleteRoles, _: int
) -> list[Event] | Refused:
    """Remove the roles; if any of them does not exist, refuse and remove none."""
    ids = list(dict.fromkeys(command.ids))
    if any(id_ not in state.acl_roles for id_ in ids):
        return Refused(RefusalCode.NOT_FOUND, ACL_ROLE_NOT_FOUND)
    return [ACLRoleDeleted(state.acl_roles[id_]) for id_ in ids]


@evolves(ACLPolicyUpserted)
def evolve_policy_upserted(state: State, event: ACLPolicyUpserted) -> None:
    state.put(State.acl_policies, event.policy)


@evolves(ACLPolicyDeleted)
def evolve_policy_deleted(state: State, event: ACLPolicyDeleted) -> None:
    state.remove(State.acl_policies, event.name)


@evolves(ACLTokenUpserted)
def evolve_token_upserted(state: State, event: ACLTokenUpserted) -> None:
    state.put(State.acl_tokens, event.token)
    if event.secret is not None:
        state.put_at(State.acl_secrets, event.token.accessor_id, event.secret)


@evolves(ACLTokenDeleted)
def evolve_token_deleted(state: State, event: ACLTokenDeleted) -> None:
    state.remove(State.acl_tokens, event.token.accessor_id)
    state.remove(State.acl_secrets, event.token.accessor_id)
    state.remove(State.acl_digests, event.token.accessor_id)
    state.remove(State.one_time_tokens, event.token.accessor_id)


@evolves(ACLDigestKept)
def evolve_digest_kept(state: State, event: ACLDigestKept) -> None:
    state.put_at(State.acl_digests, event.accessor_id, event.secret_sha256)


@evolves(ACLBootstrapped)
def evolve_bootstrapped(state: State, event: ACLBootstrapped) -> None:
    state.put(State.acl_bootstrap, event.bootstrap)


@evolves(ACLRoleUpserted)
def evolve_role_upserted(state: State, event: ACLRoleUpserted) -> None:
    state.put(State.acl_roles, event.role)


@evolves(ACLRoleDeleted)
def evolve_role_deleted(state: State, event: ACLRoleDeleted) -> None:
    state.remove(State.acl_roles, event.role.id)


# Permits
#
# A server checks permission on its own replica, which may be out of date by the time the
# command is applied. So the command carries the ACL indexes that the check saw. If they
# have moved, it is refused and the proposer checks again.

OUTDATED: Final = Refused(RefusalCode.OUTDATED_PERMIT, OUTDATED_PERMIT)


def knows_permit(state: State, accessor_id: str) -> bool:
    """Say whether the state's version supports permits for this kind of caller.

    Permits for agents and for tasks came with later versions than those for ACL tokens.
    """
    if accessor_id.startswith(TASK_PREFIX):
        return state.version >= TASK_TOKENS_VERSION
    return state.version >= PERMITS_VERSION or not accessor_id.startswith(AGENT_PREFIX)


def permit_of(state: State, accessor_id: str) -> Permit:
    """Return the two current indexes that a caller's permissions depend on.

    The first index is the `modify_index` of the caller's token. For an agent it is the node's
    `create_index`, and for a task the allocation's. It is 0 once the token is deleted, the node is
    purged or the allocation has ended, so that earlier permits no longer match.

    The second index is that of the last change of policies or roles. It is 0 for management tokens
    and agents, which do not depend on policies.
    """
    if accessor_id.startswith(AGENT_PREFIX):
        return Permit(
            _node_create_index(state, accessor_id.removeprefix(AGENT_PREFIX)), 0
        )
    token = state.acl_tokens.get(accessor_id)
    token_index = 0 if token is None else token.modify_index
    if token is not None and token.is_management:
        return Permit(token_index, 0)
    if token is None and accessor_id.startswith(TASK_PREFIX):
        allocation = state.allocations.get(accessor_id.removeprefix(TASK_PREFIX))
        if allocation is not None:
            if state.version >= ADMISSIONS_VERSION:
                has_ended = allocation.is_client_terminal
            else:
                has_ended = allocation.is_terminal
            if not has_ended:
                token_index = allocation.create_index
    indexes = state.indexes
    return Permit(token_index, max(indexes[ACL_POLICIES], indexes[ACL_ROLES]))


def _node_create_index(state: State, node_id: str) -> int:
    """Return the node's `create_index`, 0 if there is no such node."""
    try:
        node = state.node(node_key(node_id))
    except RequestError:
        return 0
    return 0 if node is None else node.create_index


def is_outdated(state: State, command: Command) -> bool:
    """Say whether the caller's permit (`permit_of`) has changed since the permission check.

    A command that carries no permit is never outdated.
    """
    permit = command.permit
    return permit is not None and permit != permit_of(state, command.asked_by)
