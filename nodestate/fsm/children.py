"""Creates the children of periodic and parameterized jobs: by timetable, force or dispatch.

A child is a job of its own, created with its evaluation in one entry. No cron spec is read
here: the leader works out the time of each launch, and the command carries that time.
"""

from base64 import b64encode
from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from nodestate.fsm.allocations import is_off_its_node
from nodestate.fsm.evaluations import AppliedEntry, decide_job_evaluation
from nodestate.fsm.jobs import decide_version
from nodestate.fsm.registry import Decision, decides, evolves
from nodestate.fsm.state import State
from nodestate.model.batch import (
    PAYLOAD_BYTES_MAX,
    PAYLOAD_FORBIDDEN,
    PAYLOAD_REQUIRED,
    PERIODIC_INFIX,
    Parameterized,
)
from nodestate.model.command import DispatchJob, ForceLaunch, LaunchJobs
from nodestate.model.evaluation import Trigger
from nodestate.model.event import Event, LaunchCursorMoved, LaunchCursorRemoved
from nodestate.model.job import Job, JobKey, job_text
from nodestate.model.outcome import JOB_NOT_FOUND, Accepted, RefusalCode, Refused
from nodestate.model.text import NANOSECONDS
from nodestate.model.versions import TIMETABLES_VERSION


@decides(LaunchJobs)
def decide_launch_jobs(state: State, command: LaunchJobs, index: int) -> list[Event]:
    """Create the child for each launch, and move the parent's launch cursor to the launch's time.

    A launch is skipped if the cursor has changed since the leader saw it: the launch was made
    already, or the job has a new timetable. The cursor moves without a child if
    `prohibit_overlap` forbids one, or if a forced launch has already created the child for that
    second.
    """
    entry = AppliedEntry(index, command.at_ns, command.seed)
    events: list[Event] = []
    launches = {
        JobKey((one.seen.namespace, one.seen.job_id)): one for one in command.launches
    }
    for key, launch in launches.items():
        if state.launch_cursors.get(job_text(key)) != launch.seen:
            continue
        moved = replace(launch.seen, after_s=launch.at_s, create_index=index)
        events.append(LaunchCursorMoved(moved))
        parent = state.jobs[key]
        assert parent.periodic is not None, "only a periodic job has a cursor"
        if parent.periodic.prohibit_overlap and _has_running_child(state, key):
            continue
        if _launch_key(parent, launch.at_s) not in state.jobs:
            events += _launch(state, parent, launch.at_s, entry)
    return events


def _has_running_child(state: State, key: JobKey) -> bool:
    """Say whether the job has a child that is not dead, or whose allocation is still stopping.

    Before `TIMETABLES_VERSION`, the allocations of dead children do not count.
    """
    if state.live_children.count(key):
        return True
    if state.version < TIMETABLES_VERSION:
        return False
    for id_ in state.launched_allocations.group(key):
        allocation = state.allocations[id_]
        child = state.job_of(allocation)
        if child and child.parent_key == key and not is_off_its_node(state, allocation):
            return True
    return False


@decides(ForceLaunch)
def decide_force_launch(
    state: State, command: ForceLaunch, index: int
) -> list[Event] | Refused:
    """Launch a child of a periodic job now, regardless of `prohibit_overlap`.

    The child's id ends with the current Unix time in seconds. If that id is taken, the first later
    second that gives a free id is used. Refuse if the job is missing, not periodic, stopped or
    parameterized, or if its `periodic` block is disabled.
    """
    parent = state.job(command.key)
    if parent is None:
        return Refused(RefusalCode.NOT_FOUND, JOB_NOT_FOUND)
    if parent.periodic is None:
        return Refused(RefusalCode.INVALID, "can't force launch non-periodic job")
    if not parent.launches:
        return Refused(
            RefusalCode.CONFLICT,
            f'force launch for job "{parent.id}" failed: '
            f'can\'t force run non-tracked job "{parent.id}" ({parent.namespace})',
        )
    at_s = command.at_ns // NANOSECONDS
    while _launch_key(parent, at_s) in state.jobs:
        at_s += 1
    return _launch(
        state, parent, at_s, AppliedEntry(index, command.at_ns, command.seed)
    )


def _launch_key(parent: Job, at_s: int) -> JobKey:
    return JobKey((parent.namespace, f"{parent.id}{PERIODIC_INFIX}{at_s}"))


def _launch(state: State, parent: Job, at_s: int, entry: AppliedEntry) -> list[Event]:
    _, child_id = _launch_key(parent, at_s)
    child = _child_of(parent, child_id, periodic=None)
    return _register(state, child, Trigger.PERIODIC_JOB, entry)


def _child_of(parent: Job, id_: str, **changes: Any) -> Job:
    return replace(parent, id=id_, name=id_, parent_id=parent.id, **changes)


def _register(
    state: State, child: Job, trigger: Trigger, entry: AppliedEntry
) -> list[Event]:
    """Create the child job, and its evaluation unless the child is itself a parent job."""
    events = decide_version(state, child, entry)
    if child.is_parent:
        # The dispatched child of a job that is both parameterized and periodic is periodic.
        return events
    index = entry.entry_index
    return [
        *events,
        decide_job_evaluation(child, trigger, entry, job_modify_index=index),
    ]


@decides(DispatchJob)
def decide_dispatch_job(
    state: State, command: DispatchJob, index: int
) -> Decision | Refused:
    """Create a child of a parameterized job, with the command's payload and meta.

    Refuse if the job is missing, stopped, not parameterized or itself dispatched, or if the
    dispatch breaks its `parameterized` block. Then, if a child with the same idempotency token
    exists, answer with that child and write nothing. Otherwise refuse if the child's id is taken.
    """
    namespace, id_ = command.key
    parent = state.job(command.key)
    if parent is None:
        return Refused(RefusalCode.NOT_FOUND, "parameterized job not found")
    if parent.parameterized_job is None or parent.dispatched:
        text = f'Specified job "{id_}" is not a parameterized job'
        return Refused(RefusalCode.INVALID, text)
    if parent.stop:
        return Refused(RefusalCode.CONFLICT, f'Specified job "{id_}" is stopped')
    if fault := next(_dispatch_faults(parent.parameterized_job, command), ""):
        return Refused(RefusalCode.INVALID, fault)
    keys = state.children_by_token.group((command.key, command.idempotency_token))
    if keys:
        found = state.jobs[min(keys)]
        answer = Accepted(job_modify_index=found.create_index, written_ids=(found.id,))
        return Decision([], answer)
    if (namespace, command.child_id) in state.jobs:
        return Refused(RefusalCode.CONFLICT, f'job "{command.child_id}" already exists')
    child = _child_of(
        parent,
        command.child_id,
        dispatched=True,
        priority=command.priority or parent.priority,
        payload=b64encode(command.payload).decode() or None,
        meta=dict(sorted({**(parent.meta or {}), **command.meta}.items())) or None,
        dispatch_idempotency_token=command.idempotency_token,
    )
    entry = AppliedEntry(index, command.at_ns, command.seed)
    events = _register(state, child, Trigger.JOB_REGISTER, entry)
    return Decision(events, Accepted(job_modify_index=index, written_ids=(child.id,)))


def _dispatch_faults(block: Parameterized, command: DispatchJob) -> Iterator[str]:
    """Yield each way in which the dispatch breaks the job's `parameterized` block."""
    size = len(command.payload)
    if block.payload == PAYLOAD_REQUIRED and not size:
        yield "Payload is not provided but required by parameterized job"
    if block.payload == PAYLOAD_FORBIDDEN and size:
        yield "Payload provided but forbidden by parameterized job"
    if size > PAYLOAD_BYTES_MAX:
        yield f"Payload exceeds maximum size; {size} > {PAYLOAD_BYTES_MAX}"
    required = {*(block.meta_required or ())}
    optional = {*(block.meta_optional or ())}
    if others := sorted(command.meta.keys() - required - optional):
        yield f"Dispatch request included unpermitted metadata keys: [{' '.join(others)}]"
    if missing := sorted(required - command.meta.keys()):
        yield f"Dispatch did not provide required meta keys: [{' '.join(missing)}]"


@evolves(LaunchCursorMoved)
def evolve_cursor_moved(state: State, event: LaunchCursorMoved) -> None:
    state.put(State.launch_cursors, event.cursor)


@evolves(LaunchCursorRemoved)
def evolve_cursor_removed(state: State, event: LaunchCursorRemoved) -> None:
    state.remove(State.launch_cursors, job_text(event.key))
