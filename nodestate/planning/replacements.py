"""Chooses the node for a placement, with regard to the allocation that it replaces.

A replacement prefers the node that has its sticky disk, avoids nodes on which it has failed, and
goes where a `migrate` disk can follow.
"""

from nodestate.fsm.allocations import is_forced
from nodestate.fsm.state import State
from nodestate.fsm.withholding import JUST_RETURNED, IsWithheld
from nodestate.model.allocation import DISK_CANNOT_FOLLOW, FAILED, Allocation
from nodestate.model.node import Node, NodeKey
from nodestate.model.node_id import key_of_id
from nodestate.model.steps import Steps
from nodestate.planning.disks import copy_method, holder_of, is_copied
from nodestate.planning.placement import Choice, NodeSelector
from nodestate.planning.reconciled import PlacementRequest
from nodestate.planning.rescheduling import events_of


def search(
    state: State,
    now_ns: int,
    selector: NodeSelector,
    request: PlacementRequest,
    is_withheld: IsWithheld | None,
) -> Steps[Choice]:
    """Choose a node among those that `is_withheld` lets pass.

    A replacement goes to a node that cannot receive its disk only if no other has room, no node
    that can have the disk has just returned, and no drain of the disk's node is waiting for the copy.
    """
    previous, disk = request.previous, request.group.ephemeral_disk
    holder = holder_of(state, previous) if previous and disk.migrate else None
    # After a failed copy, the data is still with the holder and not with `previous`.
    with_data = holder or previous
    home = with_data.node_key if with_data and (disk.sticky or disk.migrate) else None
    # The rule holds for a node with an older copy too: `previous` may have started on its own.
    node = state.node(home) if home and previous and home != previous.node_key else None
    is_home_withheld = bool(home and node and is_withheld and is_withheld(home, node))
    preferred = None if is_home_withheld else home
    penalised = failed_on(previous) if previous else frozenset()

    def choose(source: Node | None) -> Steps[Choice]:
        def why_skipped(key: NodeKey, node: Node) -> str:
            if source and not _can_follow(source, node, has_acls=selector.has_acls):
                return DISK_CANNOT_FOLLOW
            return JUST_RETURNED if is_withheld and is_withheld(key, node) else ""

        return selector.choose(
            request.group,
            penalised=penalised,
            preferred=preferred,
            why_skipped=why_skipped if source or is_withheld else None,
        )

    source = state.node(holder.node_key) if holder else None
    if source is None or not source.has_real_agent:
        return (yield from choose(None))
    drain = None if source.is_silent else source.drain_strategy
    is_held_back = drain is not None and not is_forced(drain, now_ns)
    can_send = copy_method(source, has_acls=selector.has_acls)
    if is_held_back or is_home_withheld or can_send:
        choice = yield from choose(source)
        reasons = choice.metrics.constraint_filtered or ()
        must_wait = is_held_back or JUST_RETURNED in reasons
        if choice.selected or must_wait or DISK_CANNOT_FOLLOW not in reasons:
            return choice
    return (yield from choose(None))


def _can_follow(source: Node, target: Node, *, has_acls: bool) -> bool:
    return source.id == target.id or is_copied(source, target, has_acls=has_acls)


def failed_on(allocation: Allocation) -> frozenset[NodeKey]:
    """Return the nodes on which the allocation or its predecessors have failed."""
    earlier = {key_of_id(event.prev_node_id) for event in events_of(allocation)}
    if allocation.client_status == FAILED:
        earlier.add(allocation.node_key)
    return frozenset(earlier)
