"""Jobs: register, stop, purge, revert and scale, each with its evaluation in one entry."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from nodestate.fsm.evaluations import (
    AppliedEntry,
    decide_cancel_follow_ups,
    decide_job_evaluation,
)
from nodestate.fsm.namespaces import (
    decide_namespace_of_job,
    has_namespace,
    namespace_fault,
)
from nodestate.fsm.node_pools import place_in_pool, refuse_start_without_pool
from nodestate.fsm.registry import Decision, decides, evolves
from nodestate.fsm.scaling import decide_policies, with_policy_ids, without_policy_ids
from nodestate.fsm.state import State
from nodestate.fsm.system_failures import may_try_again
from nodestate.model.allocation import (
    FAILED,
    Allocation,
)
from nodestate.model.batch import PERIODIC_INFIX, LaunchCursor
from nodestate.model.command import (
    DeregisterJob,
    EvaluateJob,
    RegisterJob,
    RevertJob,
    ScaleJob,
    SetJobStability,
)
from nodestate.model.deployment import (
    DEPLOYMENT_CANCELLED,
    JOB_STOPPED,
    NEWER_JOB,
    ScalingEvent,
    changed_deployment,
    has_any_own_update,
    has_deployments,
    with_explicit_pace,
)
from nodestate.model.encoding import MSGPACK
from nodestate.model.evaluation import Trigger
from nodestate.model.event import (
    AllocationMarked,
    DeploymentRemoved,
    DeploymentStatusUpdated,
    Event,
    JobChanged,
    JobPurged,
    JobRegistered,
    JobSourceKept,
    JobStabilityUpdated,
    JobStatusExplained,
    JobStatusUpdated,
    JobStopped,
    JobSummaryUpdated,
    LaunchCursorMoved,
    LaunchCursorRemoved,
    NamespaceUpserted,
    ScalingEventAdded,
)
from nodestate.model.job import (
    DEFAULT_UPDATE,
    JOB_COUNT_MAX,
    SERVER_FIELDS,
    Job,
    JobKey,
    JobStatus,
    TaskGroup,
    version_key,
)
from nodestate.model.outcome import JOB_NOT_FOUND, Accepted, RefusalCode, Refused
from nodestate.model.text import NANOSECONDS, fault_list
from nodestate.model.versions import (
    DEFAULT_DEPLOYMENTS_VERSION,
    EARLY_JOBS_VERSION,
    INHERITED_SOURCES_VERSION,
    KEPT_PARENTS_VERSION,
    NAMESPACES_VERSION,
)

_TOO_MANY: Final = f"total count was greater than job_max_count: {{}} > {JOB_COUNT_MAX}"
_NO_GROUP: Final = 'task group "{}" specified for scaling does not exist in job'


def is_same_spec(one: Job, other: Job) -> bool:
    """Say whether two jobs are equal, apart from the fields that the servers set.

    The ids of scaling policies and `explicit_pace` are ignored too. The jobs' encoded bytes are
    compared, so `1`, `1.0` and `true` all differ.
    """
    return _specification(one) == _specification(other)


def _specification(job: Job) -> bytes:
    job = with_explicit_pace(without_policy_ids(job))
    return MSGPACK.encode(replace(job, **SERVER_FIELDS))


# Registration


@decides(RegisterJob)
def decide_register_job(
    state: State, command: RegisterJob, index: int
) -> Decision | Refused:
    """Create an evaluation, and a new version if the specification changed.

    A periodic or parameterized job gets no evaluation. An unchanged system job gets a new
    version if its failed deployment may be tried again (`may_try_again`). The command's source
    file is kept only with a new version.
    """
    known = state.job(command.job.key)
    refused = _refuse_registration(known, command)
    if refused is not None:
        return refused
    sent = place_in_pool(state, command.job)
    if isinstance(sent, Refused):
        return sent
    if known is not None and state.version >= KEPT_PARENTS_VERSION:
        sent = _with_parent_of(known, sent)
    if command.keeps_counts and known is not None:
        sent = with_counts_of(known, sent)
        total = sum(one.count for one in sent.task_groups)
        if total > JOB_COUNT_MAX:
            return Refused(RefusalCode.INVALID, _TOO_MANY.format(total))
    if command.keeps_resources and known is not None:
        groups = (
            _with_resources_of(known.group(one.name), one) for one in sent.task_groups
        )
        sent = replace(sent, task_groups=tuple(groups))
    may_create = not command.needs_namespace
    namespace_events = decide_namespace_of_job(
        state, sent, index, may_create=may_create
    )
    if isinstance(namespace_events, Refused):
        return namespace_events
    entry = AppliedEntry(index, command.at_ns, command.seed)
    events = _register(state, sent, entry, command.eval_priority)
    registered = events[0] if events else None
    if (
        command.source
        and isinstance(registered, JobRegistered)
        and state.version >= NAMESPACES_VERSION
    ):
        events.append(JobSourceKept(version_key(registered.job), command.source))
    return _job_decision(known, events + namespace_events, index)


def _job_decision(known: Job | None, events: list[Event], index: int) -> Decision:
    """Return the events together with the answer for the caller.

    The answer has the job's `JobModifyIndex` after the events, and the name of any namespace
    that the events create.
    """
    if known is not None and not any(
        isinstance(one, JobRegistered | JobStopped | JobPurged) for one in events
    ):
        index = known.job_modify_index
    created = tuple(one.record_id for one in events if type(one) is NamespaceUpserted)
    return Decision(events, Accepted(job_modify_index=index, written_ids=created))


def _register(
    state: State, sent: Job, entry: AppliedEntry, priority: int = 0
) -> list[Event]:
    """Return the events of a registration: a new version, if needed, and an evaluation.

    An unchanged job gets a new version only to retry a system job's failed deployment. A
    periodic or parameterized job gets no evaluation.
    """
    known = state.job(sent.key)
    events: list[Event] = []
    if known is None or not is_same_spec(known, sent) or may_try_again(state, known):
        events = decide_version(state, sent, entry)
        job_index = entry.entry_index
    else:
        job_index = known.job_modify_index
    if sent.is_parent:
        return events
    evaluation = decide_job_evaluation(
        sent, Trigger.JOB_REGISTER, entry, job_modify_index=job_index, priority=priority
    )
    return [*events, evaluation]


def decide_version(
    state: State, sent: Job, entry: AppliedEntry, *, is_rollback: bool = False
) -> list[Event]:
    """Create the job's next version, and cancel the active deployment of the previous version.

    In a rollback, the caller fails that deployment instead. The new version is then stable from
    the start, so that its own failure does not roll back again. The first event is always the
    `JobRegistered`, even for an unchanged specification. No evaluation is created.
    """
    known = state.job(sent.key)
    job = _registered(
        known, with_released_pace(state, sent), entry.entry_index, entry.at_ns
    )
    if known is None and state.version >= DEFAULT_DEPLOYMENTS_VERSION:
        # A purged job's versions are kept while its allocations remain. After a restore they
        # may have the same create index as this new job, so number the new version after them.
        kept = (
            one
            for one in state.versions_of(job.key)
            if one.create_index == job.create_index
        )
        job = replace(job, version=1 + max((one.version for one in kept), default=-1))
    job = with_policy_ids(state, replace(job, stable=is_rollback))
    cancelled = [] if is_rollback else _cancel_deployment(state, job, entry)
    events = [
        JobRegistered(job),
        *cancelled,
        *decide_policies(state, known, job),
        *_decide_cursor(known, job),
    ]
    if job.stop:
        events += decide_cancel_follow_ups(state, job.key, entry)
    return events


def with_released_pace(state: State, job: Job) -> Job:
    """Return the job, with `explicit_pace` set if it needs that to roll out as in release 0.3.0.

    Release 0.3.0 paced a system job by its stagger, even by the default stagger. Later releases use
    the default stagger only if the job has `explicit_pace`. So this function sets `explicit_pace`
    on a system job that has the default stagger and whose version was stored under the rules of
    0.3.0. Any other job is returned unchanged.
    """
    is_early = state.version >= EARLY_JOBS_VERSION and state.is_early_version(job)
    if is_early and job.type.is_daemon and job.update.stagger == DEFAULT_UPDATE.stagger:
        return with_explicit_pace(job, {group.name for group in job.task_groups})
    return job


def decide_same_source(state: State, origin: Job, events: list[Event]) -> list[Event]:
    """Return the event that gives a new job version the same source file as `origin`.

    The new version is taken from `events[0]`. Return no event if `events` does not begin with a new
    version, or if `origin` has no source.
    """
    source = state.job_sources.get(version_key(origin))
    made = events[0] if events else None
    if source is None or state.version < INHERITED_SOURCES_VERSION:
        return []
    if not isinstance(made, JobRegistered | JobStopped):
        return []
    return [JobSourceKept(version_key(made.job), source)]


def _decide_cursor(known: Job | None, job: Job | None) -> list[Event]:
    """Create, reset or remove a periodic job's launch cursor when `job` replaces `known`.

    A new timetable counts from the job's submission. Any other change leaves the cursor alone,
    so a launch that is due still happens.
    """
    launching = known if known is not None and known.launches else None
    if job is None or not job.launches:
        return [] if launching is None else [LaunchCursorRemoved(launching.key)]
    if launching is not None and launching.periodic == job.periodic:
        return []
    cursor = LaunchCursor(
        namespace=job.namespace,
        job_id=job.id,
        after_s=job.submit_time // NANOSECONDS,
        create_index=job.modify_index,
    )
    return [LaunchCursorMoved(cursor)]


def _cancel_deployment(state: State, job: Job, entry: AppliedEntry) -> list[Event]:
    deployment = state.latest_deployment(job.key)
    if deployment is None or not deployment.is_active:
        return []
    cancelled = changed_deployment(
        deployment,
        entry.entry_index,
        entry.at_ns,
        status=DEPLOYMENT_CANCELLED,
        status_description=JOB_STOPPED if job.stop else NEWER_JOB,
    )
    return [DeploymentStatusUpdated(cancelled)]


def _with_parent_of(known: Job, sent: Job) -> Job:
    """Return `sent` with the parent that launched `known`, since no request may name a parent.

    The parent is kept only if the job's id is that of a periodic launch by that parent, because
    early releases stored whatever `ParentID` was submitted. A dispatched job needs no such rule, as
    it cannot be registered again.
    """
    is_launched = known.id.startswith(known.parent_id + PERIODIC_INFIX)
    return replace(sent, parent_id=known.parent_id) if is_launched else sent


def with_counts_of(known: Job, sent: Job) -> Job:
    counts = {group.name: group.count for group in known.task_groups}
    groups = tuple(
        replace(group, count=counts.get(group.name, group.count))
        for group in sent.task_groups
    )
    return replace(sent, task_groups=groups)


def _with_resources_of(known: TaskGroup | None, sent: TaskGroup) -> TaskGroup:
    """Return the group `sent`, with each task's resources taken from `known` if it has the task.

    Networks stay as sent, because the job's services were validated against those ports.
    """
    before = {task.name: task for task in known.tasks} if known else {}
    tasks = []
    for task in sent.tasks:
        kept = before.get(task.name, task).resources
        tasks.append(
            replace(task, resources=replace(kept, networks=task.resources.networks))
        )
    return replace(sent, tasks=tuple(tasks))


def _refuse_registration(known: Job | None, command: RegisterJob) -> Refused | None:
    if command.is_index_enforced:
        reason = _wrong_index(known, command.enforced_index)
        if reason:
            return Refused(RefusalCode.CONFLICT, reason)
    if known is None:
        return None
    if fault := next(_update_faults(known, command.job), ""):
        return Refused(RefusalCode.INVALID, fault)
    return None


def _update_faults(known: Job, sent: Job) -> Iterator[str]:
    if known.type is not sent.type:
        yield f'cannot update job from type "{known.type}" to "{sent.type}"'
    if known.dispatched:
        yield "field 'Dispatched' is read-only"
    for kind, before, after in (
        ("periodic", known.periodic is not None, sent.periodic is not None),
        ("parameterized", known.is_parameterized, sent.is_parameterized),
    ):
        if before and not after:
            yield f"cannot update {kind} job to being non-{kind}"
        if after and not before:
            yield f"cannot update non-{kind} job to being {kind}"


def _wrong_index(known: Job | None, enforced: int) -> str:
    """Return why the job does not match the enforced modify index, `""` if it does.

    An index of 0 demands that the job does not exist.
    """
    text = f"Enforcing job modify index {enforced}: "
    if known is None:
        return text + "job does not exist" if enforced else ""
    if not enforced:
        return text + "job already exists"
    if known.job_modify_index != enforced:
        return (
            f"{text}job exists with conflicting job modify index: "
            f"{known.job_modify_index}"
        )
    return ""


def _registered(known: Job | None, sent: Job, index: int, at_ns: int) -> Job:
    """Return `sent` as the version after `known`, with the fields that the servers set."""
    return replace(
        sent,
        status=JobStatus.PENDING if known is None else known.status,
        status_description="",
        stable=False,
        version=0 if known is None else known.version + 1,
        submit_time=at_ns,
        create_index=index if known is None else known.create_index,
        modify_index=index,
        job_modify_index=index,
    )


# Deregistration


@decides(DeregisterJob)
def decide_deregister_job(state: State, command: DeregisterJob, index: int) -> Decision:
    """Stop the job in a new version, or purge it; an unknown job is not an error.

    Stopping a job that is stopped already makes no new version. An evaluation is always created,
    unless the job is unknown, periodic or parameterized.
    """
    known = state.job(command.key)
    if known is None:
        return Decision([])
    events: list[Event] = []
    entry = AppliedEntry(index, command.at_ns, command.seed)
    if command.no_shutdown_delay:
        events += decide_skip_shutdown_delay(state.allocations_of(known.key), index)
    if command.is_purge:
        events += decide_purge_job(state, known)
    elif not known.stop:
        stopped = replace(
            known,
            stop=True,
            stable=False,
            version=known.version + 1,
            modify_index=index,
            job_modify_index=index,
            # Garbage collection takes a job's age from its last evaluation. A periodic or
            # parameterized job has none, so its submit time has to record the stop.
            submit_time=command.at_ns if known.is_parent else known.submit_time,
        )
        stopped = with_policy_ids(state, stopped)
        events.append(JobStopped(stopped))
        events += decide_same_source(state, known, events[-1:])
        events += _cancel_deployment(state, stopped, entry)
        events += decide_policies(state, known, stopped)
        events += _decide_cursor(known, stopped)
    if known.is_parent:
        return _job_decision(known, events, index)
    events += decide_cancel_follow_ups(state, known.key, entry)
    evaluation = decide_job_evaluation(
        known,
        Trigger.JOB_DEREGISTER,
        entry,
        job_modify_index=index,
        priority=command.eval_priority,
    )
    return _job_decision(known, [*events, evaluation], index)


def decide_skip_shutdown_delay(
    allocations: Iterable[Allocation], index: int
) -> list[AllocationMarked]:
    """Mark the allocations that may still run, so that their agents skip the `shutdown_delay`.

    This does not stop them. An allocation that has the mark already gets no event.
    """
    return [
        AllocationMarked(
            replace(
                one,
                desired_transition=replace(
                    one.desired_transition, no_shutdown_delay=True
                ),
                modify_index=index,
                # Nomad's agents fetch an allocation again when this index changes. An
                # allocation that is not yet told to stop needs no change: it is fetched when it
                # is stopped.
                alloc_modify_index=(
                    index if one.is_server_terminal else one.alloc_modify_index
                ),
            )
        )
        for one in allocations
        if not (one.is_client_terminal or one.desired_transition.no_shutdown_delay)
    ]


def decide_purge_job(state: State, job: Job) -> list[Event]:
    """Remove a job with its deployments, scaling policies and launch cursor.

    Its allocations and evaluations stay, and no evaluation is created here.
    """
    return [
        JobPurged(job),
        *map(DeploymentRemoved, state.deployments_of(job.key)),
        *decide_policies(state, job, None),
        *_decide_cursor(job, None),
    ]


# Reverting, and stable versions


@decides(RevertJob)
def decide_revert_job(
    state: State, command: RevertJob, index: int
) -> Decision | Refused:
    """Register the specification of an earlier version, as a new version.

    As in any registration, a specification equal to the current one normally makes no new
    version. Refused for an unknown job, for the current version or one that is not in the job's
    history, and if `prior_version` is given and is not the current version. Also refused if that
    version's node pool is gone, if it has a `namespace_fault`, or if a count is out of bounds.
    """
    job = state.job(command.key)
    if job is None:
        return _no_job(command.key)
    if command.version == job.version:
        return Refused(RefusalCode.INVALID, "can't revert to current version")
    earlier = scaled_version(state, command.key, command.version, command.counts or {})
    if isinstance(earlier, Refused):
        return earlier
    if command.prior_version not in (None, job.version):
        return Refused(
            RefusalCode.CONFLICT,
            f"Current job has version {job.version}; "
            f"enforcing version {command.prior_version}",
        )
    sent = reverted_to(state, job, earlier)
    if isinstance(sent, Refused):
        return sent
    if fault := namespace_fault(state, sent, may_create=False):
        return Refused(RefusalCode.INVALID, fault_list([fault]))
    events = _register(state, sent, AppliedEntry(index, command.at_ns, command.seed))
    events += decide_same_source(state, earlier, events)
    return _job_decision(job, events, index)


def scaled_version(
    state: State, key: JobKey, number: int, counts: Mapping[str, int]
) -> Job | Refused:
    """Return a kept version of a job, with other counts for the groups that `counts` names."""
    version = _find_version(state, key, number)
    if isinstance(version, Refused):
        return version
    groups = tuple(
        replace(one, count=counts.get(one.name, one.count))
        for one in version.task_groups
    )
    scaled = replace(version, task_groups=groups)
    for name in sorted(counts):
        group = scaled.group(name)
        if group is None:
            return Refused(RefusalCode.INVALID, _NO_GROUP.format(name))
        if fault := next(_count_faults(scaled, group, group.count), ""):
            return Refused(RefusalCode.INVALID, fault)
    return scaled


def reverted_to(state: State, job: Job, earlier: Job) -> Job | Refused:
    """Return the job to register in order to go back to the version `earlier`.

    In old state versions, only a job with an update block has deployments. If `job` has them
    and `earlier` does not, the result gets `explicit_update`, so that the revert is still a
    rolling update. Return a refusal if `place_in_pool` refuses the result.
    """
    is_paced = has_deployments(job, state.version) and not job.type.is_daemon
    if is_paced and not has_deployments(earlier, state.version):
        earlier = replace(earlier, explicit_update=True)
    return place_in_pool(state, earlier)


def _no_job(key: JobKey) -> Refused:
    _, job_id = key
    return Refused(RefusalCode.NOT_FOUND, f'job "{job_id}" not found')


def _find_version(state: State, key: JobKey, number: int) -> Job | Refused:
    job = state.job(key)
    if job is not None:
        for version in (job, *state.history_of(job)):
            if version.version == number:
                return version
    namespace, job_id = key
    return Refused(
        RefusalCode.NOT_FOUND,
        f'job "{job_id}" in namespace "{namespace}" at version {number} not found',
    )


@decides(SetJobStability)
def decide_set_stability(
    state: State, command: SetJobStability, index: int
) -> list[Event] | Refused:
    """Mark one version of a job as stable or not; its other versions stay as they are."""
    version = _find_version(state, command.key, command.version)
    if isinstance(version, Refused):
        return version
    return decide_stability(version, index, is_stable=command.is_stable)


def decide_stability(version: Job, index: int, *, is_stable: bool) -> list[Event]:
    """Return the event that marks a job version as stable or not; none if nothing changes."""
    if version.stable is is_stable:
        return []
    return [JobStabilityUpdated(replace(version, stable=is_stable, modify_index=index))]


@evolves(JobStabilityUpdated)
def evolve_job_stability(state: State, event: JobStabilityUpdated) -> None:
    """Store a job version's new `stable` flag.

    The current job's modify index changes even for an older version, because reads of the job's
    history use that index.
    """
    version = event.job
    job = state.jobs[version.key]
    is_stable = version.stable if version.version == job.version else job.stable
    state.put(
        State.jobs, replace(job, stable=is_stable, modify_index=version.modify_index)
    )
    # Allocations show the job from `job_versions`, where it keeps the status that it had when
    # it was registered.
    kept = state.job_versions.get(version_key(version), version)
    state.put(State.job_versions, replace(version, status=kept.status))
    prune_versions(state, job.key)


# Scaling


@decides(ScaleJob)
def decide_scale_job(state: State, command: ScaleJob, index: int) -> Decision | Refused:
    """Record a scaling event and, if the command has a count, scale the group.

    Scaling always creates a new version, even if the count is unchanged. It also creates an
    evaluation, unless the job is periodic or parameterized. An unknown job or group is refused.
    A count is refused if it is out of bounds, if the job's namespace is gone, if
    `enforced_index` does not match, or while a job with an update block of its own has an active
    deployment. So is a count that would start the job in a deleted node pool. A refusal records no
    scaling event.
    """
    job = state.job(command.key)
    if job is None:
        return _no_job(command.key)
    group = job.group(command.group)
    if group is None:
        return Refused(RefusalCode.INVALID, _NO_GROUP.format(command.group))
    event = ScalingEvent(
        time=command.at_ns,
        count=command.count,
        previous_count=group.count,
        message=command.message,
        error=command.is_error,
        meta=command.meta,
        create_index=index,
    )
    if command.count is None:
        return _job_decision(
            job, [ScalingEventAdded(job.key, group.name, event)], index
        )
    if fault := next(_scaling_faults(state, job, group, command.count), ""):
        return Refused(RefusalCode.INVALID, fault)
    if not has_namespace(state, job):
        return Refused(
            RefusalCode.INVALID, namespace_fault(state, job, may_create=False)
        )
    if command.enforced_index:
        fault = _wrong_index(job, command.enforced_index)
        if fault:
            return Refused(RefusalCode.CONFLICT, fault)
    groups = tuple(
        replace(one, count=command.count) if one is group else one
        for one in job.task_groups
    )
    scaled = replace(job, task_groups=groups)
    refused = refuse_start_without_pool(state, scaled)
    if refused is not None:
        return refused
    entry = AppliedEntry(index, command.at_ns, command.seed)
    events = decide_version(state, scaled, entry)
    events += decide_same_source(state, job, events)
    if not job.is_parent:
        made = decide_job_evaluation(
            job, Trigger.JOB_SCALING, entry, job_modify_index=index
        )
        events.append(made)
        event = replace(event, eval_id=made.evaluation.id)
    events.append(ScalingEventAdded(job.key, group.name, event))
    return _job_decision(job, events, index)


def _count_faults(job: Job, group: TaskGroup, count: int) -> Iterator[str]:
    if count < 0:
        yield "scaling action count can't be negative"
    if job.type.is_daemon and count > 1:
        yield 'jobs of type "system" can only be scaled between 0 and 1'
    bounds = group.scaling
    if bounds is not None and count < bounds.min:
        yield f"group count was less than scaling policy minimum: {count} < {bounds.min}"
    if bounds is not None and count > bounds.max:
        yield f"group count was greater than scaling policy maximum: {count} > {bounds.max}"
    total = count + sum(one.count for one in job.task_groups if one is not group)
    if total > JOB_COUNT_MAX:
        yield _TOO_MANY.format(total)


def _scaling_faults(
    state: State, job: Job, group: TaskGroup, count: int
) -> Iterator[str]:
    yield from _count_faults(job, group, count)
    deployment = state.latest_deployment(job.key)
    # A job without an update block has deployments by default. They must not block scaling,
    # because the programs that scale such a job do not expect any.
    may_block = state.version < DEFAULT_DEPLOYMENTS_VERSION or has_any_own_update(job)
    if deployment is not None and deployment.is_active and may_block:
        yield "job scaling blocked due to active deployment"


# Evaluation


@decides(EvaluateJob)
def decide_evaluate_job(
    state: State, command: EvaluateJob, index: int
) -> Decision | Refused:
    """Create an evaluation; with `force_reschedule`, mark failed allocations for replacement.

    A failed allocation is marked only if it is neither replaced nor told to stop, and its group is
    still in the job. Refused if the job is unknown, periodic or parameterized, or if the marks
    would start the job in a deleted node pool.
    """
    job = state.job(command.key)
    if job is None:
        return Refused(RefusalCode.NOT_FOUND, JOB_NOT_FOUND)
    if job.is_parent:
        kind = "parameterized" if job.periodic is None else "periodic"
        return Refused(RefusalCode.INVALID, f"can't evaluate {kind} job")
    events: list[Event] = []
    if command.force_reschedule:
        events += [
            AllocationMarked(forced_to_reschedule(allocation, index))
            for allocation in state.allocations_of(job.key)
            if may_be_forced(job, allocation)
        ]
    refused = refuse_start_without_pool(state, job) if events else None
    if refused is not None:
        return refused
    entry = AppliedEntry(index, command.at_ns, command.seed)
    evaluation = decide_job_evaluation(
        job, Trigger.JOB_REGISTER, entry, job_modify_index=job.modify_index
    )
    return _job_decision(job, [*events, evaluation], index)


def may_be_forced(job: Job, allocation: Allocation) -> bool:
    return (
        allocation.client_status == FAILED
        and not allocation.is_server_terminal
        and not allocation.next_allocation
        and allocation.desired_transition.force_reschedule is not True
        and job.group(allocation.task_group) is not None
    )


def forced_to_reschedule(allocation: Allocation, index: int) -> Allocation:
    """Return the allocation marked for an immediate reschedule."""
    transition = replace(allocation.desired_transition, force_reschedule=True)
    return replace(allocation, desired_transition=transition, modify_index=index)


@evolves(JobRegistered, JobStopped)
def evolve_job_version(state: State, event: JobChanged) -> None:
    state.put(State.jobs, event.job)
    state.put(State.job_versions, event.job)
    prune_versions(state, event.job.key)


@evolves(JobPurged)
def evolve_job_purged(state: State, event: JobPurged) -> None:
    """Remove the job, its summary and scaling events; keep versions that allocations still use."""
    for table in State.jobs, State.job_summaries, State.scaling_events:
        state.remove(table, event.job.key)
    prune_versions(state, event.job.key)


@evolves(JobStatusUpdated, JobStatusExplained)
def evolve_job_status(state: State, event: JobChanged) -> None:
    state.put(State.jobs, event.job)


@evolves(JobSummaryUpdated)
def evolve_job_summary(state: State, event: JobSummaryUpdated) -> None:
    state.put(State.job_summaries, event.summary)


@evolves(JobSourceKept)
def evolve_job_source(state: State, event: JobSourceKept) -> None:
    state.put_at(State.job_sources, event.key, event.source)


def prune_versions(state: State, key: JobKey) -> None:
    """Drop the versions that have left the job's history, unless an allocation still uses them.

    A version that has left the history loses its source file, even if an allocation uses it.
    """
    job = state.job(key)
    kept = () if job is None else set(map(version_key, state.history_of(job)))
    for version in sorted(state.versions_by_job.group(key)):
        if version not in kept:
            state.remove(State.job_sources, version)
            if not state.allocations_by_job.has_version(version):
                state.remove(State.job_versions, version)
