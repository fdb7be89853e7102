"""Applied metadata: the keys of a node's `meta` that `node meta apply` has set on the servers.

Applied keys keep their values when the node registers again.
"""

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
    """Merge the stored applied keys into `sent`, the node of a registration.

    Return the merged node, and the events to add to the registration's events. Refuse if the
    registered and the applied keys are too large together. If `sent` has a real agent, the applied
    keys are dropped instead.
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
    """Return the node with this metadata, and with its class computed again."""
    node = replace(node, meta=shared_texts(meta))
    return replace(node, computed_class=compute_class(node))


def decide_applied(
    state: State, key: NodeKey, hidden: dict[str, str | None]
) -> list[Event]:
    """Store the node's `AppliedMeta` if it has changed, without waking blocking reads of nodes."""
    if hidden == state.applied_meta.get(key, NOTHING_APPLIED).hidden:
        return []
    return [AppliedMetaUpdated(key, AppliedMeta(hidden=dict(sorted(hidden.items()))))]


@evolves(AppliedMetaUpdated)
def evolve_applied_meta(state: State, event: AppliedMetaUpdated) -> None:
    if event.applied.hidden:
        state.put_at(State.applied_meta, event.key, event.applied)
    else:
        state.remove(State.applied_meta, event.key)
