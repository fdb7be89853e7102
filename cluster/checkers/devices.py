"""Checks that no device is given out twice, and that allocations get the devices they ask for.

The checks share no counting code with the scheduler.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import combinations
from typing import Final

from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.event import (
    AllocationChanged,
    AllocationPlaced,
    Event,
    StateRestored,
)

DEVICES_ONCE: Final = "no device is given twice"
DEVICES_ASKED: Final = "work gets as many healthy devices as it asks for"


def check_devices(
    state: State, events: Sequence[Event], counts: Counter[str]
) -> Iterator[tuple[str, str]]:
    """Yield the violations on the nodes whose allocations a log entry has changed."""
    keys = {
        one.allocation.node_key for one in events if isinstance(one, AllocationChanged)
    }
    if any(isinstance(one, StateRestored) for one in events):
        keys = set(state.nodes)
    for key in sorted(keys):
        # An allocation that was told to stop has its devices until its agent reports.
        given = [
            (id_, one)
            for one in state.allocations_on(key)
            if not one.is_client_terminal
            for id_ in _ids_of(one)
        ]
        for (id_, one), (other_id, other) in combinations(given, 2):
            if id_ == other_id and not (_waits(one, other) or _waits(other, one)):
                yield DEVICES_ONCE, f"{one.name} and {other.name} both have {id_}"
    for event in events:
        if isinstance(event, AllocationPlaced):
            counts["devices given"] += len(_ids_of(event.allocation))
            if fault := _fault_of(state, event.allocation):
                yield DEVICES_ASKED, f"{event.allocation.name} {fault}"


def _ids_of(allocation: Allocation) -> list[str]:
    tasks = allocation.allocated_resources.tasks.values()
    return [
        id_ for task in tasks for one in task.devices or () for id_ in one["DeviceIDs"]
    ]


def _waits(one: Allocation, other: Allocation) -> bool:
    """Say whether `one` replaces the stopping `other`, and so starts only after `other` ends."""
    return one.previous_allocation == other.id and other.is_server_terminal


def _fault_of(state: State, placed: Allocation) -> str:
    job, node, ids = state.job_of(placed), state.node(placed.node_key), _ids_of(placed)
    group = None if job is None else job.group(placed.task_group)
    if group is None or node is None or node.node_resources is None:
        return ""
    asked = sum(
        one.count for task in group.tasks for one in task.resources.devices or ()
    )
    if len(ids) != asked:
        return f"asks for {asked} devices, and has {ids}"
    devices = node.node_resources.devices or ()
    healthy = {
        one.id for kind in devices for one in kind.instances or () if one.healthy
    }
    return "" if healthy >= set(ids) else f"has {ids}, of which not all are healthy"
