"""Which keys of a node's metadata were applied on the servers, and so outlast a registration."""

from typing import Final

from msgspec.structs import replace

from nodestate.fsm.node_form import shared_texts
from nodestate.fsm.registry import evolves
from nodestate.fsm.state import State
from nodestate.model.event import AppliedMetaUpdated, Event
from nodestate.model.node import Node, NodeKey, compute_class
from nodestate.model.node_meta import (
    NOTHING_APPLIED,
    TOO_LARGE,
    AppliedMeta,
    is_too_large,
    merged,
)
from nodestate.model.outcome import RefusalCode, Refused

META_TOO_LARGE: Final = Refused(RefusalCode.INVALID, TOO_LARGE)


def decide_keep_applied(
    state: State, key: NodeKey, sent: Node
) -> tuple[Node, list[Event]] | Refused:
    """Return a registration's node with the applied keys, and the events to add to its own.

    Refused if the registered and the applied keys are too large together.
    """
    applied = state.applied_meta.get(key)
    if applied is None:
        return sent, []
    if sent.has_real_agent:
        # From now on requests go to the agent, which could neither show nor unset these keys.
        return sent, decide_applied(state, key, {})
    registered = sent.meta or {}
    meta = merged(registered, applied.dynamic(state.nodes[key].meta))
    if is_too_large(meta):
        return META_TOO_LARGE
    hidden = {name: registered.get(name) for name in applied.hidden}
    return with_meta(sent, meta), decide_applied(state, key, hidden)


def with_meta(node: Node, meta: dict[str, str]) -> Node:
    """Return the node with this metadata, and with the computed class that follows."""
    node = replace(node, meta=shared_texts(meta))
    return replace(node, computed_class=compute_class(node))


def decide_applied(
    state: State, key: NodeKey, hidden: dict[str, str | None]
) -> list[Event]:
    """Store the node's `AppliedMeta`, if that has changed. This wakes no reader of nodes."""
    if hidden == state.applied_meta.get(key, NOTHING_APPLIED).hidden:
        return []
    return [AppliedMetaUpdated(key, AppliedMeta(hidden=dict(sorted(hidden.items()))))]


@evolves(AppliedMetaUpdated)
def evolve_applied_meta(state: State, event: AppliedMetaUpdated) -> None:
    if event.applied.hidden:
        state.put_at(State.applied_meta, event.key, event.applied)
    else:
        state.remove(State.applied_meta, event.key)
