"""The service registry: agents register instances, which never outlive their allocation.

An instance also goes when its node is down or purged. It stays while the node is
`disconnected`, since its allocation may well be serving.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from nodestate.fsm.nodes import refuse_agent
from nodestate.fsm.rules import decides, evolves
from nodestate.fsm.state import State
from nodestate.model.command import DeleteService, UpdateServices
from nodestate.model.event import (
    AllocationChanged,
    AllocationRemoved,
    Event,
    NodeChanged,
    NodePurged,
    ServiceDeregistered,
    ServiceRegistered,
)
from nodestate.model.node import NodeKey, NodeStatus
from nodestate.model.outcome import RefusalCode, Refused
from nodestate.model.service import (
    INSTANCES_PER_ALLOCATION_MAX,
    SERVICE_NOT_FOUND,
    ServiceInstance,
)
from nodestate.model.versions import SERVICES_VERSION

OTHER_NODE: Final = Refused(
    RefusalCode.FORBIDDEN, "Permission denied: the allocation is on another node"
)


@decides(UpdateServices)
def decide_update_services(
    state: State, command: UpdateServices, index: int
) -> list[Event] | Refused:
    """Write what has changed, and refuse only what no honest agent sends.

    Nomad's agent fails an allocation whose registration is refused. So an instance is
    skipped if its allocation is stopped or gone: the agent may not know that yet. The node's
    status does not matter either, as the call may have overtaken a heartbeat.
    """
    if refused := refuse_agent(state, command.key, command.secret_sha256):
        return refused
    if state.version < SERVICES_VERSION:
        return []  # an older snapshot was restored after this was proposed
    wanted = {one.id: one for one in command.instances}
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
        )
        events += _decide_write(known, instance, index)
    return events


def _is_elsewhere(state: State, instance: ServiceInstance, key: NodeKey) -> bool:
    allocation = state.allocations.get(instance.alloc_id)
    return allocation is not None and allocation.node_key != key


def _decide_write(
    known: ServiceInstance | None, sent: ServiceInstance, index: int
) -> list[Event]:
    written = replace(sent, create_index=index, modify_index=index)
    if known is None:
        return [ServiceRegistered(written)]
    if known.service_name != sent.service_name:
        # Service `a-b` with port `c` has the id of `a` with `b-c`; the readers of both wake.
        return [ServiceDeregistered(known), ServiceRegistered(written)]
    written = replace(written, create_index=known.create_index)
    is_same = replace(written, modify_index=known.modify_index) == known
    return [] if is_same else [ServiceRegistered(written)]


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


def decide_ended_services(state: State, events: Iterable[Event]) -> list[Event]:
    """Remove the instances of the allocations and nodes that end with these events."""
    allocation_ids: set[str] = set()
    for event in events:
        if isinstance(event, AllocationChanged):
            if type(event) is AllocationRemoved or event.allocation.is_client_terminal:
                allocation_ids.add(event.allocation.id)
        elif isinstance(event, NodeChanged) and is_node_lost(event):
            allocation_ids.update(state.allocations_by_node.group(event.key))
    group = state.services_by_allocation.group
    ids = sorted(id_ for one in allocation_ids for id_ in group(one))
    return [ServiceDeregistered(state.services[id_]) for id_ in ids]


@evolves(ServiceRegistered)
def evolve_service_registered(state: State, event: ServiceRegistered) -> None:
    state.put(State.services, event.instance)


@evolves(ServiceDeregistered)
def evolve_service_deregistered(state: State, event: ServiceDeregistered) -> None:
    state.remove(State.services, event.instance.id)
