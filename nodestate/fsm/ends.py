"""Whether batch work that is reported `complete` has finished, or was only stopped.

Nomad's agent and ours report an allocation as `complete` after they were told to stop it. Only the
task events show whether the work finished or was stopped, so a report without events is taken as it
is.
"""

from collections.abc import Callable

from msgspec.structs import replace

from nodestate.fsm.disconnects import restore_index
from nodestate.fsm.shutdowns import WorkView
from nodestate.fsm.state import State
from nodestate.model.allocation import (
    COMPLETE,
    CUT_SHORT,
    FAILED,
    TASK_KILLED,
    Allocation,
    ReportedAllocation,
    TaskState,
    has_timed_out,
    has_work_left,
    have_succeeded,
    needed_tasks,
)
from nodestate.model.job import TaskGroup
from nodestate.model.versions import CUT_SHORT_VERSION, UNDONE_STOPS_VERSION


def failed_if_cut_short(
    state: State, stored: Allocation, sent: ReportedAllocation
) -> ReportedAllocation:
    """Return the report, changed to `failed` if it says `complete` for batch work that was killed.

    This applies to work that was stopped for a move or the loss of its node, or by a stop that a
    restore has undone since. Work that its job does not want any more stays complete. So does
    work that was killed for its `max_run_duration`, or that is stored as complete already. Only
    the tasks that do the work are looked at (`needed_tasks`).
    """
    if (
        sent.client_status != COMPLETE
        or stored.client_status == COMPLETE
        or not stored.job_type.runs_to_completion
    ):
        return sent
    is_cut: Callable[[TaskState], bool]
    if state.version >= CUT_SHORT_VERSION and _is_still_wanted(state, stored):
        is_cut = has_work_left
    elif (
        state.version >= UNDONE_STOPS_VERSION
        and stored.create_index < restore_index(state)
        and not stored.is_stopping
    ):
        is_cut = _was_killed
    else:
        return sent
    states = sent.task_states or {}
    killed: dict[str, TaskState] = {}
    for name in needed_tasks(_group_of(state, stored)):
        task = states.get(name)
        if task and is_cut(task):
            killed[name] = replace(task, failed=True)
    if not killed or has_timed_out(sent):
        return sent
    return replace(
        sent,
        client_status=FAILED,
        client_description=CUT_SHORT,
        task_states=states | killed,
    )


def is_work_over(view: WorkView, one: Allocation) -> bool:
    """Say whether batch work must not run again: it is done, or has used up its run time."""
    is_out_of_time = one.client_status == COMPLETE and has_timed_out(one)
    return is_out_of_time or has_done_its_work(view, one)


def has_done_its_work(view: WorkView, one: Allocation) -> bool:
    """Say whether the allocation is complete batch work whose tasks' events show exit code 0.

    Only the leader task counts, or else all main tasks; the answer is false if one of them has
    no events. If the allocation's job version or group is unknown, being complete is enough.
    """
    if not one.job_type.runs_to_completion or one.client_status != COMPLETE:
        return False
    names = needed_tasks(_group_of(view, one))
    tasks = [(one.task_states or {}).get(name) for name in names]
    return all(task and task.events and not has_work_left(task) for task in tasks)


def have_tasks_succeeded(view: WorkView, one: Allocation) -> bool:
    """Say whether the tasks that do batch work have ended by themselves with exit code 0.

    An agent may report that, and fall silent before it reports the allocation's end.
    """
    is_batch = one.job_type.runs_to_completion
    return is_batch and have_succeeded(_group_of(view, one), one.task_states)


def _is_still_wanted(state: State, stopped: Allocation) -> bool:
    job = state.job(stopped.job_key)
    return job is not None and not job.stop and stopped.is_work_wanted


def _group_of(view: WorkView, one: Allocation) -> TaskGroup | None:
    job = view.job_of(one)
    return job.group(one.task_group) if job else None


def _was_killed(task: TaskState) -> bool:
    return task.events[-1].type == TASK_KILLED if task.events else False
