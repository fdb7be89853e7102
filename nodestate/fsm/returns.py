"""Lets a node that returns take back its lost allocations that were not replaced.

When a node misses its heartbeats, a `Silence` records its live allocations. The scheduler then
marks them lost, and replaces those for which it finds room. The others probably still run, and
stopping them would gain nothing. So the entry in which the node returns sets their client status to
`unknown` and their desired status to `run`, and the agent's next report gives their true status.
From there on they are like any allocation that has outlasted a disconnect.

This is the only way in which an allocation that was told to stop is wanted again. Until then its
agent is not told of the stop (`as_told_to_agent`).
"""

from collections import Counter
from typing import Final

from msgspec.structs import replace

from nodestate.fsm.availability import is_canary
from nodestate.fsm.buckets import NodeKind, node_kind
from nodestate.fsm.capacity import claim_of
from nodestate.fsm.deployments import decide_rested, with_counters
from nodestate.fsm.disconnects import is_left_to_doubt, with_state
from nodestate.fsm.evaluations import AppliedEntry
from nodestate.fsm.registry import evolves
from nodestate.fsm.state import State
from nodestate.model.allocation import (
    LOST,
    RUN,
    UNKNOWN,
    AllocatedResources,
    Allocation,
    StopReason,
)
from nodestate.model.event import (
    AllocationMarked,
    AllocationUpdated,
    Event,
    SilenceUpdated,
)
from nodestate.model.job import Job, JobKey, JobType
from nodestate.model.node import Node, NodeKey
from nodestate.model.silence import Silence
from nodestate.model.versions import HARMLESS_RETURNS_VERSION, RETURNS_VERSION

TAKEN_BACK: Final = "alloc was not replaced, and is unknown until its node reports it"
_JOB_FIELDS_OF_TASKS: Final = ("meta", "datacenters", "node_pool", "constraints")
"""The fields of a job, outside its groups, that say how and where its tasks run."""


def decide_remember_work(state: State, key: NodeKey) -> list[Event]:
    """Record the allocations that a node which falls silent now may take back later."""
    job_versions: dict[str, int] = {}
    for one in state.allocations_on(key):
        job = state.job(one.job_key)
        # An allocation that waits for its predecessor has not begun. It would come back without
        # its wait, and might then start too early.
        if job is None or one.is_terminal or one.waits_for:
            continue
        if is_left_to_doubt(one, state.job_of(one)):
            job_versions[one.id] = job.version
    silence = Silence(job_versions=job_versions, last_drain=state.nodes[key].last_drain)
    return [SilenceUpdated(key, silence)]


def decide_give_up_work(state: State, key: NodeKey) -> list[Event]:
    """Make the loss of a silent node's allocations final."""
    silence = state.silences.get(key)
    if silence is None or not silence.job_versions:
        return []
    return [SilenceUpdated(key, replace(silence, job_versions={}))]


def decide_take_back(
    state: State, key: NodeKey, node: Node, entry: AppliedEntry
) -> list[Event]:
    """Return the events that follow when a node stops being down or disconnected.

    The node takes back the allocations that `work_to_take_back` returns. If the node was in doubt,
    the progress deadlines of its jobs are restarted. `node` is the new record: `state` still has
    the node as silent.
    """
    if state.version < RETURNS_VERSION:
        return []
    index = entry.entry_index
    events: list[Event] = []
    if state.nodes[key].doubted_until:
        events += decide_rested(state, [key], index, entry.at_ns)
    silence = state.silences.get(key)
    if silence is None or silence.returned_ns:
        return events  # this silence did not begin with a missed heartbeat
    taken_ids = {one.id for one in work_to_take_back(state, key, node)}
    for one in _remembered_work(state, key):
        if one.client_status != LOST:
            continue
        # The agent has to fetch the allocation again even if it stays lost: the agent may have read
        # it earlier, while `as_told_to_agent` still hid the stop.
        written = replace(one, modify_index=index, alloc_modify_index=index)
        if one.id in taken_ids:
            written = replace(_wanted_again(written), modify_time=entry.at_ns)
            written = with_state(written, entry.at_ns)
        events.append(AllocationUpdated(written))
    events += _decide_leave_old_addresses(state, key, node, index)
    events = with_counters(state, events, index, entry.at_ns)
    return [*events, SilenceUpdated(key, Silence(returned_ns=entry.at_ns))]


def _remembered_work(state: State, key: NodeKey) -> list[Allocation]:
    silence = state.silences.get(key)
    ids = silence.job_versions if silence else ()
    return [state.allocations[id_] for id_ in ids if id_ in state.allocations]


def work_to_take_back(state: State, key: NodeKey, node: Node) -> list[Allocation]:
    """Return the lost allocations that a silent node would take back if it returned now.

    `node` is the record that the node would have after its return. The result has the allocations
    that pass `is_kept_for_node`. From `HARMLESS_RETURNS_VERSION` on, two harmful kinds are left
    out. An allocation with a port on an address that is gone could only fail. An allocation beyond
    its service's count would make the scheduler stop a healthy instance as surplus, before the
    returned instance has started.
    """
    kept = [x for x in _remembered_work(state, key) if is_kept_for_node(state, x)]
    if state.version < HARMLESS_RETURNS_VERSION:
        return kept
    taken = []
    taken_counts: Counter[tuple[JobKey, str]] = Counter()
    for one in sorted(kept, key=lambda one: (one.index, one.id)):
        if has_port_elsewhere(one.allocated_resources, node):
            continue
        if _is_interchangeable(state, one):
            group_key = (one.job_key, one.task_group)
            if _is_surplus(state, one, taken_counts[group_key]):
                continue
            taken_counts[group_key] += 1
        taken.append(one)
    return taken


def _is_interchangeable(state: State, one: Allocation) -> bool:
    """Say whether any other instance of the same group can take the allocation's place."""
    return (
        state.version >= HARMLESS_RETURNS_VERSION
        and one.job_type is JobType.SERVICE
        and not is_canary(one)
    )


def _is_surplus(state: State, kept: Allocation, taken_count: int) -> bool:
    """Say whether a scale-down has left no place for the lost allocation `kept`.

    `taken_count` is how many allocations of the same group the node already takes back. A group
    that was not scaled down always has a place, even if a second copy of another instance fills
    the count for a moment.
    """
    job = state.jobs[kept.job_key]
    count = _count_in(job, kept)
    version_then = state.silences[kept.node_key].job_versions[kept.id]
    is_scaled_down = kept.index >= count or any(
        _count_in(earlier, kept) > count
        for earlier in state.versions_of(job.key)
        if earlier.version >= version_then
    )
    serving_count = sum(
        size
        for one, size in state.headcount(job.key)
        if one.task_group == kept.task_group
        and not (one.is_terminal or one.next_allocation or is_canary(one))
        and node_kind(state.node(one.node_key)) is not NodeKind.GONE
    )
    return is_scaled_down and serving_count + taken_count >= count


def _count_in(job: Job, one: Allocation) -> int:
    group = job.group(one.task_group)
    return group.count if group else 0


def has_port_elsewhere(resources: AllocatedResources, node: Node) -> bool:
    """Say whether a port in `resources` is on an address that the node does not have.

    The answer is false if the node lists no addresses at all.
    """
    offered = {
        address.address
        for interface in node.node_networks
        for address in interface.addresses or ()
    }
    networks = claim_of(resources).networks
    return bool(offered) and any(x.ports and x.ip not in offered for x in networks)


def _decide_leave_old_addresses(
    state: State, key: NodeKey, node: Node, index: int
) -> list[Event]:
    """Mark a returning node's live allocations to migrate, if the address of a port is gone.

    These allocations were not lost, because the network was in doubt. As after `alloc stop`, a
    replacement uses no reschedule attempt, waits until the old allocation has ended, and does not
    repeat finished batch work. The change of the node's networks creates the evaluations.
    """
    is_unchanged = node.node_networks == state.nodes[key].node_networks
    if is_unchanged or state.version < HARMLESS_RETURNS_VERSION:
        return []
    events: list[Event] = []
    for one in _remembered_work(state, key):
        if not one.is_terminal and has_port_elsewhere(one.allocated_resources, node):
            transition = replace(one.desired_transition, migrate=True)
            marked = replace(one, desired_transition=transition, modify_index=index)
            events.append(AllocationMarked(marked))
    return events


def _wanted_again(lost: Allocation) -> Allocation:
    return replace(
        lost,
        desired_status=RUN,
        desired_description=str(StopReason.NOT_STOPPED),
        client_status=UNKNOWN,
        client_description=TAKEN_BACK,
    )


def as_told_to_agent(state: State, one: Allocation) -> Allocation:
    """Return the allocation as its own agent is to see it: without a stop that may be undone.

    After a network cut, an agent's blocking query is often answered before its heartbeat. If the
    agent saw the stop, it would kill the tasks a moment before the node takes them back.
    """
    return _wanted_again(one) if is_kept_for_node(state, one) else one


def is_kept_for_node(state: State, one: Allocation) -> bool:
    """Say whether the allocation is lost, and its silent node may still take it back.

    The allocation must have been lost because its node went down. It must not have been replaced
    since, nor its work called off (`_is_left_as_it_was`).
    """
    return (
        one.client_status == LOST
        and one.was_stopped_for(StopReason.NODE_DOWN)
        and _is_left_as_it_was(state, one)
        and not _is_replaced(state, one)
    )


def _is_left_as_it_was(state: State, one: Allocation) -> bool:
    """Say whether the allocation's node is silent, and nobody has called its work off since.

    The work is called off if the node was given up or drained, if the allocation was stopped, or if
    its job was purged, stopped or changed. A job that was only scaled counts as unchanged, as long
    as each later count is above the allocation's instance number. For an allocation that passes
    `_is_interchangeable`, any count above 0 is enough.
    """
    silence = state.silences.get(one.node_key)
    if silence is None or one.id not in silence.job_versions or one.is_migrating:
        return False
    node = state.nodes[one.node_key]
    if node.is_draining or node.last_drain != silence.last_drain:
        return False
    job = state.job(one.job_key)
    if job is None or job.stop or job.create_index != one.job_create_index:
        return False
    version_then = silence.job_versions[one.id]
    if job.version == version_then:
        return True
    versions = [
        kept
        for kept in state.versions_of(job.key)
        if kept.create_index == job.create_index
    ]
    later_jobs = [kept for kept in versions if kept.version > version_then]
    # Only the newest versions are kept, and one that is gone may have been a stop.
    if len(later_jobs) != job.version - version_then:
        return False
    count_min = 1 if _is_interchangeable(state, one) else one.index + 1
    if any(_count_in(later, one) < count_min for later in later_jobs):
        return False
    # During a deployment, the job's version at the start of the silence may differ from the
    # allocation's version. Scaling repeats the first, and a revert repeats the second.
    known_jobs = [
        kept for kept in versions if kept.version in (version_then, one.job_version)
    ]
    return all(
        any(wants_same_tasks(later, known, one) for known in known_jobs)
        for later in later_jobs
    )


def wants_same_tasks(later: Job, earlier: Job, one: Allocation) -> bool:
    """Say whether two job versions would run the allocation's group alike, apart from its count."""
    group = later.group(one.task_group)
    earlier_group = earlier.group(one.task_group)
    if later.stop or group is None or earlier_group is None:
        return False
    return replace(group, count=earlier_group.count) == earlier_group and all(
        getattr(later, name) == getattr(earlier, name) for name in _JOB_FIELDS_OF_TASKS
    )


def _is_replaced(state: State, lost: Allocation) -> bool:
    """Say whether other work has taken the place of a lost allocation."""
    if lost.next_allocation or _has_promoted_successor(state, lost):
        return True
    if is_canary(lost):
        # A new canary does not name the canary before it.
        canaries = state.allocations_like(lost.job_key, is_canary)
        return any(
            other.name == lost.name and other.id != lost.id and not other.is_terminal
            for other in canaries
        )
    return lost.job_type.runs_on_every_node and _has_other_launch(state, lost)


def _has_promoted_successor(state: State, lost: Allocation) -> bool:
    """Say whether a promoted canary has replaced the lost allocation.

    No field links the two allocations, so they are matched by name.
    """
    # A promoted canary replaces an allocation of the same job version only if that allocation is a
    # canary too.
    version_min = lost.job_version if is_canary(lost) else lost.job_version + 1
    for deployment in state.deployments_of(lost.job_key):
        group = deployment.task_groups.get(lost.task_group)
        if group is None or not group.promoted or deployment.job_version < version_min:
            continue
        for id_ in group.placed_canaries or ():
            other = state.allocations.get(id_)
            if other and other.name == lost.name and not is_canary(other):
                return True
    return False


def _has_other_launch(state: State, lost: Allocation) -> bool:
    """Say whether the allocation's periodic job forbids overlaps, and another launch is live.

    Lost sysbatch work is not placed again. So its job is dead, and the next launch may begin.
    """
    parent_key = state.jobs[lost.job_key].parent_key
    parent = state.job(parent_key) if parent_key else None
    if parent is None or not (parent.periodic and parent.periodic.prohibit_overlap):
        return False
    return any(key != lost.job_key for key in state.live_children.group(parent.key))


def is_on_returned_node(state: State, one: Allocation) -> bool:
    """Say whether the allocation's node is back from a missed heartbeat.

    The allocation must also pass `is_left_to_doubt`: a node does not take back the work of a group
    that has disconnect settings of its own.
    """
    silence = state.silences.get(one.node_key)
    return (
        silence is not None
        and silence.returned_ns > 0
        and not state.nodes[one.node_key].is_silent
        and is_left_to_doubt(one, state.job_of(one))
    )


@evolves(SilenceUpdated)
def evolve_silence_updated(state: State, event: SilenceUpdated) -> None:
    state.put_at(State.silences, event.key, event.silence)
