"""Scaling policies, which are derived from the `scaling` blocks of jobs, and scaling events."""

from msgspec.structs import replace

from nodestate.fsm.evaluations import derived_id
from nodestate.fsm.registry import evolves
from nodestate.fsm.state import State
from nodestate.model.deployment import SCALING_EVENTS_MAX, ScalingHistory
from nodestate.model.encoding import MSGPACK
from nodestate.model.event import (
    Event,
    ScalingEventAdded,
    ScalingPolicyRemoved,
    ScalingPolicyUpserted,
)
from nodestate.model.job import Job, Scaling, TaskGroup
from nodestate.model.node import NodeKey


def _as_written(scaling: Scaling) -> Scaling:
    """Return the scaling block as its author wrote it, without the fields that servers set."""
    return replace(scaling, id="", target=None, create_index=0, modify_index=0)


def without_policy_ids(job: Job) -> Job:
    """Return the job without the fields of its scaling blocks that the servers set."""
    groups = tuple(
        one if one.scaling is None else replace(one, scaling=_as_written(one.scaling))
        for one in job.task_groups
    )
    return replace(job, task_groups=groups)


def with_policy_ids(state: State, job: Job) -> Job:
    """Return the job with the id, target and indexes filled in for each scaling block.

    A policy that has not changed keeps its modify index.
    """
    groups = tuple(_with_policy_id(state, job, one) for one in job.task_groups)
    return replace(job, task_groups=groups)


def _with_policy_id(state: State, job: Job, group: TaskGroup) -> TaskGroup:
    if group.scaling is None:
        return group
    seed = MSGPACK.encode((job.create_index, group.name, group.scaling.type))
    scaling = replace(
        group.scaling,
        id=_current_id(state, job, group) or derived_id(seed, NodeKey(""), job.key),
        target={"Group": group.name, "Job": job.id, "Namespace": job.namespace},
        create_index=job.modify_index,
        modify_index=job.modify_index,
    )
    known = state.scaling_policies.get(scaling.id)
    if known is not None:
        scaling = replace(scaling, create_index=known.create_index)
        unchanged = replace(scaling, modify_index=known.modify_index)
        if MSGPACK.encode(_policy(job, unchanged)) == MSGPACK.encode(known):
            scaling = unchanged
    return replace(group, scaling=scaling)


def _current_id(state: State, job: Job, group: TaskGroup) -> str:
    """Return the id of the group's policy in the stored job, `""` if it has none of this type.

    That id may differ from the derived one, if Nomad created the policy.
    """
    current = state.job(job.key)
    known = None if current is None else current.group(group.name)
    if known is None or known.scaling is None or group.scaling is None:
        return ""
    return known.scaling.id if known.scaling.type == group.scaling.type else ""


def _policy(job: Job, scaling: Scaling) -> Scaling:
    """Return the scaling block as autoscalers read it: disabled if the job is stopped."""
    return replace(scaling, enabled=False) if job.stop else scaling


def decide_policies(state: State, known: Job | None, job: Job | None) -> list[Event]:
    """Return the events that update the scaling policies when `job` replaces `known`.

    `known` is `None` for a new job, and `job` is `None` for a purge.
    """
    stored = state.scaling_policies
    wanted = policies_of(job)
    return [
        *(
            ScalingPolicyRemoved(stored[id_])
            for id_ in policies_of(known)
            if id_ in stored and id_ not in wanted
        ),
        *(
            ScalingPolicyUpserted(policy)
            for id_, policy in wanted.items()
            if policy != stored.get(id_)
        ),
    ]


def policies_of(job: Job | None) -> dict[str, Scaling]:
    """Return the job's scaling policies by id."""
    if job is None:
        return {}
    blocks = (group.scaling for group in job.task_groups)
    return {one.id: _policy(job, one) for one in blocks if one is not None}


@evolves(ScalingPolicyUpserted)
def evolve_policy_upserted(state: State, event: ScalingPolicyUpserted) -> None:
    state.put(State.scaling_policies, event.policy)


@evolves(ScalingPolicyRemoved)
def evolve_policy_removed(state: State, event: ScalingPolicyRemoved) -> None:
    state.remove(State.scaling_policies, event.policy.id)


@evolves(ScalingEventAdded)
def evolve_scaling_event_added(state: State, event: ScalingEventAdded) -> None:
    """Add the event to the front of its group's history, which keeps `SCALING_EVENTS_MAX`.

    The histories of groups that the job no longer has are dropped.
    """
    known = state.scaling_events.get(event.key, ScalingHistory()).groups
    names = {group.name for group in state.jobs[event.key].task_groups}
    groups = {name: events for name, events in known.items() if name in names}
    events = (event.event, *groups.get(event.group, ()))
    groups[event.group] = events[:SCALING_EVENTS_MAX]
    history = ScalingHistory(groups=groups, modify_index=event.event.create_index)
    state.put_at(State.scaling_events, event.key, history)
