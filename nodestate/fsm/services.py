"""The service registry: agents register instances, which never outlive their allocation.

An instance is also removed when its node is down or purged. While the node is `disconnected`, the
instance stays, since its allocation may still be serving, but it does not count as healthy. Nor
does it while the node is suspected, or while the leader blames the network for the node's silence
(a doubt); in these two cases readers may keep using the instance (`as_served`).

A drain with `start_first` runs a copy beside the original allocation. The copy's instances are
withheld, which means shown as pending, until the copy is healthy or the original is no longer
listed. An instance that has been listed once is never withheld again.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from nodestate.fsm.nodes import refuse_agent
from nodestate.fsm.promotions import promoted
from nodestate.fsm.registry import Decision, decides, evolves
from nodestate.fsm.service_reports import with_report_noted
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.command import DeleteService, UpdateServices
from nodestate.model.conditions import UNREACHABLE
from nodestate.model.event import (
    AllocationChanged,
    AllocationPromoted,
    AllocationRemoved,
    Event,
    NodeChanged,
    NodePurged,
    ServiceChanged,
    ServiceDeregistered,
    ServiceHealthChanged,
    ServiceRegistered,
)
from nodestate.model.node import Node, NodeKey, NodeStatus
from nodestate.model.outcome import RefusalCode, Refused
from nodestate.model.service import (
    DISCONNECTED,
    INSTANCES_PER_ALLOCATION_MAX,
    PASSING,
    PENDING,
    SERVICE_NOT_FOUND,
    STOPPING,
    ServiceInstance,
)
from nodestate.model.versions import (
    LIVENESS_VERSION,
    NO_GAP_VERSION,
    SERVICE_HEALTH_VERSION,
    SERVICES_VERSION,
    without_newer_fields,
)

OTHER_NODE: Final = Refused(
    RefusalCode.FORBIDDEN, "Permission denied: the allocation is on another node"
)


@decides(UpdateServices)
def decide_update_services(
    state: State, command: UpdateServices, index: int
) -> list[Event] | Decision | Refused:
    """Register and deregister a node's instances; refuse only what no honest agent sends.

    Nomad's agent fails an allocation whose registration is refused. So an instance is skipped,
    not refused, if its allocation is stopped or gone: the agent may not know that yet. The
    node's status is not checked either, because this call may have overtaken a heartbeat.

    A new instance beyond `INSTANCES_PER_ALLOCATION_MAX` is skipped too. The whole command is
    refused if the node is unknown, the secret is wrong, or it would write or remove an instance
    of an allocation on another node. The agent never sees the refusal of a call that may be late
    (`fsm.service_reports`).
    """
    if refused := refuse_agent(state, command.key, command.secret_sha256):
        return refused
    if state.version < SERVICES_VERSION:
        return []  # an older snapshot was restored after this was proposed
    instances = without_newer_fields(command, state.version).instances
    wanted = {one.id: one for one in instances}
    removed_ids = list(command.removed_ids)
    for allocation_id in command.replaced_ids:
        removed_ids += sorted(state.services_by_allocation.group(allocation_id))
    ended = [
        state.services[id_]
        for id_ in dict.fromkeys(removed_ids)
        if id_ in state.services and id_ not in wanted
    ]
    replaced = [state.services[id_] for id_ in wanted if id_ in state.services]
    named = (*wanted.values(), *ended, *replaced)
    if any(_is_elsewhere(state, one, command.key) for one in named):
        return OTHER_NODE
    events: list[Event] = [ServiceDeregistered(one) for one in ended]
    added = Counter[str]()
    added.subtract(one.alloc_id for one in ended)
    node = state.nodes[command.key]
    for sent in wanted.values():
        allocation = state.allocations.get(sent.alloc_id)
        if allocation is None or allocation.is_terminal:
            continue
        known = state.services.get(sent.id)
        if known is None:
            count = state.services_by_allocation.count(allocation.id)
            if count + added[allocation.id] >= INSTANCES_PER_ALLOCATION_MAX:
                continue
            added[allocation.id] += 1
        instance = replace(
            sent,
            namespace=allocation.namespace,
            job_id=allocation.job_id,
            node_id=node.id,
            datacenter=node.datacenter,
            check_status=sent.check_status or UNSET,
            meta=dict(sorted(sent.meta.items())) if sent.meta else UNSET,
            provider=sent.provider if sent.is_consuls else UNSET,
            withheld=UNSET,
        )
        if known is not None and sent.check_status == PENDING:
            # A restarted agent reports `pending` because it has not run the checks yet. That
            # says nothing about the instance, so keep the known status.
            instance = replace(instance, check_status=known.check_status)
        if (known is None or known.withheld) and _is_withheld(state, instance):
            instance = replace(instance, withheld=True)
        if state.version >= SERVICE_HEALTH_VERSION:
            health = _health(state, instance, allocation, node)
            instance = replace(instance, health=health)
        events += _decide_write(known, instance, index)
    return with_report_noted(state, command, events, index)


def _is_withheld(state: State, one: ServiceInstance) -> bool:
    """Say whether to withhold the instance, because its allocation is a copy that is not ready.

    That is so while the copy is not yet healthy, and its original still lists the same service.
    """
    # Go by the allocation's health, not the instance's `check_status`: a service without a
    # check passes even before its task starts.
    if state.version < NO_GAP_VERSION or state.allocations[one.alloc_id].is_healthy:
        return False
    outgoing = state.allocations_like(one.job_key, lambda x: x.is_outgoing)
    original_ids = (x.id for x in outgoing if x.next_allocation == one.alloc_id)
    return any(
        x.service_name == one.service_name and x.health != DISCONNECTED
        for x in _instances_of(state, original_ids)
    )


def _health(
    state: State, instance: ServiceInstance, allocation: Allocation, node: Node
) -> str | UnsetType:
    """Derive the instance's health from its checks, its allocation and its node.

    Start with the check status, `UNSET` if none was reported. If the instance is withheld,
    passing or `UNSET` becomes `PENDING`. Otherwise any reported status becomes `STOPPING` if the
    allocation is terminal.

    Then look at the node. If it is suspected or in doubt (`_may_serve_unheard`), a health that is
    still passing or `UNSET` becomes `UNREACHABLE`. In every other case, a silent node gives
    `DISCONNECTED`.
    """
    health = instance.check_status
    if instance.withheld and health in (UNSET, PASSING):
        health = PENDING
    elif allocation.is_terminal and health:
        # Nomad's agent reports no check status, and deregisters its instances itself. Its instances
        # do not become `stopping`, so that their readers wake only once, for the deregistration.
        health = STOPPING
    if health in (UNSET, PASSING) and _may_serve_unheard(state, node):
        return UNREACHABLE
    return DISCONNECTED if node.is_silent else health


def _may_serve_unheard(state: State, node: Node) -> bool:
    """Say whether the servers do not hear the node, though its work may well be serving.

    That is so while the node is suspected, or is silent but waited for in a doubt.
    """
    if node.is_silent:
        return bool(node.doubted_until)
    return node.is_unreachable and state.version >= LIVENESS_VERSION


def _is_elsewhere(state: State, instance: ServiceInstance, key: NodeKey) -> bool:
    """Say whether the instance's allocation is on a node other than `key`."""
    allocation = state.allocations.get(instance.alloc_id)
    return allocation is not None and allocation.node_key != key


def _decide_write(
    known: ServiceInstance | None, sent: ServiceInstance, index: int
) -> list[Event]:
    """Return the events that replace the stored instance with `sent`; none if they are equal.

    A change of only the check status, the health or `withheld` is a `ServiceHealthChanged`.
    """
    written = replace(sent, create_index=index, modify_index=index)
    if known is None:
        return [ServiceRegistered(written)]
    if known.service_name != sent.service_name:
        # Two services can have the same instance id: `a-b` with port `c`, and `a` with port
        # `b-c`. Write two events, so that the readers of both names wake.
        return [ServiceDeregistered(known), ServiceRegistered(written)]
    written = replace(written, create_index=known.create_index)
    compared = replace(written, modify_index=known.modify_index)
    if compared == known:
        return []
    compared = replace(compared, check_status=known.check_status, health=known.health)
    if replace(compared, withheld=known.withheld) == known:
        return [ServiceHealthChanged(written)]
    return [ServiceRegistered(written)]


@decides(DeleteService)
def decide_delete_service(
    state: State, command: DeleteService, _: int
) -> list[Event] | Refused:
    known = state.services.get(command.id)
    if known is None or known.namespace != command.namespace:
        return Refused(RefusalCode.NOT_FOUND, SERVICE_NOT_FOUND)
    return [ServiceDeregistered(known)]


def is_node_lost(event: NodeChanged) -> bool:
    """Say whether the event purges a node, or makes it `down`."""
    if type(event) is NodePurged:
        return True
    was_down = event.previous is not None and event.previous.status is NodeStatus.DOWN
    return event.node.status is NodeStatus.DOWN and not was_down


def is_affected(state: State, event: NodeChanged) -> bool:
    """Say whether the node's event may remove its instances, or change their health.

    That is so if the event purges the node, makes it `down`, or changes `_may_serve_unheard`.
    Other changes of the node's status do not count here.
    """
    was_unheard = _may_serve_unheard(state, state.nodes.get(event.key, event.node))
    return is_node_lost(event) or was_unheard != _may_serve_unheard(state, event.node)


def decide_followed_services(
    state: State, events: Sequence[Event], index: int
) -> list[Event]:
    """Return the changes of instances that follow from events of allocations and nodes.

    Instances are removed when their allocation is client-terminal or removed, or their node
    goes down or is purged. An allocation that was only told to stop keeps them. The health of
    the others is derived again where the events may have changed it. This also ends the
    withholding of a copy's instances, and changes a promoted canary's tags (`_released`).
    """
    touched_ids: set[str] = set()
    ended_ids: set[str] = set()
    allocations: dict[str, Allocation] = {}
    nodes: dict[NodeKey, Node] = {}
    for event in events:
        if isinstance(event, AllocationChanged):
            one = event.allocation
            allocations[one.id] = one
            if type(event) is AllocationRemoved or one.is_client_terminal:
                ended_ids.add(one.id)
            elif one.is_terminal:
                touched_ids.add(one.id)
        elif isinstance(event, NodeChanged):
            nodes[event.key] = event.node
            if is_node_lost(event):
                ended_ids.update(state.allocations_by_node.group(event.key))
            elif is_affected(state, event) or (
                event.previous and event.previous.status is not event.node.status
            ):
                touched_ids.update(state.allocations_by_node.group(event.key))
    decided: list[Event] = [
        ServiceDeregistered(one) for one in _instances_of(state, ended_ids)
    ]
    if state.version < SERVICE_HEALTH_VERSION:
        return decided
    changed = _released(state, events) if state.version >= NO_GAP_VERSION else {}
    touched_ids.update(one.alloc_id for one in changed.values())
    for known in _instances_of(state, touched_ids - ended_ids):
        owner = allocations.get(known.alloc_id) or state.allocations[known.alloc_id]
        node = nodes.get(owner.node_key) or state.nodes.get(owner.node_key)
        if node is not None:
            judged = changed.get(known.id, known)
            judged = replace(judged, health=_health(state, judged, owner, node))
            decided += _decide_write(known, judged, index)
    return decided


def _released(state: State, events: Sequence[Event]) -> dict[str, ServiceInstance]:
    """Return, by id, the updated instances of the copies and canaries that take over now.

    A copy's instances are no longer withheld once the copy is healthy, or its original has
    stopped serving. A promoted canary's instances get their final tags.
    """
    copy_ids: set[str] = set()  # allocations whose instances are released, if withheld
    gone_ids: set[str] = set()  # allocations whose copy, if they have one, takes over
    stopped_ids: set[str] = set()
    for event in events:
        if isinstance(event, AllocationChanged):
            one = event.allocation
            if one.is_healthy:
                copy_ids.add(one.id)
            if not one.is_outgoing:
                gone_ids.add(one.id)
            if one.is_terminal:
                stopped_ids.add(one.id)
        elif isinstance(event, ServiceDeregistered):
            gone_ids.add(event.instance.alloc_id)
        elif isinstance(event, NodeChanged) and (
            (event.node.is_silent and not event.node.doubted_until)
            or is_node_lost(event)
        ):
            gone_ids.update(state.allocations_by_node.group(event.key))
    gone = filter(None, map(state.allocations.get, gone_ids))
    copy_ids.update(one.next_allocation for one in gone if one.is_outgoing)
    found = _instances_of(state, copy_ids - stopped_ids)
    changed = [replace(one, withheld=UNSET) for one in found if one.withheld]
    canaries = [x.allocation for x in events if type(x) is AllocationPromoted]
    if canaries:
        changed += promoted(state, canaries)
    return {one.id: one for one in changed}


def _instances_of(state: State, allocation_ids: Iterable[str]) -> list[ServiceInstance]:
    group = state.services_by_allocation.group
    ids = sorted(id_ for one in allocation_ids for id_ in group(one))
    return [state.services[id_] for id_ in ids]


@evolves(ServiceRegistered, ServiceHealthChanged)
def evolve_service_written(state: State, event: ServiceChanged) -> None:
    state.put(State.services, event.instance)


@evolves(ServiceDeregistered)
def evolve_service_deregistered(state: State, event: ServiceDeregistered) -> None:
    state.remove(State.services, event.instance.id)
