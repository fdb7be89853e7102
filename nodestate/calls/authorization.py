"""Checks a caller's permission, although this server's copy of the ACLs may lag.

A refusal is checked again after catching up with the leader, so a token that was just made
on another server works here.

A stale permission does no harm. A write carries the ACL indexes that it was permitted at,
and the state machine refuses it if they have changed. Consistent reads, actions that write
no log entry, and writes by a node's SecretID are checked after catching up.
"""

from collections.abc import Callable, Iterable
from hmac import compare_digest
from typing import Any, Final

from nodestate.acl.tasks import awaits_admission, is_task_token
from nodestate.calls.caller import LEADER_POLL_S, Caller
from nodestate.calls.permissions import NODE_READ_OR_AGENT, NODE_WRITE, Need
from nodestate.calls.problems import (
    NO_LEADER,
    NOT_CURRENT,
    Problem,
    ProblemError,
    refused,
)
from nodestate.calls.waiting import (
    is_recovered,
    wait_until_linearizable,
    wait_until_recovered,
)
from nodestate.errors import NoLeaderError, OutcomeUnknownError, PermissionDeniedError
from nodestate.fsm.state import State
from nodestate.model.acl import canonical_uuid, secret_digest
from nodestate.model.command import SERVER, BootstrapByDigest
from nodestate.model.node import NodeKey
from nodestate.model.outcome import Refused
from nodestate.model.text import parse_bool

FRESH_S_MAX: Final = 1.0
"""How long a refusal may wait for this server to catch up with the leader."""
ADMISSION_S_MAX: Final = 3.0
NOT_FORMED: Final = Problem(
    503,
    "the first token works once all servers of the cluster have started, "
    "with a release that knows acl_bootstrap_sha256",
)


async def authorize(call: Caller, need: Need) -> None:
    """Identify the caller, and refuse the request unless the need is met."""
    try:
        call.permit(need)
    except (ProblemError, PermissionDeniedError):
        if not _may_be_known_elsewhere(call):
            raise
        # A server that has not recovered may lack every token: that is no ground for a 403.
        was_recovered = is_recovered(call.services)
        await wait_until_recovered(call)
        if _shows_first_token(call):
            await _bootstrap_by_digest(call)
        elif not await _is_made_fresh(call) and was_recovered:
            raise
        await wait_for_admission(call)
    else:
        is_exclusive = need.is_exclusive or call.is_agents_change()
        if not is_exclusive or _may_be_stale(call):
            return
        await make_fresh(call)
    call.permit(need)


async def authorize_if(call: Caller, check: Callable[[Any], None]) -> None:
    """Run a permission check that needs the record or the body; retry it after catching up."""
    try:
        call.permit_if(check)
    except (ProblemError, PermissionDeniedError):
        if not await _is_made_fresh(call):
            raise
        call.permit_again()
        call.permit_if(check)


async def wait_for_admission(call: Caller) -> None:
    """Give the agent of a task from before the upgrade time to show itself to a server."""
    services = call.services
    for _ in range(int(ADMISSION_S_MAX / LEADER_POLL_S)):
        if call.is_gone() or not awaits_admission(services.view.state(), call.token()):
            return
        await services.clock.sleep(LEADER_POLL_S)
        call.restart_clock()


def _shows_first_token(call: Caller) -> bool:
    """Say whether the token is that of `acl_bootstrap_sha256`, before any bootstrap.

    After a bootstrap the setting has no effect, so a server that joins later needs none.
    """
    wanted = call.services.config.acl_bootstrap_sha256
    if not wanted or call.services.view.state().acl_bootstrap:
        return False
    secret = canonical_uuid(call.token())
    return secret is not None and compare_digest(secret_digest(secret).hex(), wanted)


async def _bootstrap_by_digest(call: Caller) -> None:
    """Write the first token into the log when it is first shown, so no request is too early.

    This server may lag. The entry then changes nothing, and a deleted token stays deleted.
    """
    services = call.services
    await call.wait_for_leader()
    try:
        await call.require_version(BootstrapByDigest.since)
    except ProblemError:
        raise ProblemError(NOT_FORMED) from None
    command = BootstrapByDigest(
        at_ns=services.clock.now_ns(),
        asked_by=SERVER,
        accessor_id=services.ids.new_id(),
        secret_sha256=bytes.fromhex(services.config.acl_bootstrap_sha256),
    )
    try:
        # Not `call.propose`, which would use up the request's idempotency key.
        outcome = await services.proposer.propose(
            command, deadline_s=call.remaining_s()
        )
    except OutcomeUnknownError:
        # The request itself was not begun, so its outcome is not in doubt.
        raise NoLeaderError(NO_LEADER) from None
    if isinstance(outcome, Refused):
        raise refused(outcome)


def _may_be_known_elsewhere(call: Caller) -> bool:
    secret = call.token()
    return not secret or canonical_uuid(secret) is not None or is_task_token(secret)


def _may_be_stale(call: Caller) -> bool:
    """Say whether this is a read with `?stale`. A write must not skip a check that way."""
    if not call.is_reading():
        return False
    word = call.query.get("stale")
    return word is not None and (word == "" or parse_bool(word) is True)


async def _is_made_fresh(call: Caller) -> bool:
    """Try briefly to catch up with the leader; not for a stale read, or without a leader."""
    services = call.services
    if _may_be_stale(call) or services.leadership.status().leader_id is None:
        return False
    try:
        await wait_until_linearizable(
            services, deadline_s=min(FRESH_S_MAX, call.remaining_s())
        )
    except NoLeaderError:
        return False
    return True


async def make_fresh(call: Caller) -> None:
    """Catch up with the leader, or raise `NoLeaderError`.

    Going on without that could act for a caller whose permission was revoked.
    """
    while True:
        await call.wait_for_leader()
        try:
            await wait_until_linearizable(call.services, deadline_s=call.remaining_s())
        except NoLeaderError:
            if call.is_out_of_time():
                raise
        else:
            return
        await call.pause()


async def make_current(call: Caller) -> None:
    """Catch up and check the permission again, before secrets are shown.

    Also for `?stale`: a revocation may not have arrived here.
    """
    try:
        await make_fresh(call)
    except NoLeaderError:
        raise ProblemError(NOT_CURRENT) from None
    call.permit_again()


async def is_refused_early(call: Caller, is_refused: Callable[[State], bool]) -> bool:
    """Say whether to refuse a wrong node secret on this server, without a log entry.

    This happens only with ACLs on, and after catching up with the leader. A request whose
    idempotency key was used before goes to the log, which has its first outcome.
    """
    services = call.services
    if not services.config.acl_enabled or not is_refused(services.view.state()):
        return False
    if call.has_used_key() or not await _is_made_fresh(call):
        return False
    return is_refused(services.view.state())


async def may_add_nodes(call: Caller, keys: Iterable[NodeKey]) -> bool:
    """Say whether the caller may add nodes: with `node:write` or an agent's certificate.

    If all `keys` exist, the answer does not matter, and the server does not catch up for
    it.
    """
    if not call.services.config.acl_enabled or call.has_agent_certificate():
        return True
    state = call.services.view.state()
    try:
        if all(state.node(key) is not None for key in keys):
            call.permit(NODE_WRITE)
        else:
            await authorize(call, NODE_WRITE)
    except (ProblemError, PermissionDeniedError):
        return False
    return True


async def may_know_nodes(call: Caller) -> bool:
    """Say whether the caller may learn that a node exists."""
    if not call.services.config.acl_enabled or call.has_agent_certificate():
        return True
    try:
        await authorize(call, NODE_READ_OR_AGENT)
    except (ProblemError, PermissionDeniedError):
        return False
    return True
