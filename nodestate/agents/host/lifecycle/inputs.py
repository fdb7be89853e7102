"""Pure functions that return an allocation's record as changed by one event.

The events come from the servers, the agent itself, users, checks, templates and drivers.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from msgspec.structs import replace

from nodestate.agents import tasks
from nodestate.agents.assignments import Assignment
from nodestate.agents.host.drivers.interface import Exit
from nodestate.agents.host.lifecycle.record import (
    AllocationRecord,
    Now,
    RunPhase,
    Stop,
    StopCause,
    StopStage,
    TaskRecord,
    is_sidecar,
    runs_once,
)
from nodestate.agents.tasks import DEAD, Restarts
from nodestate.agents.work import is_judged
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    LOST,
    PENDING,
    RUNNING,
    TaskState,
    Wait,
)
from nodestate.model.text import NO_TIME

ENDED_RUNS_MAX: Final = 16
BY_USER: Final = "User requested task to restart"

# The servers, and earlier agents


def received(assignment: Assignment, node_pool: str, now: Now) -> AllocationRecord:
    """Return the first record of an allocation, with the task states that the servers know."""
    known, group = assignment.task_states or {}, assignment.group
    if assignment.fault:
        state = tasks.not_started(
            tasks.received(now.wall_ns), now.wall_ns, assignment.fault
        )
        known = dict.fromkeys(assignment.task_names, state)
    names = (
        [one.name for one in group.tasks]
        if group
        else [*known]
        if assignment.fault
        else []
    )
    return AllocationRecord(
        assignment=_own_part(assignment),
        node_pool=node_pool,
        tasks={
            name: TaskRecord(state=known.get(name) or tasks.received(now.wall_ns))
            for name in names
        },
        has_begun=any(one.started_at != NO_TIME for one in known.values()),
        passed_check_ids=() if known else None,
        is_unwanted=not assignment.is_wanted,
        health=assignment.deployment_status,
    )


def assigned(
    record: AllocationRecord, assignment: Assignment, now: Now
) -> AllocationRecord:
    """Update the record from the servers' latest version of the allocation.

    If the servers know that the allocation is complete or has failed, all its tasks are marked
    dead.
    """
    if assignment.deployment_id != record.assignment.deployment_id:
        # An update in place: the tasks run on, and are judged anew.
        record = replace(record, health=None, judged_from_s=None)
    own = _own_part(assignment)
    if previous_id := record.assignment.previous_allocation:  # see `linked`
        own = replace(own, previous_allocation=previous_id)
    if own.group is None or set(own.task_names) != record.tasks.keys():
        # The servers send a finished allocation without its job.
        own = replace(own, job=record.assignment.job)
    record = merged(replace(record, assignment=own), assignment.task_states or {})
    if assignment.client_status in (COMPLETE, FAILED):
        record = changed(record, partial(tasks.killed, at_ns=now.wall_ns))
    elif assignment.client_status == LOST:
        record = replace(record, is_lost=True)
    return replace(record, is_unwanted=record.is_unwanted or not assignment.is_wanted)


def listed(
    record: AllocationRecord,
    assignment: Assignment,
    *,
    is_first: bool,
    keeps_tasks: bool,
) -> AllocationRecord:
    """Record that a server lists the allocation; `is_first` for this agent's first listing."""
    if is_first and is_judged(assignment.deployment_status):
        record = replace(record, health=assignment.deployment_status)
    is_trusted = keeps_tasks and not record.is_interrupted
    return replace(record, is_trusted=is_trusted, dropped_s=None)


def linked(record: AllocationRecord, previous_id: str) -> AllocationRecord:
    """Make `previous_id` the allocation's predecessor, skipping those that have left nothing here.

    After a snapshot restore nothing would be known of the skipped allocations, and the chain of
    predecessors would break.
    """
    assignment = replace(record.assignment, previous_allocation=previous_id)
    return replace(record, assignment=assignment)


def waiting(record: AllocationRecord, wait: Wait, now: Now) -> AllocationRecord:
    return changed(record, lambda x: tasks.noted(x, now.wall_ns, "Waiting", wait.text))


def heard(record: AllocationRecord, ttl_end_s: float) -> AllocationRecord:
    group = record.assignment.group
    is_timed = group and group.on_disconnect.stop_on_client_after
    return replace(record, ttl_end_s=ttl_end_s if is_timed else None)


def stalled(record: AllocationRecord, now: Now) -> AllocationRecord:
    """Add an event to each pending task, which says that the task waits for the disk."""
    text = "Waiting for the disk: the node's data directory does not answer"

    def noted(state: TaskState) -> TaskState:
        # The event must be saved too, so a slow disk would otherwise add events without end.
        is_told = bool(state.events and state.events[-1].display_message == text)
        if state.state != PENDING or is_told:
            return state
        return tasks.noted(state, now.wall_ns, "Disk Stalled", text)

    return changed(record, noted)


def unwanted(record: AllocationRecord) -> AllocationRecord:
    return replace(record, is_unwanted=True)


def dropped(record: AllocationRecord, now: Now) -> AllocationRecord:
    """Record that the servers have forgotten the allocation; it is lost unless they stopped it."""
    return replace(
        record,
        is_unwanted=True,
        is_lost=record.is_lost or not record.is_unwanted,
        dropped_s=record.dropped_s or now.monotonic_s,
        abandoned_ns=record.abandoned_ns if record.is_over else now.wall_ns,
    )


def merged(
    record: AllocationRecord, known: Mapping[str, TaskState]
) -> AllocationRecord:
    """Adopt each task state of `known` that is further on than the record's.

    A state is further on if it has more restarts, or has as many and is dead. The record may be
    behind because its latest changes were not saved.
    """
    for name, task in record.tasks.items():
        if (state := known.get(name)) is None:
            continue
        if (state.restarts, state.state == DEAD) > (task.state.restarts, task.is_dead):
            if state.state != DEAD and task.phase is RunPhase.RUNNING:
                state = replace(state, state=RUNNING)
            if task.state.started_at.ns > state.started_at.ns:
                # A snapshot restore has brought back an earlier end. Keep the later start time: it
                # tells which allocation started last, and so has the sticky disk.
                state = replace(state, started_at=task.state.started_at)
            record = replace(record.with_task(name, state=state), has_begun=True)
    return record


def _own_part(assignment: Assignment) -> Assignment:
    """Return an assignment as the record stores it, without statuses or the job's other groups.

    The agent itself reports the statuses, so their echo from the servers must not count as a
    change.
    """
    job, group = assignment.job, assignment.group
    return replace(
        assignment,
        job=job and replace(job, task_groups=(group,) if group else ()),
        client_status=PENDING,
        task_states=None,
        deployment_status=None,
        modify_time=0,
    )


def resumed(record: AllocationRecord) -> AllocationRecord:
    """Prepare an earlier agent's record for this agent: mark every task as `SOUGHT`.

    The drivers are then asked for each task's run, since a record cannot know what runs now.
    """
    # A start may have failed because of the disk. Then only the servers were told, and the record
    # does not show the failure.
    phases = {one.phase for one in record.tasks.values()}
    if RunPhase.STARTING in phases or not record.has_begun:
        record = replace(record, is_trusted=False)
    sought = {}
    for name, task in record.tasks.items():
        stop = task.stop
        if stop is not None and stop.stage is StopStage.KILLED:
            # SIGKILL may not have been sent.
            stop = replace(stop, stage=StopStage.SIGNALLED)
        sought[name] = replace(task, phase=RunPhase.SOUGHT, stop=stop)
    return replace(
        record, tasks=sought, hook_count=1, is_interrupted=False, judged_from_s=None
    )


def rebooted(record: AllocationRecord, saved: Now, now: Now) -> AllocationRecord:
    """Adapt a record that was saved before the machine's last boot: reset its monotonic times.

    The record is no longer trusted, since the allocation may have been replaced elsewhere by now.
    """
    now_s = now.monotonic_s
    if record.began_s is not None:
        # Only the wall clock can tell how long ago the record was saved.
        saved_s = now_s - max(now.wall_ns - saved.wall_ns, 0) / 1e9
        record = replace(record, began_s=saved_s - (saved.monotonic_s - record.began_s))
    return replace(
        record,
        tasks={
            name: replace(
                task,
                run_id="",
                started_s=now_s,
                stop=task.stop and replace(task.stop, since_s=now_s),
                not_before_s=now_s,
                failure_count=0,
            )
            for name, task in record.tasks.items()
        },
        is_trusted=False,
        is_from_earlier_boot=True,
        ttl_end_s=None,
        dropped_s=None if record.dropped_s is None else now_s,
        stop=None,
    )


# The agent itself


def interrupted(record: AllocationRecord) -> AllocationRecord:
    """Record that the agent is ending, so that the allocation's processes are stopped.

    Their tasks are left `pending`, since they have not completed.
    """
    return replace(record, is_interrupted=True, is_trusted=False)


def cleared(record: AllocationRecord) -> AllocationRecord:
    """Record that the allocation's runs are cleared away; it is over if all tasks are dead.

    An allocation that was interrupted by the agent's end still has pending tasks.
    """
    return replace(record, is_over=all(one.is_dead for one in record.tasks.values()))


# Users, checks and templates


def changed(
    record: AllocationRecord, change: Callable[[TaskState], TaskState]
) -> AllocationRecord:
    """Change the state of each task that is not dead."""
    return replace(
        record,
        tasks={
            name: task if task.is_dead else replace(task, state=change(task.state))
            for name, task in record.tasks.items()
        },
    )


def failing(record: AllocationRecord, reason: str, now: Now) -> AllocationRecord:
    """Mark every task that is not dead as failed, which stops the allocation.

    A plain stop would end as `complete`, and the servers do not replace a complete allocation.
    """
    return changed(
        record,
        lambda one: tasks.noted(one, now.wall_ns, tasks.KILLING, reason, fails=True),
    )


def restart_of_all_asked(record: AllocationRecord) -> AllocationRecord:
    return replace(record, is_restarting=True)


def restart_asked(
    record: AllocationRecord, name: str, cause: StopCause, reason: str, now: Now
) -> AllocationRecord:
    task = record.tasks[name]
    if not task.is_up or record.stop is not None:
        return record
    state = tasks.restart_signaled(task.state, now.wall_ns, reason)
    stop = Stop(cause=cause, since_s=now.monotonic_s)
    return record.with_task(name, state=state, stop=stop)


# Drivers


def started(
    record: AllocationRecord, name: str, run_id: str, now: Now
) -> AllocationRecord:
    """Record that a task runs: it was just started, or an earlier agent's run was found."""
    task = record.tasks[name]
    if not task.is_dead and (
        task.state.state != RUNNING or task.run_id not in ("", run_id)
    ):
        state = tasks.started(task.state, now.wall_ns)
        record = record.with_task(
            name, state=state, started_s=now.monotonic_s, stop=None
        )
    record = record.with_task(name, phase=RunPhase.RUNNING, run_id=run_id)
    return replace(record, has_begun=True)


def without_run(record: AllocationRecord, name: str) -> AllocationRecord:
    """Record that no run was found, or that a start was called off."""
    if record.tasks[name].state.state == RUNNING:
        # Only the servers may know how the run has ended.
        record = replace(record, is_trusted=False)
    return record.with_task(name, phase=RunPhase.IDLE, run_id="")


def signalled(record: AllocationRecord, name: str, now: Now) -> AllocationRecord:
    if (stop := record.tasks[name].stop) is None:
        return record
    stop = replace(stop, stage=StopStage.SIGNALLED, since_s=now.monotonic_s)
    return record.with_task(name, stop=stop)


def not_signalled(record: AllocationRecord, name: str, end: Exit) -> AllocationRecord:
    """Set a stop back to before its signal, if the run ended before the signal could reach it.

    That happens while the stop is still being saved, or while the driver does not answer. The exit
    then counts as the task's own.
    """
    stop = record.tasks[name].stop
    if stop is None or not (stop.stage is StopStage.SIGNALLING or end.is_before_signal):
        return record
    return signal_withdrawn(record, name)


def signal_withdrawn(record: AllocationRecord, name: str) -> AllocationRecord:
    """Set a stop back to before its signal, which has not reached the run and never will."""
    stop = record.tasks[name].stop
    return record.with_task(name, stop=stop and replace(stop, stage=StopStage.DELAYING))


def exited(
    record: AllocationRecord, name: str, end: Exit, now: Now
) -> AllocationRecord:
    """Record a run's exit, and decide from its stop's cause or the restart policy what follows."""
    task, spec, signal = record.tasks[name], record.spec(name), max(-end.code, 0)
    ended = (*task.ended_run_ids, task.run_id)[-ENDED_RUNS_MAX:]
    record = record.with_task(
        name, phase=RunPhase.IDLE, run_id="", ended_run_ids=ended, stop=None
    )
    if task.is_dead:
        return record
    state = tasks.terminated(
        task.state,
        end.at_ns or now.wall_ns,
        128 + signal if signal else end.code,
        signal,
        is_oom_killed=end.is_oom_killed,
    )
    may_end = runs_once(spec) or (record.assignment.is_batch and not is_sidecar(spec))
    is_own_end = task.stop is None or task.stop.is_waiting
    if is_own_end and may_end and end.code == 0 and not end.is_oom_killed:
        return record.with_task(name, state=state)
    if (
        task.stop is None
        or task.stop.cause is StopCause.CHECK
        or (is_own_end and may_end)
    ):
        return failed_once(record, name, state, now)
    if task.stop.cause is StopCause.RESTART and record.stop is None:
        return record.with_task(name, state=tasks.restarting(state, now.wall_ns, 0, ""))
    # Not dead yet: `steps` says whether it is killed, interrupted or restarted.
    return record.with_task(name, state=replace(state, state=RUNNING), stop=task.stop)


def failed_once(
    record: AllocationRecord, name: str, state: TaskState, now: Now
) -> AllocationRecord:
    """Count a failed run or start, and restart the task or give it up, as its restart policy says.

    `state` is the task's state with the failure's event already added.
    """
    task, now_ns = record.tasks[name], round(now.monotonic_s * 1e9)
    policy = record.spec(name).restart_policy or record.assignment.restart_policy
    restarts = Restarts(round(task.interval_began_s * 1e9), task.failure_count)
    again_ns = restarts.next_ns(policy, now_ns)
    if again_ns is None:
        state = tasks.given_up(state, now.wall_ns, policy.attempts)
    else:
        state = tasks.restarting(state, now.wall_ns, again_ns - now_ns)
    return record.with_task(
        name,
        state=state,
        phase=RunPhase.IDLE,
        not_before_s=(again_ns or 0) / 1e9,
        interval_began_s=restarts.began_ns / 1e9,
        failure_count=restarts.count,
    )


def failed(
    record: AllocationRecord, name: str, reason: str, now: Now
) -> AllocationRecord:
    """Fail a task for good, without a restart. Any run is cleared away when the allocation ends."""
    task = record.tasks[name]
    state = (
        task.state
        if task.is_dead
        else tasks.not_started(task.state, now.wall_ns, reason)
    )
    return record.with_task(name, state=state, phase=RunPhase.IDLE, stop=None)
