"""Logs a step of the cluster's time, and moves the deadlines that would stop work by it.

Those are the deadlines of drains, deployments, doubts about the network, and delayed evaluations.
Each keeps the time that it had left. Rules that count from a record's timestamp use
`State.in_present` instead.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from nodestate.fsm import drains
from nodestate.fsm.disconnects import restore_index
from nodestate.fsm.nodes import CLUSTER, availability
from nodestate.fsm.registry import decides
from nodestate.fsm.state import State
from nodestate.model import conditions
from nodestate.model.clock_steps import STEP_NS_MIN, STEPS_KEPT_MAX, ClockStep, Sighting
from nodestate.model.command import StepClock
from nodestate.model.deployment import DeploymentGroup
from nodestate.model.encoding import TIME_NS_MAX
from nodestate.model.evaluation import Evaluation
from nodestate.model.event import (
    DeploymentCounted,
    EvaluationUpdated,
    Event,
    NodeConditionsUpdated,
    NodeDrainUpdated,
    SettingUpdated,
)
from nodestate.model.node import DrainStrategy, Node, NodeKey
from nodestate.model.settings import CLOCK, ClockSteps, Setting
from nodestate.model.text import NANOSECONDS, Timestamp

_OF_SERVERS: Final = frozenset({CLUSTER, drains.SUBSYSTEM, conditions.SUBSYSTEM})
"""The subsystems of the node events that have the cluster's time, and not an agent's."""


def break_index(state: State) -> int:
    """Return the index of the last restore or step; no earlier decision of a leader counts."""
    logged = state.logged_steps
    return max(restore_index(state), logged[-1].index if logged else 0)


def stamps_in(records: Iterable[object]) -> Iterator[Sighting]:
    """Yield the times that nodes, evaluations and steps have recorded, each with its entry's index.

    The greatest stands for the time of a state whose log is not at hand, such as a backup. A
    `modify_time` would not do: it may stay ahead after a clock is mended.
    """
    for one in records:
        if isinstance(one, Node):
            for event in one.events:
                if event.subsystem in _OF_SERVERS and event.timestamp.ns:
                    yield Sighting(event.create_index, event.timestamp.ns)
        elif isinstance(one, Evaluation) and one.create_time:
            yield Sighting(one.create_index, one.create_time)
        elif isinstance(one, ClockSteps) and one.steps:
            # A restore caps the index of this record, but not the indexes inside it.
            yield Sighting(one.modify_index, one.steps[-1].after_ns)


def last_stamp(state: State) -> Sighting | None:
    tables = state.nodes.values(), state.evaluations.values(), state.settings.values()
    return max(stamps_in(chain(*tables)), default=None)


@decides(StepClock)
def decide_clock_step(state: State, command: StepClock, index: int) -> list[Event]:
    """Log the step. A second report of it is void, like every decision from before a step."""
    step = ClockStep(
        index=index,
        before_index=command.before_index,
        before_ns=command.before_ns,
        after_ns=command.at_ns,
    )
    return _stepped(state, step, logged=(*state.logged_steps, step))


def decide_restored_steps(
    state: State, restored: State, saved: Sighting | None, at_ns: int, index: int
) -> list[Event]:
    """Return the events that make the time since `saved` a step of `restored`.

    The logged steps stay those of `state`.
    """
    if saved is not None and abs(at_ns - saved.at_ns) > STEP_NS_MIN:
        step = ClockStep(
            index=index, before_index=index - 1, before_ns=saved.at_ns, after_ns=at_ns
        )
        return _stepped(restored, step, logged=state.logged_steps)
    if restored.logged_steps == state.logged_steps:
        return []
    return [
        SettingUpdated(replace(_record(restored, index), logged=state.logged_steps))
    ]


def _stepped(
    state: State, step: ClockStep, *, logged: tuple[ClockStep, ...]
) -> list[Event]:
    record = replace(
        _record(state, step.index),
        steps=(*state.clock_steps, step)[-STEPS_KEPT_MAX:],
        logged=logged[-STEPS_KEPT_MAX:],
        modify_index=step.index,
    )
    events: list[Event] = [SettingUpdated(record)]
    for key in sorted(state.draining_keys.keys() | state.doubted_keys.keys()):
        events += _moved_node(key, state.nodes[key], step)
    return [*events, *_moved_deployments(state, step), *_moved_delays(state, step)]


def _record(state: State, index: int) -> Setting:
    return state.settings.get(CLOCK, ClockSteps(create_index=index, modify_index=index))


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
