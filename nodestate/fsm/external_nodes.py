"""The registration of external nodes: machines without an agent, a secret or work.

A node's name is looked up when the entry is applied, so two tools that register the same name at
once create only one node. The caller's `node:write` is checked before the proposal, and the command
carries the permit.
"""

from typing import Final

from msgspec.structs import replace

from nodestate.fsm.applied_meta import decide_keep_applied
from nodestate.fsm.evaluations import AppliedEntry
from nodestate.fsm.node_form import canonical
from nodestate.fsm.node_pools import decide_pool_of_node
from nodestate.fsm.nodes import OTHER_KIND, availability, first_registered
from nodestate.fsm.state import State
from nodestate.model.command import Registration
from nodestate.model.event import Event, NodeRegisteredEvent
from nodestate.model.node import Node, NodeKey
from nodestate.model.outcome import NODE_CHANGED, RefusalCode, Refused

NAME_TAKEN: Final = Refused(
    RefusalCode.CONFLICT, "an external node with another ID has this Name"
)


def registered_key(state: State, registration: Registration) -> NodeKey:
    """Return the key of the node that a registration writes; that node may not exist yet."""
    if not registration.is_by_name:
        return registration.key
    return state.external_keys_by_name.get(registration.node.name, registration.key)


def decide_register_external(
    state: State, registration: Registration, entry: AppliedEntry
) -> list[Event] | Refused:
    """Add or update an external node; there is no event if nothing changes."""
    key = registered_key(state, registration)
    known = state.node(key)
    sent = canonical(registration.node)
    if known is not None and not known.external:
        return OTHER_KIND
    if state.external_keys_by_name.get(sent.name, key) != key:
        return NAME_TAKEN
    modify_index = 0 if known is None else known.modify_index
    if registration.cas_index not in {None, modify_index}:
        return Refused(RefusalCode.CONFLICT, NODE_CHANGED)
    kept = decide_keep_applied(state, key, sent)
    if isinstance(kept, Refused):
        return kept
    sent, meta_events = kept
    node = first_registered(sent, entry) if known is None else _updated(known, sent)
    if node == known:
        return meta_events
    node = replace(node, modify_index=entry.entry_index)
    previous = None if known is None else availability(known)
    return [
        NodeRegisteredEvent(key, node, b"", previous=previous),
        *decide_pool_of_node(state, node, entry.entry_index),
        *meta_events,
    ]


def _updated(known: Node, sent: Node) -> Node:
    """Return `known` with the fields that a registration replaces."""
    return replace(
        known,
        name=sent.name,
        address=sent.address,
        ttl=sent.ttl,
        datacenter=sent.datacenter,
        node_class=sent.node_class,
        node_pool=sent.node_pool,
        attributes=sent.attributes,
        meta=sent.meta,
        links=sent.links,
        node_resources=sent.node_resources,
        computed_class=sent.computed_class,
    )
