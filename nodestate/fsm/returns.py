"""A node that returns takes back the work that was not replaced.

When a node misses its heartbeats, a `Silence` records its live allocations. The scheduler then
marks them lost, and replaces those for which it finds room. The other ones probably still run,
and stopping them would gain nothing. So the entry in which the node returns makes them
`unknown` and wanted again, and the agent's next report says how they really are. From there on
they are like any allocation that has outlasted a disconnect.

This is the only way in which an allocation that was told to stop is wanted again. Until then its
agent is not told of the stop (`as_told_to_agent`).
"""

from typing import Final

from msgspec.structs import replace

from nodestate.fsm.availability import is_canary
from nodestate.fsm.deployments import decide_rested, with_counters
from nodestate.fsm.disconnects import is_left_to_doubt, with_state
from nodestate.fsm.evaluations import Cause
from nodestate.fsm.rules import evolves
from nodestate.fsm.state import State
from nodestate.model.allocation import LOST, RUN, UNKNOWN, Allocation, StopReason
from nodestate.model.event import AllocationUpdated, Event, SilenceUpdated
from nodestate.model.job import Job
from nodestate.model.node import NodeKey
from nodestate.model.silence import Silence
from nodestate.model.versions import RETURNS_VERSION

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


def decide_take_back(state: State, key: NodeKey, cause: Cause) -> list[Event]:
    """Return what follows when a node stops being down or disconnected.

    The node takes back its lost allocations that `is_kept_for_node`. If it was in doubt, the
    progress deadlines of its jobs begin again. `state` still has the node as silent.
    """
    if state.version < RETURNS_VERSION:
        return []
    index = cause.entry_index
    events: list[Event] = []
    if state.nodes[key].doubted_until:
        events += decide_rested(state, [key], index, cause.at_ns)
    silence = state.silences.get(key)
    if silence is None or silence.returned_ns:
        return events  # this silence did not begin with a missed heartbeat
    for id_ in silence.job_versions:
        one = state.allocations.get(id_)
        if one is None or one.client_status != LOST:
            continue
        # The agent has to fetch the allocation again also if the loss stands: the agent may
        # have read it while it was still kept for the node.
        written = replace(one, modify_index=index, alloc_modify_index=index)
        if is_kept_for_node(state, one):
            written = replace(_wanted_again(written), modify_time=cause.at_ns)
            written = with_state(written, cause.at_ns)
        events.append(AllocationUpdated(written))
    events = with_counters(state, events, index, cause.at_ns)
    return [*events, SilenceUpdated(key, Silence(returned_ns=cause.at_ns))]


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

    After a cut, an agent's blocking query is often answered before its heartbeat. The agent
    would kill the tasks a moment before the node takes them back.
    """
    return _wanted_again(one) if is_kept_for_node(state, one) else one


def is_kept_for_node(state: State, one: Allocation) -> bool:
    """Say whether the allocation is lost, and its node would take it back by returning now."""
    return (
        one.client_status == LOST
        and one.was_stopped_for(StopReason.NODE_DOWN)
        and is_left_as_it_was(state, one)
        and not _is_replaced(state, one)
    )


def is_left_as_it_was(state: State, one: Allocation) -> bool:
    """Say whether the allocation's node is silent, and nobody has called its work off since.

    The work is called off if the node was given up or drained, if the allocation was stopped, or
    if its job was purged, stopped or changed. A job that was only scaled counts as unchanged, as
    long as every new count includes the allocation's number.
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
    # In a deployment the two may differ. Scaling repeats the job's version, a revert the other.
    known_jobs = [
        kept for kept in versions if kept.version in (version_then, one.job_version)
    ]
    return all(
        any(wants_same_tasks(later, known, one) for known in known_jobs)
        for later in later_jobs
    )


def wants_same_tasks(later: Job, earlier: Job, one: Allocation) -> bool:
    """Say whether two versions of the allocation's job differ for it at most in the count."""
    group = later.group(one.task_group)
    earlier_group = earlier.group(one.task_group)
    if later.stop or group is None or earlier_group is None or one.index >= group.count:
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
    """Say whether a canary was promoted for the allocation, which does not link the two."""
    # Of its own version, a promoted canary takes the place only of another canary.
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
    """Say whether the allocation's node is back from a missed heartbeat, and keeps such work."""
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
