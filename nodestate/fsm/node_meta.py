"""Applies `node meta apply` to a node that has no real agent to keep its metadata.

Such a node is external, simulated, or registered by a script.
"""

from typing import Final

from msgspec.structs import replace

from nodestate.fsm.applied_meta import META_TOO_LARGE, decide_applied, with_meta
from nodestate.fsm.evaluations import AppliedEntry, decide_node_evaluations
from nodestate.fsm.nodes import UNKNOWN_NODE, availability, refuse_changed
from nodestate.fsm.registry import decides
from nodestate.fsm.state import State
from nodestate.model.command import ApplyNodeMeta
from nodestate.model.event import Event, NodeMetaUpdated
from nodestate.model.node_meta import NOTHING_APPLIED, is_too_large, merged
from nodestate.model.outcome import RefusalCode, Refused

KEPT_BY_AGENT: Final = Refused(
    RefusalCode.CONFLICT, "the node has an agent now, which keeps its metadata"
)


@decides(ApplyNodeMeta)
def decide_apply_meta(
    state: State, command: ApplyNodeMeta, index: int
) -> list[Event] | Refused:
    """Merge keys into the node's metadata. The node is written only if a value changes.

    A key that the command sets keeps its value through later registrations, even if the node had
    that value already. A removal is not remembered, so the next registration may add the key again.
    """
    key = command.key
    node = state.node(key)
    if node is None:
        return UNKNOWN_NODE
    if node.has_real_agent:
        return KEPT_BY_AGENT
    if (refused := refuse_changed(node, command.cas_index)) is not None:
        return refused
    meta = merged(node.meta, command.meta)
    # A node may register with more than the limit. Removing its keys must still work.
    sets_keys = any(text is not None for text in command.meta.values())
    if sets_keys and is_too_large(meta):
        return META_TOO_LARGE
    applied = state.applied_meta.get(key, NOTHING_APPLIED)
    static = applied.static(node.meta)
    dynamic = merged(applied.dynamic(node.meta), command.meta)
    events = decide_applied(state, key, {name: static.get(name) for name in dynamic})
    if meta == (node.meta or {}):
        return events
    updated = replace(with_meta(node, meta), modify_index=index)
    entry = AppliedEntry(index, command.at_ns, command.seed)
    return [
        NodeMetaUpdated(key, updated, previous=availability(node)),
        *events,
        *decide_node_evaluations(state, key, updated, entry, node_modify_index=index),
    ]
