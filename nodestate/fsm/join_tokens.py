"""Join tokens: created, deleted, and used by the entry that registers a new node."""

from hmac import compare_digest
from typing import Final

from msgspec.structs import replace

from nodestate.fsm.admissions import admission_of
from nodestate.fsm.registry import decides, evolves
from nodestate.fsm.state import State
from nodestate.model.admission import Admission
from nodestate.model.clock_steps import certain_now_ns
from nodestate.model.command import CreateJoinToken, DeleteJoinToken, Registration
from nodestate.model.event import (
    AdmissionUpdated,
    Event,
    JoinTokenDeleted,
    JoinTokenUpserted,
)
from nodestate.model.join_token import JOIN_TOKENS_MAX, JoinToken, join_token_id
from nodestate.model.outcome import JOINING_NODE_EXISTS, RefusalCode, Refused
from nodestate.model.versions import HTTP_ADMISSIONS_VERSION

NOT_FOUND: Final = Refused(RefusalCode.NOT_FOUND, "join token not found")
DUPLICATE: Final = Refused(RefusalCode.CONFLICT, "a join token with this secret exists")
TOO_MANY: Final = Refused(
    RefusalCode.CONFLICT, f"there are {JOIN_TOKENS_MAX} valid join tokens: delete some"
)
UNKNOWN: Final = Refused(
    RefusalCode.FORBIDDEN,
    "the join token is unknown: it was deleted, has ended, or is another cluster's",
)
EXPIRED: Final = Refused(RefusalCode.FORBIDDEN, "the join token has expired")
USED_UP: Final = Refused(RefusalCode.FORBIDDEN, "the join token is used up")
NODE_EXISTS: Final = Refused(RefusalCode.FORBIDDEN, JOINING_NODE_EXISTS)


@decides(CreateJoinToken)
def decide_create_join_token(
    state: State, command: CreateJoinToken, index: int
) -> list[Event] | Refused:
    """Store a new join token, and delete the expired ones.

    If the table is full, the used-up tokens are deleted too; if that frees nothing, the command
    is refused. So is a token whose id is stored already.
    """
    if command.token.id in state.join_tokens:
        return DUPLICATE  # writing it again would give its uses back
    is_full = len(state.join_tokens) >= JOIN_TOKENS_MAX
    now_ns = command.at_ns
    if not is_full:
        now_ns = certain_now_ns(state.clock_steps, now_ns)
    events: list[Event] = [
        JoinTokenDeleted(one)
        for _, one in sorted(state.join_tokens.items())
        if one.is_expired(now_ns) or (is_full and one.is_used_up)
    ]
    if is_full and not events:
        return TOO_MANY
    token = replace(command.token, create_index=index, modify_index=index)
    return [*events, JoinTokenUpserted(token)]


@decides(DeleteJoinToken)
def decide_delete_join_token(
    state: State, command: DeleteJoinToken, _: int
) -> list[Event] | Refused:
    token = state.join_tokens.get(command.id)
    return NOT_FOUND if token is None else [JoinTokenDeleted(token)]


def _token_of(state: State, registration: Registration) -> JoinToken | None:
    """Return the join token whose secret the registration shows, `None` if there is none."""
    shown = registration.join_sha256
    token = state.join_tokens.get(join_token_id(shown))
    return token if token and compare_digest(token.secret_sha256, shown) else None


def refuse_join(state: State, registration: Registration, at_ns: int) -> Refused | None:
    """Refuse a registration whose join token is not valid, or whose node exists already.

    The token is checked first, so that only its holder learns whether a node exists.
    """
    token = _token_of(state, registration)
    if token is None:
        return UNKNOWN
    if token.is_expired(at_ns):
        return EXPIRED
    if token.is_used_up:
        return USED_UP
    return NODE_EXISTS if registration.key in state.nodes else None


def bound_pool(state: State, registration: Registration) -> str:
    """Return the only pool that the node's join token allows, or `""` if any pool is allowed.

    For a node that exists, the pool is the one that was recorded when it joined.
    """
    if registration.key in state.nodes:
        return admission_of(state, registration.key).node_pool
    token = _token_of(state, registration)
    return "" if token is None else token.node_pool


def refuse_other_pool(state: State, registration: Registration) -> Refused | None:
    """Refuse a registration in another pool than the node's join token allows."""
    pool = bound_pool(state, registration)
    if pool in {"", registration.node.node_pool}:
        return None
    return Refused(
        RefusalCode.FORBIDDEN, f'the node\'s join token allows only node pool "{pool}"'
    )


def decide_join(state: State, registration: Registration, index: int) -> list[Event]:
    """Count one use of the registration's join token, and store the new node's `Admission`.

    That record says that the node has an agent, and which node pool the token binds it to, if
    any. The token is not checked here: `refuse_join` must have returned `None` for this
    registration.
    """
    token = state.join_tokens[join_token_id(registration.join_sha256)]
    admission = Admission(
        is_agent=True,
        node_pool=token.node_pool,
        is_over_http=state.version >= HTTP_ADMISSIONS_VERSION,
    )
    return [
        AdmissionUpdated(registration.key, admission),
        JoinTokenUpserted(replace(token, used=token.used + 1, modify_index=index)),
    ]


@evolves(JoinTokenUpserted)
def evolve_join_token_upserted(state: State, event: JoinTokenUpserted) -> None:
    state.put(State.join_tokens, event.token)


@evolves(JoinTokenDeleted)
def evolve_join_token_deleted(state: State, event: JoinTokenDeleted) -> None:
    state.remove(State.join_tokens, event.token.id)
