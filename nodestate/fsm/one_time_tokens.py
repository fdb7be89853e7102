"""One-time tokens: created by an ACL token's holder, and removed by the entry that uses them.

An ACL token has at most one, as in Nomad, which bounds their number. A one-time token is also
removed when it expires or its ACL token is deleted (`fsm/acl.py`), and by a restore.
"""

from typing import Final

from msgspec.structs import replace

from nodestate.fsm.registry import decides, evolves
from nodestate.fsm.state import State
from nodestate.model.command import CreateOneTimeToken, UseOneTimeToken
from nodestate.model.event import Event, OneTimeTokenCreated, OneTimeTokenRemoved
from nodestate.model.outcome import RefusalCode, Refused

DENIED: Final = Refused(RefusalCode.FORBIDDEN, "Permission denied")
"""Nomad's text, which does not reveal whether a token is unknown, used or expired."""


@decides(CreateOneTimeToken)
def decide_create_one_time_token(
    state: State, command: CreateOneTimeToken, index: int
) -> list[Event] | Refused:
    """Store a one-time token, in place of any that its ACL token has.

    Refused if the ACL token is gone, or a stored one-time token has the same secret.
    """
    token = command.token
    if (
        token.accessor_id not in state.acl_tokens
        or token.secret_sha256 in state.accessors_by_one_time_digest
    ):
        return DENIED
    return [OneTimeTokenCreated(replace(token, create_index=index))]


@decides(UseOneTimeToken)
def decide_use_one_time_token(
    state: State, command: UseOneTimeToken, _: int
) -> list[Event] | Refused:
    token = state.one_time_token_of(command.secret_sha256, command.at_ns)
    return DENIED if token is None else [OneTimeTokenRemoved(token.accessor_id)]


@evolves(OneTimeTokenCreated)
def evolve_one_time_token_created(state: State, event: OneTimeTokenCreated) -> None:
    state.put(State.one_time_tokens, event.token)


@evolves(OneTimeTokenRemoved)
def evolve_one_time_token_removed(state: State, event: OneTimeTokenRemoved) -> None:
    state.remove(State.one_time_tokens, event.accessor_id)


def void_one_time_tokens(state: State) -> None:
    """Remove all one-time tokens, for a restore or an import."""
    for accessor_id in list(state.one_time_tokens):
        state.remove(State.one_time_tokens, accessor_id)
