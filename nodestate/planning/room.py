"""Finds out whether nodes can be drained now, without leaving work that has nowhere to run."""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from nodestate.fsm.returns import work_to_take_back
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.job import JobType
from nodestate.model.node import DrainStrategy, NodeKey
from nodestate.model.steps import Steps
from nodestate.planning.fleet import FleetCache
from nodestate.planning.placement import NodeSelector
from nodestate.planning.preview import DrainSimulation, Fate, private_copy
from nodestate.planning.roster import Roster

WORK_MAX: Final = 100_000
"""The limit on the work of one simulated drain; see `DrainSimulation.preview`."""
GIVEN_UP: Final = "too much work would move for a preview to find room"
AWAITED: Final = "its services cannot move until the node returns"
TAKEN: Final = "the room is needed by drains that are under way"


class Room(NamedTuple):
    """The result of `find_room`: whether the drains can begin.

    `lack` says why they have to wait, and is `""` if they need not. `targets` are the nodes that
    would take the moved work.
    """

    lack: str = ""
    targets: frozenset[NodeKey] = frozenset()


def has_room(state: State, one: Allocation, roster: Roster) -> Steps[bool]:
    """Say whether any ready node has room for the allocation's replacement now."""
    job = state.job(one.job_key)
    if job is None or (group := job.group(one.task_group)) is None:
        return False
    yield from roster.catch_up(state)
    selector = NodeSelector(state, job, roster.counts, seed=(one.id,))
    yield from selector.prepare()
    selector.stop(one)
    return (yield from selector.choose(group)).selected is not None


def _lost_without_room(state: State, key: NodeKey) -> int:
    """Count the lost allocations that the node would take back on its return, unless drained.

    System and sysbatch allocations do not count. The others need no simulation to show that they
    have no room: with room, the scheduler would have replaced them.
    """
    node = state.node(key)
    if node is None:
        return 0
    lost = work_to_take_back(state, key, node)
    return len([one for one in lost if not one.job_type.runs_on_every_node])


def find_room(
    state: State,
    index: int,
    now_ns: int,
    keys: Sequence[NodeKey],
    strategy: DrainStrategy,
    new_fleet: Callable[[], FleetCache] = FleetCache,
) -> Steps[Room]:
    """Simulate draining the nodes `keys` beside the drains under way, and say if there is room.

    A new drain may be quicker than an earlier drain, and take the room that was found for the
    earlier one. So the earlier drains must fare no worse than they would alone. The state may
    change after the first step.
    """
    if lost_count := sum(_lost_without_room(state, key) for key in keys):
        return Room(f"no room for {lost_count} of its allocations")
    if all(
        one.is_terminal or one.job_type.runs_on_every_node
        for key in keys
        for one in state.allocations_on(key)
    ):
        return Room()
    copy, asked = private_copy(state), set(keys)
    others = sorted(one for one in copy.draining_keys if one not in asked)
    yield
    rehearsal = DrainSimulation(
        private_copy(copy) if others else copy, index, now_ns, new_fleet
    )
    yield from rehearsal.ask_about([*others, *keys])
    prospects, is_complete, _ = yield from rehearsal.preview(strategy, WORK_MAX, keys)
    if not is_complete:
        return Room(GIVEN_UP)
    homeless = [one for one in prospects if one.fate is Fate.NO_ROOM]
    failures = [one.failure for one in homeless if one.allocation.node_key in asked]
    if failures:
        is_ruled_out = any(one and one.is_ruled_out for one in failures)
        start = "no node fits" if is_ruled_out else "no room for"
        return Room(f"{start} {len(failures)} of its allocations")
    # Without a deadline, an unknown service allocation is moved only when its node returns, with or
    # without room.
    if any(
        one.fate is Fate.STAYS
        and one.allocation.is_unknown
        and one.allocation.job_type is JobType.SERVICE
        and one.allocation.node_key in asked
        for one in prospects
    ):
        return Room(AWAITED)
    if homeless:
        rehearsal = DrainSimulation(copy, index, now_ns, new_fleet)
        yield from rehearsal.ask_about(others)
        alone = yield from rehearsal.preview(strategy, WORK_MAX, [])
        if sum(one.fate is Fate.NO_ROOM for one in alone.prospects) < len(homeless):
            return Room(TAKEN)
    successors = (one.successor for one in prospects)
    return Room("", frozenset(one.node_key for one in successors if one is not None))
