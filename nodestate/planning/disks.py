"""Finds whose disk a new allocation with `migrate = true` takes over.

That is the disk of its latest predecessor that has run. Those in between, as one that was drained
again during its copy, have nothing newer.
"""

from typing import Final

from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation

UNSTARTED_MAX: Final = 32
"""How many allocations in a row may end without a start before the disk is given up."""


def awaited_tasks(state: State, allocation: Allocation) -> list[str]:
    """Return the names of the allocation's tasks if it may still copy a disk, or else none."""
    if allocation.is_terminal or _has_run(allocation):
        return []
    job = state.job_of(allocation)
    group = job.group(allocation.task_group) if job else None
    if group is None or not group.ephemeral_disk.migrate:
        return []
    return [one.name for one in group.tasks]


def disk_holders(state: State, allocation: Allocation) -> list[Allocation]:
    """Return the predecessors that may have the disk, the latest first; none if it is unknown.

    The last of them has run. The others are on the same node, and may have taken the disk over.
    """
    line: list[Allocation] = []
    for _ in range(UNSTARTED_MAX):
        previous = state.allocations.get(allocation.previous_allocation)
        if previous is None:
            break
        line.append(previous)
        if _has_run(previous):
            return [one for one in line if one.node_key == previous.node_key]
        allocation = previous
    return []


def leads_to_awaited_disk(state: State, allocation: Allocation) -> bool:
    """Say whether `disk_holders` needs this record for a successor that is yet to start."""
    for _ in range(UNSTARTED_MAX):
        successor = state.allocations.get(allocation.next_allocation)
        if successor is None or _has_run(successor):
            break
        if awaited_tasks(state, successor):
            return True
        allocation = successor
    return False


def _has_run(allocation: Allocation) -> bool:
    return any(one.started_at.ns > 0 for one in (allocation.task_states or {}).values())
