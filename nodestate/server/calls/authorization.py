"""Checks a caller's permission, although this server's copy of the ACLs may lag.

A refusal is checked again after catching up with the leader, so a token that was just made on
another server works here. If this server cannot catch up, the answer is a 503 and no refusal.

A permission that was revoked on the leader but not yet here does no harm. A write carries the
ACL indexes at which it was permitted, and the state machine refuses the write if they have
changed. Reads that do not opt out, actions that write no log entry, and writes by a node's SecretID
are checked after catching up.
"""

from collections.abc import Callable, Iterable
from hmac import compare_digest
from typing import Any, Final

from nodestate.acl.tasks import is_task_token
from nodestate.errors import (
    BehindError,
    NoLeaderError,
    OutcomeUnknownError,
    PermissionDeniedError,
)
from nodestate.fsm.state import State
from nodestate.model.acl import canonical_uuid, secret_digest
from nodestate.model.command import SERVER, BootstrapByDigest
from nodestate.model.node import NodeKey
from nodestate.model.outcome import Refused
from nodestate.model.text import parse_bool
from nodestate.server.calls.caller import Caller
from nodestate.server.calls.permissions import NODE_READ_OR_AGENT, NODE_WRITE, Need
from nodestate.server.calls.problems import NOT_CURRENT, refused
from nodestate.server.calls.waiting import (
    wait_until_linearizable,
    wait_until_recovered,
    why_behind,
)
from nodestate.wire.problems import NO_LEADER, ProblemError

FRESH_S_MAX: Final = 1.0
"""How long a refusal may wait for this server to catch up with the leader."""


async def authorize(call: Caller, need: Need) -> None:
    """Identify the caller, and raise unless the caller has the permission `need`.

    A refusal is checked again after catching up with the leader; see `_catch_up_for_refusal`.

    A granted permission is checked again after catching up in two cases: the need `is_exclusive`,
    or an agent writes with only its node's SecretID. A failure to catch up then raises
    `NoLeaderError`. A `?stale` read skips this second check.

    The first use of the token of `acl_bootstrap_sha256` bootstraps the ACLs, and so writes a log
    entry.
    """
    try:
        call.permit(need)
    except ProblemError, PermissionDeniedError:
        if not _may_be_known_elsewhere(call):
            raise
        # After its start, a server may lack every token until it has recovered its state.
        # Wait for the recovery instead of answering 403.
        await wait_until_recovered(call)
        if _shows_first_token(call):
            await _bootstrap_by_digest(call)
        else:
            await _catch_up_for_refusal(call)
    else:
        is_exclusive = need.is_exclusive or call.is_agents_change()
        if not is_exclusive or _is_stale_read(call):
            return
        await make_fresh(call)
    call.permit(need)


async def authorize_if(call: Caller, check: Callable[[Any], None]) -> None:
    """Run a permission check that needs the record or the body, and keep it for `permit_again`.

    `check` gets the call, and refuses by raising. After a refusal, this server catches up with
    the leader and checks once more; see `_catch_up_for_refusal`.
    """
    try:
        call.permit_if(check)
    except ProblemError, PermissionDeniedError:
        await _catch_up_for_refusal(call)
        call.permit_again()
        call.permit_if(check)


def _shows_first_token(call: Caller) -> bool:
    """Say whether the caller's token matches `acl_bootstrap_sha256`, before any ACL bootstrap.

    After a bootstrap the setting has no effect, so a server that joins later does not need it.
    """
    wanted = call.backend.config.acl_bootstrap_sha256
    if not wanted or call.backend.view.state().acl_bootstrap:
        return False
    secret = canonical_uuid(call.token())
    return secret is not None and compare_digest(secret_digest(secret).hex(), wanted)


async def _bootstrap_by_digest(call: Caller) -> None:
    """Bootstrap the ACLs with the token of `acl_bootstrap_sha256`, at the token's first use.

    Even the first request with that token therefore succeeds. If this server lags and the ACLs
    are bootstrapped already, the entry changes nothing, and a deleted token stays deleted.
    """
    backend = call.backend
    command = BootstrapByDigest(
        at_ns=backend.clock.now_ns(),
        asked_by=SERVER,
        accessor_id=backend.ids.new_id(),
        secret_sha256=bytes.fromhex(backend.config.acl_bootstrap_sha256),
    )
    try:
        # Not `call.propose`, which would use up the request's idempotency key.
        outcome = await backend.proposer.propose(command, deadline_s=call.remaining_s())
    except OutcomeUnknownError:
        # The request itself was not begun, so its outcome is not in doubt.
        raise NoLeaderError(NO_LEADER) from None
    if isinstance(outcome, Refused):
        raise refused(outcome)


def _may_be_known_elsewhere(call: Caller) -> bool:
    """Say whether a newer state could permit the caller: its token is absent or well-formed."""
    secret = call.token()
    return not secret or canonical_uuid(secret) is not None or is_task_token(secret)


def _is_stale_read(call: Caller) -> bool:
    """Say whether this is a read with `?stale`; a write may not use `?stale` to skip a check."""
    if not call.is_reading():
        return False
    stale = call.query.get("stale")
    return stale is not None and (stale == "" or parse_bool(stale) is True)


async def _catch_up_for_refusal(call: Caller) -> None:
    """Catch up briefly, or raise `NoLeaderError`: the token may be newer than this replica.

    A `?stale` read goes by the replica as it is.
    """
    if not (call.is_current or await try_to_catch_up(call) or _is_stale_read(call)):
        raise why_behind(call.backend)


async def try_to_catch_up(call: Caller) -> bool:
    """Try for up to `FRESH_S_MAX` to catch up with the leader, and say whether that succeeded.

    Returns `False` at once for a `?stale` read, and if no leader is known.
    """
    backend = call.backend
    if _is_stale_read(call) or backend.leadership.status().leader_id is None:
        return False
    try:
        await wait_until_linearizable(
            call, deadline_s=min(FRESH_S_MAX, call.remaining_s())
        )
    except NoLeaderError:
        return False
    return True


async def make_fresh(call: Caller) -> None:
    """Catch up with the leader, or raise `NoLeaderError` at the request's deadline.

    There is no fallback to the local state, which may still permit a caller whose permission
    was revoked.
    """
    while True:
        await call.wait_for_leader()
        try:
            await wait_until_linearizable(call, deadline_s=call.remaining_s())
        except NoLeaderError:
            if call.is_out_of_time():
                raise
        else:
            return
        await call.pause()


async def make_current(call: Caller) -> None:
    """Catch up with the leader and check the permission again; call before showing secrets.

    This applies to `?stale` reads too, because a revocation may not have arrived here. Raises
    `ProblemError`, not `NoLeaderError`, if this server has no leader.
    """
    try:
        await make_fresh(call)
    except BehindError:
        raise
    except NoLeaderError:
        raise ProblemError(NOT_CURRENT) from None
    call.permit_again()


async def is_refused_early(call: Caller, is_refused: Callable[[State], bool]) -> bool:
    """Say whether this server can refuse a wrong node secret itself, without a log entry.

    That requires that ACLs are on, and that `is_refused` holds before and after catching up with
    the leader; if catching up fails, the answer is `False`. A request whose idempotency key was
    used before is never refused here: it must get the outcome of its first attempt from the state
    machine.
    """
    backend = call.backend
    if not backend.has_acls or not is_refused(backend.view.state()):
        return False
    if call.has_used_key() or not await try_to_catch_up(call):
        return False
    return is_refused(backend.view.state())


async def may_add_nodes(call: Caller, keys: Iterable[NodeKey]) -> bool:
    """Say whether the caller may add nodes: with `node:write` or an agent's certificate.

    Without ACLs, anyone may. Join tokens are not considered here. If all nodes in `keys` exist
    already, the answer does not matter, so a refusal is not checked again with the leader.
    """
    if not call.backend.has_acls or call.has_agent_certificate():
        return True
    state = call.backend.view.state()
    try:
        if all(state.node(key) is not None for key in keys):
            call.permit(NODE_WRITE)
        else:
            await authorize(call, NODE_WRITE)
    except ProblemError, PermissionDeniedError:
        return False
    return True


async def may_know_nodes(call: Caller) -> bool:
    """Say whether the caller may learn that a node exists.

    That holds if ACLs are off, or the caller has an agent's certificate, `node:read`, or the
    SecretID of any node.
    """
    if not call.backend.has_acls or call.has_agent_certificate():
        return True
    try:
        await authorize(call, NODE_READ_OR_AGENT)
    except ProblemError, PermissionDeniedError:
        return False
    return True
