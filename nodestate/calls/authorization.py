"""Whether a caller may do what is asked: before anything is looked at, once per request.

What this server knows of tokens may be behind what the cluster knows. So what it would
refuse is looked at again once it is not: a token that was made a moment ago at another
server is good here. What it permits wrongly goes nowhere: a change carries what it was
permitted by, and the log refuses it; a consistent read is permitted when the state is
known to be new; and what is in no log is not permitted before that, nor what an agent
does by its node's SecretID, of which a change carries nothing.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final

from nodestate.calls.caller import LEADER_POLL_S, Caller
from nodestate.calls.options import parse_boolean
from nodestate.calls.permissions import NODE_READ_OR_AGENT, NODE_WRITE, Need
from nodestate.calls.problems import NOT_CURRENT, ProblemError
from nodestate.calls.waiting import wait_until_linearizable
from nodestate.errors import (
    NoLeaderError,
    PermissionDeniedError,
)
from nodestate.fsm.state import State
from nodestate.model.acl import (
    canonical_uuid,
)
from nodestate.model.node import NodeKey

FRESH_S_MAX: Final = 1.0
"""How long a refusal may wait for what the cluster knows."""


async def authorize(call: Caller, need: Need) -> None:
    """Refuse a request whose caller does not meet the need; afterwards it is known who asks."""
    try:
        call.permit(need)
    except (ProblemError, PermissionDeniedError):
        if not _may_be_known_elsewhere(call) or not await _is_made_fresh(call):
            raise
    else:
        is_exclusive = need.is_exclusive or call.is_agents_change()
        if not is_exclusive or _may_be_stale(call):
            return
        await make_fresh(call)
    call.permit(need)


async def authorize_if(call: Caller, check: Callable[[Any], None]) -> None:
    """Refuse what a check raises an error for: what only a record or the body can tell."""
    try:
        call.permit_if(check)
    except (ProblemError, PermissionDeniedError):
        if not await _is_made_fresh(call):
            raise
        call.permit_again()
        call.permit_if(check)


def _may_be_known_elsewhere(call: Caller) -> bool:
    secret = call.token()
    return not secret or canonical_uuid(secret) is not None


def _may_be_stale(call: Caller) -> bool:
    """Say whether a stale answer is asked for.

    A change has no such answer: what is permitted to nobody any more is not to be had by
    asking for it.
    """
    if not call.is_reading():
        return False
    word = call.query.get("stale")
    return word is not None and (word == "" or parse_boolean(word) is True)


async def _is_made_fresh(call: Caller) -> bool:
    """Say whether the state here has become as new as the cluster's, soon.

    Not for who asks for a stale answer, nor where there is no leader who could tell.
    """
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
    """Return when the state here is as new as the cluster's; `NoLeaderError` if it is not.

    What goes on without that might be done later, once there is a leader, for somebody to
    whom it was forbidden before.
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
        await call.services.clock.sleep(min(LEADER_POLL_S, call.remaining_s()))


async def make_current(call: Caller) -> None:
    """Return when this server may show secrets, if the caller is still permitted to.

    Even where a stale answer would do: what was taken from a caller may not be known here.
    """
    try:
        await make_fresh(call)
    except NoLeaderError:
        raise ProblemError(NOT_CURRENT) from None
    call.permit_again()


async def is_strangers(call: Caller, is_refused: Callable[[State], bool]) -> bool:
    """Say whether the log would refuse it for want of a node's secret.

    Anybody may ask what agents do, and with ACLs on who has no secret is not to cost an
    entry. What was done under the request's key is for the log to answer.
    """
    services = call.services
    if not services.config.acl_enabled or not is_refused(services.view.state()):
        return False
    if call.has_used_key() or not await _is_made_fresh(call):
        return False
    return is_refused(services.view.state())


async def may_add_nodes(call: Caller, keys: Iterable[NodeKey]) -> bool:
    """Say whether the caller of a registration may bring nodes that are not there yet.

    It takes `node:write`, or a certificate. Where all `keys` are known it does not matter,
    so that the agents that have no token cost nothing.
    """
    if not call.services.config.acl_enabled or call.has_certificate():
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
    """Say whether the caller may learn whether there is a node, as who may read nodes."""
    if not call.services.config.acl_enabled or call.has_certificate():
        return True
    try:
        await authorize(call, NODE_READ_OR_AGENT)
    except (ProblemError, PermissionDeniedError):
        return False
    return True
