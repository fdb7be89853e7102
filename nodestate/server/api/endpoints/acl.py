"""Serves `/v1/acl/…`: the bootstrap, and the reads and writes of tokens, policies and roles."""

import json
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from nodestate.acl import rules
from nodestate.acl.permissions import Identity, policy_names, token_now
from nodestate.acl.policies import (
    GRANTABLE,
    VARIABLE_DESTROY,
    VARIABLE_LIST,
    VARIABLE_READ,
    VARIABLE_WRITE,
    Capability,
    Policy,
)
from nodestate.acl.rules import (
    Expiry,
    PolicyAnswer,
    PolicyStub,
    TokenAnswer,
    TokenStub,
    plan_expiry,
    policy_answer,
    policy_stub,
    token_answer,
)
from nodestate.clock import Pace
from nodestate.errors import NoLeaderError, OutcomeUnknownError, RequestError
from nodestate.formats.secret import Secret
from nodestate.formats.texts import BYTE_ORDER_MARK
from nodestate.fsm.namespaces import all_namespaces
from nodestate.fsm.state import (
    ACL_POLICIES,
    ACL_ROLES,
    ACL_TOKENS,
    BOOTSTRAP_KEY,
    State,
)
from nodestate.languages.query.paging import parse_record_token
from nodestate.model.acl import (
    ALL_JOBS,
    ANONYMOUS_POLICY,
    CLIENT,
    ACLPolicy,
    ACLRole,
    ACLToken,
    JobACL,
    PolicyLink,
    RoleLink,
    canonical_uuid,
)
from nodestate.model.command import (
    BootstrapACL,
    DeletePolicies,
    DeleteRoles,
    DeleteTokens,
    RoleWrite,
    TokenWrite,
    UpsertPolicies,
    UpsertRoles,
    UpsertTokens,
)
from nodestate.model.decoding import INTEGER_MAX, INTEGER_MIN
from nodestate.model.node_id import record_id, record_id_prefix
from nodestate.model.outcome import (
    ACL_BOOTSTRAP_DONE,
    ACL_BOOTSTRAP_WRONG_RESET,
    ACL_POLICY_NOT_FOUND,
    ACL_ROLE_NOT_FOUND,
    ACL_TOKEN_NOT_FOUND,
    Accepted,
    ReadResetFile,
    ResetFileAnswer,
)
from nodestate.model.text import (
    NANOSECONDS,
    Timestamp,
    excerpt,
    format_duration,
    parse_duration_ns,
)
from nodestate.server.api import call as api_call, request, views
from nodestate.server.api.call import (
    HttpCall,
    check_enabled,
    denied,
    filter_of,
    index_line,
    list_by_name,
    read_headers,
    read_list,
    select_page,
    text_reply,
    written,
)
from nodestate.server.api.filtered import FilteredToken
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import (
    DELETES,
    NOTHING,
    READING,
    READS,
    WRITES,
    Route,
    indexless_read,
    list_of,
    read_of,
    switch,
    write_of,
)
from nodestate.server.calls.audit import Audit
from nodestate.server.calls.authorization import authorize_if, make_current
from nodestate.server.calls.caller import ask_leader
from nodestate.server.calls.options import ReadOptions
from nodestate.server.calls.permissions import ANY_TOKEN, MANAGEMENT, OPEN
from nodestate.server.calls.waiting import wait_until_fresh, wait_until_past
from nodestate.watches.watch import WatchKey, record_key, table_key
from nodestate.wire.acl import (
    BootstrapSent,
    PermissionsShown,
    PolicySent,
    RoleSent,
    TokenSent,
)
from nodestate.wire.problems import NO_LEADER, Problem, ProblemError

# Tokens. A secret appears only in the answer for a single token, which only its holder
# or a management token gets.

OTHER_TOKEN: Final = "ACL token accessor does not match request path"  # noqa: S105  a text
BAD_TTL: Final = (
    'ExpirationTTL must be a duration, such as "1h", or nanoseconds as an integer'
)
READ: Final = "acl token"
WRITE: Final = "token"
"""`READ` and `WRITE` begin the error texts for an accessor that is not a UUID."""


async def _begin_read(call: HttpCall) -> ReadOptions:
    """Require ACLs to be on, wait for a fresh replica, and return the options."""
    options = call.read_options()
    check_enabled(call)
    await wait_until_fresh(call, options)
    return options


# Read


async def list_tokens(call: HttpCall) -> Reply:
    """Answer `GET /v1/acl/tokens`."""
    options = call.read_options()
    check_enabled(call)
    query = call.query
    wanted = filter_of(query.get("filter", ""), FilteredToken)
    is_global_only = request.read_flag(query, "global")

    def is_wanted(token: ACLToken) -> bool:
        is_in_scope = token.is_global or not is_global_only
        return is_in_scope and (wanted is None or wanted.matches(token))

    selection = select_page(
        query,
        prefix=record_id_prefix(query.get("prefix", ""), READ),
        token=parse_record_token(query.get("next_token", "")),
        is_wanted=is_wanted if wanted or is_global_only else None,
    )
    await wait_until_fresh(call, options)
    return await read_list(call, options, views.ACL_TOKENS, selection)


async def read_token(call: HttpCall) -> Reply:
    """Answer `GET /v1/acl/token/:accessor`; only management tokens get a 404.

    A read of another token than the caller's own is always linearizable, even with `?stale`: a
    lagging server might not know that the caller's rights were revoked.
    """
    options = await _begin_read(call)
    await authorize_if(call, _check_may_read)
    accessor_id = record_id(call.id_text, READ)
    backend = call.backend

    def current_index(state: State) -> int:
        token = state.acl_tokens.get(accessor_id)
        index = state.record_index(ACL_TOKENS, token)
        if token is None or not token.roles:
            return index
        return max(index, state.table_index(ACL_ROLES))

    if options.index:
        watched = record_key(ACL_TOKENS, accessor_id)
        await wait_until_past(
            call, options, watched, current_index, table_key(ACL_ROLES)
        )
    if call.identity().token.accessor_id != accessor_id:
        call.restart_clock()
        await make_current(call)
    state = backend.view.state()
    token = state.acl_tokens.get(accessor_id)
    headers = read_headers(call, options, current_index(state))
    if token is None:
        if not call.identity().token.is_management:
            raise denied()
        return text_reply(404, ACL_TOKEN_NOT_FOUND, headers)
    return call.json(token_answer(state, token), headers=headers)


def _check_may_read(call: HttpCall) -> None:
    own = call.identity().token
    if not own.is_management and own.accessor_id != _canonical(call.id_text):
        raise denied()


async def read_own_token(call: HttpCall) -> Reply:
    """Answer `GET /v1/acl/token/self`, also without a token, and without ACLs."""
    options = call.read_options()
    await wait_until_fresh(call, options)
    backend = call.backend
    token = call.identity().token
    state = backend.view.state()
    index = token.modify_index or views.ACL_TOKENS.index(state)
    headers = read_headers(call, options, index)
    return call.json(token_answer(state, token), headers=headers)


async def read_permissions(call: HttpCall) -> Reply:
    """Answer `GET /v1/acl/permissions`, also without a token, and without ACLs."""
    await api_call.begin_read(call)
    state = call.backend.view.state()
    token, may = call.identity()
    pools = [pool.name for pool in state.all_node_pools()]
    of_variables = (VARIABLE_LIST, VARIABLE_READ, VARIABLE_WRITE, VARIABLE_DESTROY)
    shown = PermissionsShown(
        acls_enabled=call.backend.has_acls,
        accessor_id=token.accessor_id,
        name=token.name,
        management=may.is_management,
        node=_level(reads=may.allows_node_read, writes=may.allows_node_write),
        agent=_level(reads=may.allows_agent_read, writes=may.allows_agent_write),
        operator=_level(
            reads=may.allows_operator_read, writes=may.allows_operator_write
        ),
        namespaces=_granted(
            "namespace", sorted(all_namespaces(state)), may.allows_namespace
        ),
        node_pools=_granted("node_pool", pools, may.allows_node_pool),
        variables=tuple(one for one in of_variables if may.allows_some_variable(one)),
    )
    return call.json(shown)


def _level(*, reads: bool, writes: bool) -> str:
    if writes:
        return "write"
    return "read" if reads else ""


def _granted(
    kind: str, names: Iterable[str], allows: Callable[[str, Capability], bool]
) -> dict[str, tuple[str, ...]]:
    return {
        name: granted
        for name in names
        if (granted := tuple(one for one in GRANTABLE[kind] if allows(name, one)))
    }


def _canonical(text: str) -> str:
    """Normalise a UUID; return any other text unchanged."""
    return canonical_uuid(text) or text


# Write


async def write_token(call: HttpCall) -> Reply:
    """Answer `PUT /v1/acl/token[/:accessor]`; an existing accessor makes it an update."""
    check_enabled(call)
    sent = call.decoded(TokenSent, partial(rules.check_link_count, "token", "roles"))
    await call.prepare_write()
    if call.id_text and _canonical(sent.accessor_id) != _canonical(call.id_text):
        raise RequestError(OTHER_TOKEN)
    for link in sent.roles or ():
        # The `ID` decides, so whoever changes only the `Name` would keep the former role's rights.
        # A name that no role has may be from before a renaming.
        named = call.backend.view.state().acl_role_named(link.name)
        if link.id and named is not None and named.id != link.id:
            raise RequestError(f"Roles: {excerpt(link.name)} has another ID")
    now_ns = call.backend.clock.now_ns()
    command = UpsertTokens(at_ns=now_ns, tokens=(_token_write(call, sent, now_ns),))
    accepted = await call.propose(command)
    known = call.backend.view.state().acl_policies
    missing = sorted(one for one in {*(sent.policies or ())} if one not in known)
    for name in missing[: rules.DOUBTS_SHOWN_MAX]:
        shown = excerpt(name, api_call.NAME_CHARACTERS_MAX)
        call.warn(f"policy {shown} does not exist, and grants nothing until it does")
    return shown_token(call, accepted)


def shown_token(call: HttpCall, accepted: Accepted) -> Reply:
    """Answer a write of a token with that token, as it is in the state now.

    The write's outcome has only the accessor id. So a request that repeats an idempotency key also
    gets the token as it is now, or a 404 if the token has been deleted.
    """
    state = call.backend.view.state()
    (accessor_id,) = accepted.written_ids
    token = state.acl_tokens.get(accessor_id)
    if token is None:
        raise ProblemError(Problem(404, ACL_TOKEN_NOT_FOUND))
    answer = token_answer(state, token)
    return call.json(answer, headers=index_line(accepted.index))


def _token_write(call: HttpCall, sent: TokenSent, now_ns: int) -> TokenWrite:
    """Validate a token that was sent, and fill in its times, and a new token's id and secret."""
    ttl_ns = _ttl_ns(sent.expiration_ttl)
    token = ACLToken(
        name=sent.name,
        type=sent.type,
        policies=tuple(sent.policies) if sent.policies else None,
        is_global=sent.is_global,
        roles=tuple(RoleLink(id=link.id, name=link.name) for link in sent.roles or ())
        or None,
        create_time=Timestamp(now_ns),
    )
    if not sent.accessor_id:
        if sent.secret_id:
            raise RequestError("SecretID needs AccessorID, to import a token")
        secret = Secret(call.backend.ids.new_id())
        accessor_id = call.backend.ids.new_id()
        return TokenWrite(_new_token(call, token, accessor_id, sent, ttl_ns), secret)
    accessor_id = record_id(sent.accessor_id, WRITE)
    chosen = canonical_uuid(sent.secret_id) or ""
    state = call.backend.view.state()
    known = state.acl_tokens.get(accessor_id)
    is_imported = bool(chosen) and sent.type == CLIENT and not call.id_text
    if is_imported and known is None:
        # Import a token with its secret. The update route does not import, because an update could
        # then resurrect a token that was just deleted.
        return TokenWrite(
            _new_token(call, token, accessor_id, sent, ttl_ns), Secret(chosen)
        )
    if sent.secret_id and known is not None and state.acl_token_of(chosen) != known:
        raise RequestError("the SecretID of a token cannot be changed")
    changed = replace(
        token,
        accessor_id=accessor_id,
        expiration_time=sent.expiration_time,
        expiration_ttl=_shown_ttl(ttl_ns),
    )
    rules.check_token(changed)
    return TokenWrite(changed)


def _new_token(
    call: HttpCall, token: ACLToken, accessor_id: str, sent: TokenSent, ttl_ns: int
) -> ACLToken:
    config = call.backend.config
    expiry: Expiry = plan_expiry(
        ttl_ns,
        sent.expiration_time,
        token.create_time.ns,
        least_ns=round(config.acl_token_ttl_s_min * NANOSECONDS),
        most_ns=round(config.acl_token_ttl_s_max * NANOSECONDS),
    )
    rules.check_token(token, *expiry.problems)
    # A token that was read has both, and is imported with its `AccessorID`.
    if ttl_ns and sent.expiration_time.ns and not sent.accessor_id:
        raise RequestError("ExpirationTTL and ExpirationTime exclude each other")
    return replace(
        token,
        accessor_id=accessor_id,
        expiration_time=expiry.time,
        expiration_ttl=expiry.ttl,
    )


def _ttl_ns(sent: Any) -> int:
    """Parse a TTL given as a Go duration or as nanoseconds; 0 is none."""
    if sent is None or sent == "":
        return 0
    if isinstance(sent, int) and not isinstance(sent, bool):
        return max(min(sent, INTEGER_MAX), INTEGER_MIN)
    if isinstance(sent, str):
        try:
            return parse_duration_ns(sent)
        except ValueError:
            pass
    raise RequestError(BAD_TTL)


def _shown_ttl(ttl_ns: int) -> str:
    """Format a TTL like a stored token's, so that the two compare equal."""
    if ttl_ns < 0:
        return f"-{format_duration(-ttl_ns)}"
    return format_duration(ttl_ns) if ttl_ns else ""


async def delete_token(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/acl/token/:accessor`."""
    check_enabled(call)
    await call.prepare_write()
    command = DeleteTokens(
        at_ns=call.backend.clock.now_ns(),
        accessor_ids=(record_id(call.id_text, WRITE),),
    )
    return written((await call.propose(command)).index)


# Bootstrap

INVALID_SECRET: Final = "invalid acl token"  # noqa: S105  a text
BOOTSTRAPPED_BY_SETTING: Final = (
    "ACL bootstrap already done, by the setting acl_bootstrap_sha256: "
    "'nodestate cluster init' wrote the token into admin.env"
)


async def bootstrap(call: HttpCall) -> Reply:
    """Answer `PUT /v1/acl/bootstrap`; a second bootstrap's refusal names the reset index."""
    check_enabled(call)
    chosen = _chosen_secret(call)
    await call.prepare_write()
    reset_index = await _reset_index(call, chosen)
    ids = call.backend.ids
    command = BootstrapACL(
        at_ns=call.backend.clock.now_ns(),
        accessor_id=ids.new_id(),
        secret=Secret(chosen or ids.new_id()),
        reset_index=reset_index,
    )
    accepted = await call.propose(command)
    if call.is_replayed and not chosen:
        # An idempotency key is not a secret, and this route needs no token: guessing
        # the first request's key must not reveal the management token.
        raise _already_bootstrapped(call.backend.view.state())
    return shown_token(call, accepted)


def _chosen_secret(call: HttpCall) -> str:
    """Return the secret in the body, or "" to have one generated."""
    try:
        sent = call.optional_body(BootstrapSent)
    except RequestError as error:
        raise RequestError(f"failed to decode request body: {error}") from None
    if not sent.bootstrap_secret:
        return ""
    chosen = canonical_uuid(sent.bootstrap_secret)
    if chosen is None:
        raise RequestError(INVALID_SECRET)
    return chosen


async def _reset_index(call: HttpCall, chosen: str) -> int:
    """Return the index in the leader's reset file, or 0 before the first bootstrap.

    An operator writes that file to allow another bootstrap. A request that cannot succeed is
    refused here, so that anonymous callers cannot fill the log. A caller that sends the bootstrap
    token's secret as `chosen` is not refused: it may be retrying after a lost answer.
    """
    state = call.backend.view.state()
    known = state.acl_bootstrap.get(BOOTSTRAP_KEY)
    if known is None:
        if call.backend.config.acl_bootstrap_sha256:
            raise RequestError(BOOTSTRAPPED_BY_SETTING)
        return 0
    reset_index = await _read_reset_file(call)
    holder = state.acl_token_of(chosen)
    is_holder = holder is not None and holder.accessor_id == known.accessor_id
    if reset_index == known.modify_index or is_holder:
        return reset_index
    if reset_index == 0:
        raise _already_bootstrapped(state)
    raise RequestError(
        ACL_BOOTSTRAP_WRONG_RESET.format(reset_index, known.modify_index)
    )


async def _read_reset_file(call: HttpCall) -> int:
    try:
        answer = await ask_leader(
            call.backend, ReadResetFile(), deadline_s=call.remaining_s()
        )
    except OutcomeUnknownError:
        # Only a read failed, so the write's outcome is not in doubt.
        raise NoLeaderError(NO_LEADER) from None
    if isinstance(answer, ResetFileAnswer):
        return answer.reset_index
    raise NoLeaderError(NO_LEADER)


def _already_bootstrapped(state: State) -> RequestError:
    known = state.acl_bootstrap.get(BOOTSTRAP_KEY)
    index = 0 if known is None else known.modify_index
    return RequestError(ACL_BOOTSTRAP_DONE.format(index))


# Policies. A client token sees only its own policies and `anonymous`.

OTHER_POLICY: Final = "ACL policy name does not match request path"
SELF: Final = "self"
"""The name that stands for the caller's own policies."""


# Read


async def list_policies(call: HttpCall) -> Reply:
    """Answer `GET /v1/acl/policies`."""
    check_enabled(call)
    reply = await list_by_name(views.ACL_POLICIES, call)
    if call.identity().permissions.is_management:
        pace = Pace(call.backend.clock)
        for policy in list(call.backend.view.state().acl_policies.values()):
            _warn_of(call, policy, _doubts(call, policy))
            await pace.pause_if_due()
    return reply


def _doubts(call: HttpCall, stored: ACLPolicy) -> list[str]:
    parsed = call.backend.resolver.parsed(stored)
    return rules.doubts_about(stored, parsed) if isinstance(parsed, Policy) else []


def _warn_of(call: HttpCall, policy: ACLPolicy, doubts: list[str]) -> None:
    for doubt in doubts[: rules.DOUBTS_SHOWN_MAX]:
        call.warn(f"policy {json.dumps(policy.name)}: {doubt}")


async def read_policy(call: HttpCall) -> Reply:
    """Answer `GET /v1/acl/policy/:name`; `self` lists the caller's policies."""
    options = await _begin_read(call)
    name, backend = call.id_text, call.backend
    if name == SELF:
        return await _list_own_policies(call, options)
    _check_visible(backend.view.state(), call.identity(), name)
    state, headers = await api_call.read(
        call,
        options,
        lambda state: state.record_index(ACL_POLICIES, state.acl_policies.get(name)),
        record_key(ACL_POLICIES, name),
    )
    _check_visible(state, call.identity(), name)
    policy = state.acl_policies.get(name)
    if policy is None:
        return text_reply(404, ACL_POLICY_NOT_FOUND, headers)
    _warn_of(call, policy, _doubts(call, policy))
    return call.json(policy_answer(policy), headers=headers)


async def _list_own_policies(call: HttpCall, options: ReadOptions) -> Reply:
    def index(state: State) -> int:
        token = token_now(state, call.identity())
        own_index = 0 if token is None else token.modify_index
        return max(own_index, *map(state.table_index, (ACL_POLICIES, ACL_ROLES)))

    watched = map(table_key, (ACL_POLICIES, ACL_ROLES, ACL_TOKENS))
    state, headers = await api_call.read(call, options, index, *watched)
    identity = call.identity()
    token = None if identity.token.is_management else token_now(state, identity)
    names = [] if token is None else policy_names(state, token)
    stubs = [policy_stub(state.acl_policies[name]) for name in names]
    return call.json(stubs, headers=headers)


def _check_visible(state: State, identity: Identity, name: str) -> None:
    """Refuse a caller who may not read the named policy, whether the policy exists or not."""
    if identity.token.is_management or name == ANONYMOUS_POLICY:
        return
    token = token_now(state, identity)
    is_own = token is not None and (
        name in (token.policies or ()) or name in policy_names(state, token)
    )
    if not is_own:
        raise denied()


# Write


async def write_policy(call: HttpCall) -> Reply:
    """Answer `PUT /v1/acl/policy/:name`."""
    check_enabled(call)
    sent = call.decoded(PolicySent)
    await call.prepare_write()
    if sent.name != call.id_text:
        raise RequestError(OTHER_POLICY)
    scope = msgspec.structs.asdict(sent.job_acl) if sent.job_acl else {}
    text = sent.rules.removeprefix(BYTE_ORDER_MARK)
    policy = ACLPolicy(
        name=sent.name,
        description=sent.description,
        rules=text,
        job_acl=JobACL(**scope) if any(scope.values()) else None,
    )
    if scope.get("job_id") == ALL_JOBS:
        policy = msgspec.structs.replace(policy, is_for_all_jobs=True)
    known = call.backend.view.state().acl_policies.get(policy.name)
    _warn_of(call, policy, rules.check_policy(policy, known))
    command = UpsertPolicies(
        at_ns=call.backend.clock.now_ns(),
        policies=(policy,),
    )
    return written((await call.propose(command)).index)


async def delete_policy(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/acl/policy/:name`; a missing policy is no error."""
    check_enabled(call)
    await call.prepare_write()
    name = call.id_text
    if not rules.is_key(name):
        raise RequestError(rules.invalid_name(name))
    command = DeletePolicies(
        at_ns=call.backend.clock.now_ns(),
        names=(name,),
    )
    return written((await call.propose(command)).index)


# Roles. A client token sees only its own roles.

OTHER_ROLE: Final = "ACL role ID does not match request path"
INVALID_ID: Final = "invalid ACL role ID: it must be a UUID"


# Read


async def list_roles(call: HttpCall) -> Reply:
    """Answer `GET /v1/acl/roles`."""
    check_enabled(call)
    return await list_by_name(views.ACL_ROLES, call, as_key=str.lower)


async def read_role(call: HttpCall) -> Reply:
    """Answer `GET /v1/acl/role/:id`; only management tokens get a 404."""
    id_ = _canonical(call.id_text)
    return await _read_role(
        call, lambda state: state.acl_roles.get(id_), record_key(ACL_ROLES, id_)
    )


async def read_named_role(call: HttpCall) -> Reply:
    """Answer `GET /v1/acl/role/name/:name`."""
    name = call.id_text
    # A name may pass from one role to another, so every change of the table counts.
    return await _read_role(
        call, lambda state: state.acl_role_named(name), table_key(ACL_ROLES)
    )


async def _read_role(
    call: HttpCall, find: Callable[[State], ACLRole | None], watched: WatchKey
) -> Reply:
    options = await _begin_read(call)
    _check_role_visible(call.backend.view.state(), call.identity(), find)
    state, headers = await api_call.read(
        call, options, lambda state: state.record_index(ACL_ROLES, find(state)), watched
    )
    _check_role_visible(state, call.identity(), find)
    role = find(state)
    if role is None:
        return text_reply(404, ACL_ROLE_NOT_FOUND, headers)
    return call.json(role, headers=headers)


def _check_role_visible(
    state: State, identity: Identity, find: Callable[[State], ACLRole | None]
) -> None:
    """Refuse a caller who may not read the role, whether the role exists or not."""
    if identity.token.is_management:
        return
    role, token = find(state), token_now(state, identity)
    id_ = "" if role is None else role.id
    links = () if token is None else token.roles or ()
    if not any(link.id == id_ for link in links):
        raise denied()


# Write


async def write_role(call: HttpCall) -> Reply:
    """Answer `PUT /v1/acl/role[/:id]`; an existing id makes it an update."""
    check_enabled(call)
    sent = call.decoded(RoleSent, partial(rules.check_link_count, "role", "policies"))
    await call.prepare_write()
    if call.id_text and sent.id.lower() != call.id_text.lower():
        raise RequestError(OTHER_ROLE)
    backend = call.backend
    role = ACLRole(
        id=_id_of(sent.id) or backend.ids.new_id(),
        name=sent.name,
        description=sent.description,
        policies=tuple(PolicyLink(name=link.name) for link in sent.policies or ()),
    )
    rules.check_role(role)
    command = UpsertRoles(
        at_ns=backend.clock.now_ns(),
        roles=(RoleWrite(role, is_new=not sent.id),),
    )
    accepted = await call.propose(command)
    (id_,) = accepted.written_ids
    known = backend.view.state().acl_roles.get(id_)
    if known is None:
        # A replayed request whose role has since been deleted.
        raise ProblemError(Problem(404, ACL_ROLE_NOT_FOUND))
    return call.json(known, headers=index_line(accepted.index))


async def delete_role(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/acl/role/:id`."""
    check_enabled(call)
    await call.prepare_write()
    command = DeleteRoles(
        at_ns=call.backend.clock.now_ns(),
        ids=(_id_of(call.id_text),),
    )
    return written((await call.propose(command)).index)


def _id_of(text: str) -> str:
    """Normalise a role id; "" stays ""."""
    if not text:
        return ""
    id_ = canonical_uuid(text)
    if id_ is None:
        raise RequestError(INVALID_ID)
    return id_


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/acl/bootstrap",
        "acl.bootstrap",
        bootstrap,
        OPEN,
        write_of(
            "Bootstrap ACLs",
            TokenAnswer,
            body=BootstrapSent,
            is_body_required=False,
        ),
    ),
    Route(
        READS,
        "/v1/acl/permissions",
        "acl.permissions",
        read_permissions,
        ANY_TOKEN,
        indexless_read("Read the caller's permissions", PermissionsShown, *READING),
    ),
    Route(
        READS,
        "/v1/acl/policies",
        "acl.policies",
        list_policies,
        ANY_TOKEN,
        list_of("List policies", list[PolicyStub]),
    ),
    Route(
        READS,
        "/v1/acl/policy/:id",
        "acl.policy_read",
        read_policy,
        ANY_TOKEN,
        read_of(
            "Read a policy, or for `self` list what is in force",
            (PolicyAnswer, list[PolicyStub]),
        ),
        missing_id="Missing Policy Name",
    ),
    Route(
        WRITES,
        "/v1/acl/policy/:id",
        "acl.policy_write",
        write_policy,
        MANAGEMENT,
        write_of("Write a policy", NOTHING, body=PolicySent),
    ),
    Route(
        DELETES,
        "/v1/acl/policy/:id",
        "acl.policy_delete",
        delete_policy,
        MANAGEMENT,
        write_of("Delete a policy", NOTHING),
    ),
    Route(
        READS,
        "/v1/acl/tokens",
        "acl.tokens",
        list_tokens,
        MANAGEMENT,
        list_of(
            "List tokens",
            list[TokenStub],
            switch("global", "Only global tokens."),
        ),
    ),
    Route(
        WRITES,
        "/v1/acl/token",
        "acl.token_create",
        write_token,
        MANAGEMENT,
        write_of("Make a token", TokenAnswer, body=TokenSent),
    ),
    Route(
        READS,
        "/v1/acl/token/self",
        "acl.token_self",
        read_own_token,
        ANY_TOKEN,
        replace(read_of("Read the caller's token", TokenAnswer), ignores_index=True),
    ),
    Route(
        READS,
        "/v1/acl/token/:id",
        "acl.token_read",
        read_token,
        ANY_TOKEN,
        read_of("Read a token", TokenAnswer),
        missing_id="Missing Token Accessor",
        audit=Audit.SECRETS,
    ),
    Route(
        WRITES,
        "/v1/acl/token/:id",
        "acl.token_update",
        write_token,
        MANAGEMENT,
        write_of("Change a token", TokenAnswer, body=TokenSent),
    ),
    Route(
        DELETES,
        "/v1/acl/token/:id",
        "acl.token_delete",
        delete_token,
        MANAGEMENT,
        write_of("Delete a token", NOTHING),
    ),
    Route(
        READS,
        "/v1/acl/roles",
        "acl.roles",
        list_roles,
        ANY_TOKEN,
        list_of("List roles", list[ACLRole]),
    ),
    Route(
        WRITES,
        "/v1/acl/role",
        "acl.role_create",
        write_role,
        MANAGEMENT,
        write_of("Make a role", ACLRole, body=RoleSent),
    ),
    Route(
        READS,
        "/v1/acl/role/name/:id",
        "acl.role_read_named",
        read_named_role,
        ANY_TOKEN,
        read_of("Read a role by its name", ACLRole),
        missing_id="missing ACL role name",
    ),
    Route(
        READS,
        "/v1/acl/role/:id",
        "acl.role_read",
        read_role,
        ANY_TOKEN,
        read_of("Read a role", ACLRole),
        missing_id="missing ACL role ID",
    ),
    Route(
        WRITES,
        "/v1/acl/role/:id",
        "acl.role_update",
        write_role,
        MANAGEMENT,
        write_of("Change a role", ACLRole, body=RoleSent),
    ),
    Route(
        DELETES,
        "/v1/acl/role/:id",
        "acl.role_delete",
        delete_role,
        MANAGEMENT,
        write_of("Delete a role", NOTHING),
    ),
)
