"""Logs a step of the cluster's time, and moves the deadlines that would stop work by it.

Those are the deadlines of drains, deployments, doubts about the network, and delayed evaluations.
Each keeps the time that it had left. Rules that count from a record's timestamp use
`State.in_present` instead.
"""

from collections.abc import Iterator
from itertools import chain
from operator import attrgetter

from msgspec.structs import replace

from nodestate.fsm.disconnects import restore_index
from nodestate.fsm.nodes import availability
from nodestate.fsm.registry import decides
from nodestate.fsm.state import State
from nodestate.model.clock_steps import STEPS_KEPT_MAX, ClockStep, Sighting
from nodestate.model.command import StepClock
from nodestate.model.deployment import DeploymentGroup
from nodestate.model.encoding import TIME_NS_MAX
from nodestate.model.event import (
    DeploymentCounted,
    EvaluationUpdated,
    Event,
    NodeConditionsUpdated,
    NodeDrainUpdated,
    SettingUpdated,
)
from nodestate.model.node import DrainStrategy, Node, NodeKey
from nodestate.model.settings import CLOCK, ClockSteps
from nodestate.model.text import NANOSECONDS, Timestamp


def break_index(state: State) -> int:
    """Return the index of the last restore or step; no earlier decision of a leader counts."""
    steps = state.clock_steps
    return max(restore_index(state), steps[-1].index if steps else 0)


def last_stamp(state: State) -> Sighting | None:
    """Return the newest time that a node, an evaluation, a deployment or a step has recorded.

    That stands for the time of a state whose log is not at hand, such as a backup.
    """
    events = (node.events[-1] for node in state.nodes.values() if node.events)
    last_steps = state.clock_steps[-1:]
    stamps = chain(
        (Sighting(one.create_index, one.timestamp.ns) for one in events),
        (Sighting(x.modify_index, x.modify_time) for x in state.evaluations.values()),
        (Sighting(x.modify_index, x.modify_time) for x in state.deployments.values()),
        # A restore caps the index of the steps' record, but not the indexes inside it.
        (Sighting(state.settings[CLOCK].modify_index, x.after_ns) for x in last_steps),
    )
    return max((one for one in stamps if one.at_ns > 0), default=None)


@decides(StepClock)
def decide_reported_step(state: State, command: StepClock, index: int) -> list[Event]:
    """Log the step. A second report of it is void, like every decision from before a step."""
    step = ClockStep(
        index=index,
        before_index=command.before_index,
        before_ns=command.before_ns,
        after_ns=command.at_ns,
    )
    return decide_clock_step(state, step)


def decide_clock_step(state: State, step: ClockStep) -> list[Event]:
    known = state.settings.get(CLOCK, ClockSteps(create_index=step.index))
    steps = (*state.clock_steps, step)[-STEPS_KEPT_MAX:]
    events: list[Event] = [
        SettingUpdated(replace(known, steps=steps, modify_index=step.index))
    ]
    for key in sorted(state.draining_keys.keys() | state.doubted_keys.keys()):
        events += _moved_node(key, state.nodes[key], step)
    return [*events, *_moved_deployments(state, step), *_moved_delays(state, step)]


def _shifted(due: Timestamp, step: ClockStep) -> Timestamp:
    return Timestamp(min(max(due.ns + step.length_ns, 1), TIME_NS_MAX))


def _moved(due: Timestamp, length_ns: int, index: int, step: ClockStep) -> Timestamp:
    """Return a deadline after the step; `index` is that of the last write of its record."""
    if not due.ns or step.precedes(index, due.ns - length_ns):
        return due
    # No deadline has more than its length left. One would if it was set after the last time that
    # the leader knows of.
    return Timestamp(min(_shifted(due, step).ns, step.after_ns + length_ns))


def _moved_node(key: NodeKey, node: Node, step: ClockStep) -> Iterator[Event]:
    def moved(drain: DrainStrategy | None) -> DrainStrategy | None:
        if drain is None:
            return None
        due = _moved(drain.force_deadline, drain.deadline, node.modify_index, step)
        return replace(drain, force_deadline=due)

    updated = replace(node, drain_strategy=moved(node.drain_strategy))
    if node.holds:
        # The release of any hold computes the node's drain anew from the other holds' drains.
        holds = tuple(replace(one, drain=moved(one.drain)) for one in node.holds)
        updated = replace(updated, holds=holds)
    kind = NodeConditionsUpdated if updated == node else NodeDrainUpdated
    silent_since_ns = node.status_updated_at * NANOSECONDS
    if node.doubted_until and not step.precedes(node.modify_index, silent_since_ns):
        updated = replace(updated, doubted_until=_shifted(node.doubted_until, step))
    if updated != node:
        updated = replace(updated, modify_index=step.index)
        yield kind(key, updated, previous=availability(node))


def _moved_deployments(state: State, step: ClockStep) -> Iterator[Event]:
    def moved(group: DeploymentGroup, index: int) -> DeploymentGroup:
        due = _moved(group.require_progress_by, group.progress_deadline, index, step)
        return replace(group, require_progress_by=due)

    for id_ in sorted(state.active_deployment_ids):
        deployment = state.deployments[id_]
        groups = {
            name: moved(group, deployment.modify_index)
            for name, group in deployment.task_groups.items()
        }
        if groups != deployment.task_groups:
            updated = replace(deployment, task_groups=groups, modify_index=step.index)
            yield DeploymentCounted(updated)


def _moved_delays(state: State, step: ClockStep) -> Iterator[Event]:
    """Move the delayed evaluations, which give up unknown work or replace work that may still run."""
    delayed = (one for one in state.evaluations.values() if one.wait_until.ns)
    for one in sorted(delayed, key=attrgetter("id")):
        if not (one.is_terminal or step.precedes(one.create_index, one.create_time)):
            due = _shifted(one.wait_until, step)
            yield EvaluationUpdated(
                replace(one, wait_until=due, modify_index=step.index)
            )
