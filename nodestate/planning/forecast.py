"""Predicts what registering a job would do, in which steps, and what may hold those steps up.

A dry run shows the scheduler's first pass. The later passes are derived from the update block,
assuming that every new allocation becomes healthy.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.deployment import (
    GroupRollout,
    RolloutAction,
    RolloutStep,
    update_of,
)
from nodestate.model.evaluation import Evaluation, Trigger
from nodestate.model.job import Job, TaskGroup, UpdateStrategy
from nodestate.model.steps import Steps
from nodestate.model.text import format_duration
from nodestate.planning.fleet import FleetCache
from nodestate.planning.plan import ComputedPlan, SchedulingAttempt, compute_plan
from nodestate.planning.randomness import NodeOrder, shuffled
from nodestate.planning.reconciled import Changes
from nodestate.planning.roster import Roster


def dry_run(
    state: State,
    job: Job,
    snapshot_index: int,
    now_ns: int,
    roster: Roster | None = None,
    node_order: NodeOrder = shuffled,
) -> Steps[ComputedPlan]:
    """Return the plan that registering the job would give now; nothing is changed.

    If `job` differs from the stored job, its version and indexes must differ too. If `state` is a
    `JobView`, pass a `roster` that was made when the view was opened.
    """
    evaluation = Evaluation(
        id="",
        namespace=job.namespace,
        job_id=job.id,
        type=job.type,
        priority=job.priority,
        triggered_by=Trigger.JOB_REGISTER,
        annotate_plan=True,
    )
    attempt = SchedulingAttempt(
        state,
        snapshot_index,
        evaluation,
        job,
        now_ns,
        is_whole=True,
        fleet=FleetCache(node_order=node_order),
        roster=roster,
    )
    return (yield from compute_plan(attempt))


def forecast(
    state: State,
    job: Job,
    first: ComputedPlan,
    snapshot_index: int,
    now_ns: int,
    roster: Roster,
    node_order: NodeOrder = shuffled,
) -> Steps[dict[str, GroupRollout]]:
    """Return the predicted rollout steps by group name; `first` is the job's `dry_run`.

    Groups without any step are left out.
    """
    if job.stop or job is state.job(job.key):
        return {}
    last = first
    if any(changes.deferred for changes in first.changes.values()):
        # To see whether the later passes find room, do a dry run that replaces everything at once.
        groups = tuple(replace(one, update=None) for one in job.task_groups)
        at_once = replace(job, task_groups=groups, update=UpdateStrategy())
        last = yield from dry_run(
            state, at_once, snapshot_index, now_ns, roster, node_order
        )
    draining: set[str] = set()
    for key in list(state.draining_keys):
        yield
        draining.update(
            one.task_group
            for one in state.allocations_on(key)
            if one.job_key == job.key and not one.is_terminal
        )
    rollouts = {}
    for group in job.task_groups:
        changes = first.changes.get(group.name, Changes())
        update = update_of(job, group, state.version)
        if update is None:
            rollout = _without_deployment(job, changes)
        else:
            rollout = _deployment(state, job, group, update, changes)
        risks = [*rollout.risks]
        if failed := last.failed.get(group.name) or first.failed.get(group.name):
            lacking = _allocations(failed.coalesced_failures + 1)
            start = "No node fits" if failed.is_ruled_out else "There is no room for"
            risks.append(f"{start} {lacking} of the new version.")
        if update is not None and group.name in draining:
            risks.append(
                "A drain is moving this group too: the update may wait for it."
            )
        if state.scheduler.pause_eval_broker:
            risks.append(
                "The scheduler is paused: nothing happens until it is resumed."
            )
        if rollout.steps:
            rollouts[group.name] = replace(rollout, risks=tuple(risks))
    return rollouts


def _allocations(count: int) -> str:
    return "1 allocation" if count == 1 else f"{count} allocations"


def _step(action: RolloutAction, count: int, text: str) -> Iterator[RolloutStep]:
    if count > 0:
        yield RolloutStep(
            action=action, count=count, text=text.format(_allocations(count))
        )


def _rounds(count: int, at_a_time: int) -> int:
    return -(-count // at_a_time)


def _without_deployment(job: Job, changes: Changes) -> GroupRollout:
    count = changes.updated + changes.deferred
    if not changes.deferred:
        risk = (
            "The group is down until the new allocations run. "
            "An Update block with MaxParallel above 0 replaces them in steps."
        )
        return GroupRollout(
            steps=(*_step(RolloutAction.REPLACE, count, "Replace {} at once"),),
            risks=() if job.type.runs_to_completion else (risk,),
        )
    update = job.update
    pace = f"{update.max_parallel} every {format_duration(update.stagger)}"
    return GroupRollout(
        steps=(*_step(RolloutAction.REPLACE, count, f"Replace {{}}, {pace}"),),
        duration_min=(_rounds(count, update.max_parallel) - 1) * update.stagger,
        on_failure="It goes on even if new allocations fail: health is not checked.",
    )


def _deployment(
    state: State, job: Job, group: TaskGroup, update: UpdateStrategy, changes: Changes
) -> GroupRollout:
    canaries, placed, limit = changes.canaries, changes.placed, update.max_parallel
    replaced, retired = changes.updated + changes.deferred, 0
    if canaries:
        # Once promoted, each canary takes the place of an old allocation, or else of a missing one.
        staying = changes.ignored + changes.updated_in_place + changes.migrated
        superseded = min(canaries, replaced)
        surplus = staying + canaries - superseded - group.count
        placed, retired = max(-surplus, 0), superseded + max(surplus, 0)
        replaced -= superseded
    # Beyond the limit, the first pass replaces only allocations that are still pending.
    pending = changes.updated if changes.updated > limit else 0
    replaced -= pending
    # Pending allocations and new instances are all placed in the first round, and use up its limit.
    rounds = bool(canaries) + _rounds(min(placed + pending, limit) + replaced, limit)
    promotion = "Promote {} once healthy"
    if not all(
        one.update.auto_promote
        for one in job.task_groups
        if one.update and one.update.canary
    ):
        promotion = "Wait for an operator to promote {} (nodestate job promote)"
    steps = (
        *_step(RolloutAction.STOP, changes.stopped, "Stop {} no longer needed"),
        *_step(
            RolloutAction.IN_PLACE,
            changes.updated_in_place,
            "Update {} in place, without a restart",
        ),
        *_step(
            RolloutAction.CANARY, canaries, "Start {} as canary, beside the old ones"
        ),
        *_step(RolloutAction.PROMOTE, canaries, promotion),
        *_step(RolloutAction.STOP, retired, "Stop {} made surplus by the canaries"),
        *_step(RolloutAction.PLACE, placed, "Start {}"),
        *_step(RolloutAction.REPLACE, pending, "Replace {} still pending, at once"),
        *_step(
            RolloutAction.REPLACE,
            replaced,
            f"Replace {{}}, {min(limit, replaced)} at a time as new ones become healthy",
        ),
    )
    if not group.count:
        return GroupRollout(steps=steps)
    risks = []
    if job.type.is_daemon:
        if replaced and not (changes.ignored or changes.updated_in_place):
            risks.append("The group is down on all its nodes at once.")
    elif min(limit, replaced) >= group.count:
        risks.append(
            "The group is down until the new allocations run. "
            "A Canary, or a MaxParallel below its Count, keeps it up."
        )
    is_manual = update.health_check == "manual"
    if is_manual:
        risks.append(
            "HealthCheck is manual: each step waits for an operator's verdict."
        )
    return GroupRollout(
        steps=steps,
        duration_min=0 if is_manual else max(rounds, 1) * update.min_healthy_time,
        on_failure=_on_failure(state, job, update),
        risks=tuple(risks),
    )


def _on_failure(state: State, job: Job, update: UpdateStrategy) -> str:
    cause = "If an allocation is unhealthy"
    if update.progress_deadline and not job.type.is_daemon:
        cause = f"After {format_duration(update.progress_deadline)} without progress"
    if not update.auto_revert:
        return f"{cause} it fails and stops where it is."
    stable = state.stable_version(job)
    if stable is None:
        return f"{cause} it fails, and there is no stable version to go back to."
    return f"{cause} it fails, and the job goes back to version {stable.version}."
