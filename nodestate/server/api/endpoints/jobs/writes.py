"""Serves the writes of jobs, and the dry runs that validate or plan a registration."""

import re
from functools import partial
from typing import Final

from msgspec import UNSET
from msgspec.structs import asdict, replace

from nodestate.acl.job_paths import path_warning
from nodestate.acl.policies import (
    EVALUATE_JOB,
    MOUNT_READONLY,
    MOUNT_READWRITE,
    PLAN_JOB,
    READ_JOB,
    REGISTER_JOB,
    REVERT_JOB,
    SCALE_JOB,
    STABLE_JOB,
    SUBMIT_JOB,
    Capability,
)
from nodestate.clock import in_slices
from nodestate.errors import PermissionDeniedError, RequestError
from nodestate.fsm.evaluations import AppliedEntry
from nodestate.fsm.jobs import (
    decide_register_job,
    decide_version,
    reverted_to,
    scaled_version,
)
from nodestate.fsm.namespaces import has_namespace, namespace_fault
from nodestate.fsm.node_pools import place_in_pool
from nodestate.fsm.state import State
from nodestate.jobspec.blocks import blocks_of
from nodestate.jobspec.rules import OversizedJobError, check_counts
from nodestate.jobspec.submission import (
    JobFaults,
    Submission,
    read_submission,
    warnings_text,
)
from nodestate.model.command import (
    DeregisterJob,
    EvaluateJob,
    RegisterJob,
    RevertJob,
    SetJobStability,
)
from nodestate.model.decoding import value_at
from nodestate.model.event import JobRegistered
from nodestate.model.job import DEFAULT_NAMESPACE, PRIORITY_MAX, Job, JobKey
from nodestate.model.outcome import NODE_POOL_OF_JOB_NOT_FOUND, Refused
from nodestate.model.text import fault_list
from nodestate.planning.forecast import dry_run, forecast
from nodestate.planning.job_diff import compare_jobs
from nodestate.planning.launches import NO_TIME_LEFT, next_launch
from nodestate.planning.reconciled import Changes
from nodestate.planning.roster import Roster
from nodestate.planning.updates import (
    as_stored,
    repeats_old_version,
    repeats_version,
    with_known_pace,
)
from nodestate.planning.views import JobViews
from nodestate.server.api import job_sources, request
from nodestate.server.api.call import (
    TWO_NAMESPACES,
    HttpCall,
    index_line,
    no_effect,
)
from nodestate.server.api.endpoints.jobs.paths import (
    is_last_slash_escaped,
    key_of,
)
from nodestate.server.api.endpoints.jobs.stability import judge_of, propose_version
from nodestate.server.api.endpoints.namespaces import creation_warning
from nodestate.server.api.records import NO_SHUTDOWN_DELAY
from nodestate.server.api.replies import Reply
from nodestate.server.api.shapes import (
    describe_job_write,
    shown_failures,
)
from nodestate.server.calls.authorization import authorize_if, try_to_catch_up
from nodestate.server.calls.options import NO_SUCH_REGION
from nodestate.server.calls.permissions import (
    need_name,
)
from nodestate.server.calls.problems import refused
from nodestate.server.calls.waiting import wait_until_fresh
from nodestate.wire import ABSENT
from nodestate.wire.deployments import RevertSent, StabilitySent, StabilityWritten
from nodestate.wire.problems import Problem, ProblemError
from nodestate.wire.work import (
    DesiredUpdates,
    EvaluationSent,
    JobDeregistered,
    JobPlanned,
    JobValidated,
    PlanAnnotations,
    PlanSent,
    ValidationSent,
)

OTHER_JOB: Final = "Job ID does not match name"
NO_ID_IN_BODY: Final = "JobID must be specified"
OTHER_ID_IN_BODY: Final = "Job ID does not match"
JOB_AND_VERSION: Final = "send either Job, or JobVersion with optional Counts"
OTHER_EVALUATION: Final = "JobID not same as job name"
WRONG_PRIORITY: Final = "Eval priority must be between 1 and 100 inclusively"
NO_EVALUATION_JOB: Final = "Job ID must be specified"
REGISTRATION_DISABLED: Final = (
    "Job registration, dispatch, and scale are disabled by the scheduler configuration"
)


_UNSUPPORTED_ENDING: Final = re.compile(
    r".+/(versions/[^/]+/tag|dispatch/payload)", re.DOTALL
)
"""Matches endpoints of later versions of Nomad, which routing takes for part of a job's id."""


async def register_job(call: HttpCall) -> Reply:
    """Answer `PUT /v1/jobs` and `PUT /v1/job/:id`."""
    unsupported = _unsupported_endpoint(call)
    try:
        sent = job_sources.read_registration(call)
    except RequestError as error:
        raise unsupported or error from None
    if unsupported and not (
        isinstance(sent.job, dict) and value_at(sent.job, "ID") == call.id_text
    ):
        raise unsupported
    if sent.job_modify_index and not sent.enforce_index:
        raise RequestError('JobModifyIndex needs "EnforceIndex": true')
    await call.prepare_write()
    call.take_namespace(sent.namespace)
    submission = await submitted_job(call, sent.job, REGISTER_JOB, OTHER_JOB)
    job = submission.job
    await authorize_if(call, check_open)
    await authorize_if(call, lambda asking: _check_volumes(asking, job))
    backend = call.backend
    source = None
    if sent.submission is not None:
        if warning := job_sources.why_not_kept(sent.submission):
            submission = submission.with_warning(warning)
        else:
            source = job_sources.source_of(sent.submission)
    command = RegisterJob(
        job=job,
        source=source,
        is_index_enforced=sent.enforce_index,
        enforced_index=sent.job_modify_index,
        keeps_counts=sent.preserve_counts,
        keeps_resources=sent.preserve_resources,
        needs_namespace=backend.config.namespaces_required,
        eval_priority=_checked_priority(sent.eval_priority),
        at_ns=backend.clock.now_ns(),
        seed=backend.ids.new_seed(),
    )
    accepted, unstable = await propose_version(call, job.key, command)
    if accepted.written_ids:
        warning = creation_warning(call, job.namespace, is_created=True)
        submission = submission.with_warning(warning)
    written = describe_job_write(
        accepted,
        call.backend.view.applied_index(),
        warnings=submission.warnings,
        unstable=unstable,
    )
    return call.json(written, headers=index_line(written.index))


def explain_bad_registration(call: HttpCall, error: RequestError) -> Exception:
    """Return the error for a refused body, which may be meant for an unsupported endpoint."""
    return _unsupported_endpoint(call) or error


def _checked_priority(priority: int) -> int:
    """Return an evaluation's priority if it is in range; 0 stands for the job's priority."""
    if not 0 <= priority <= PRIORITY_MAX:
        raise RequestError(WRONG_PRIORITY)
    return priority


def _unsupported_endpoint(call: HttpCall) -> ProblemError | None:
    """Return a 501 if the path ends like an unsupported endpoint of Nomad, else `None`.

    The caller must raise the error unless the ending turns out to be a part of a job's id.
    """
    found = _UNSUPPORTED_ENDING.fullmatch(call.id_text)
    if found is None or is_last_slash_escaped(call):
        return None
    return ProblemError(Problem(501, f"{found[1]} is not supported"))


async def submitted_job(
    call: HttpCall, sent: object, capability: Capability, other_job: str
) -> Submission:
    """Validate a job that was sent, and return it with its defaults and its warnings.

    `other_job` is the error text for a job whose id differs from the id in the path. Consul and
    Vault tokens are dropped.
    """
    submission = await _job_in_namespace(call, sent, capability)
    job = submission.job
    if call.id_text and job.id != call.id_text:
        raise RequestError(other_job)
    if job.region != call.backend.config.region:
        raise RequestError(NO_SUCH_REGION)
    if reason := _faults_of(call.backend.view.state(), submission).text:
        raise RequestError(reason)
    submission = await _with_launch_warning(call, submission)
    job = replace(job, consul_token="", vault_token="")
    if isinstance(sent, dict) and value_at(sent, "CreateIndex"):
        job = with_known_pace(call.backend.view.state(), job)
    return submission._replace(job=as_stored(call.backend.view.state(), job))


async def _with_launch_warning(call: HttpCall, submission: Submission) -> Submission:
    """Return the submission of a valid job, with a warning if its timetable has no launch left."""
    job, clock = submission.job, call.backend.clock
    if job.periodic is None:
        return submission
    # The children of a parameterized job take over its timetable.
    work = next_launch(replace(job, parameterized_job=None), clock.now_ns())
    if (await in_slices(work, clock)).reason != NO_TIME_LEFT:
        return submission
    return submission.with_warning(f"The job never launches: {NO_TIME_LEFT}")


async def _job_in_namespace(
    call: HttpCall, sent: object, capability: Capability, *, needs_id: bool = True
) -> Submission:
    """Decode a job, settle its namespace, and require `capability` in that namespace.

    If the request names no namespace, the job's own applies, so the permission can be checked only
    after the job is decoded. A job's `default` yields to the request's, since parsers fill it in.
    """
    namespace = request.read_namespace(call.query)
    state = call.backend.view.state()
    read = partial(
        read_submission,
        sent,
        namespace=namespace,
        region=call.backend.config.region,
        nodes=state.ordinary_nodes.values(),
        has_acls=call.backend.has_acls,
        oversubscribes=state.scheduler.memory_oversubscription_enabled,
        needs_id=needs_id,
    )
    submission = read()
    job = submission.job
    for key, token in (
        ("ConsulToken", job.consul_token),
        ("VaultToken", job.vault_token),
    ):
        if token:
            call.warn(no_effect("field", f"Job.{key}"))
    if call.query.get("namespace", ""):
        # `nomad job validate` sends the shell's namespace, whatever the job names.
        if capability is not READ_JOB and job.namespace not in {
            namespace,
            DEFAULT_NAMESPACE,
        }:
            raise RequestError(TWO_NAMESPACES)
        job = replace(job, namespace=namespace)
    request.check_namespace(job.namespace)
    await _permit_in(call, job.namespace, capability)
    if repeats_old_version(call.backend.view.state(), job):
        submission = read(is_strict=False)
        job = replace(submission.job, namespace=job.namespace)
    of_paths = filter(None, [path_warning(state, job)])
    return submission._replace(job=job).with_warning(*call.warnings, *of_paths)


def _faults_of(state: State, submission: Submission) -> JobFaults:
    """Return why the job is refused. An earlier release may have accepted what it only repeats."""
    nodes, job = state.ordinary_nodes.values(), submission.job
    faults = submission.faults(nodes)
    if faults.text and repeats_version(state, job):
        return submission._replace(job=replace(job, strict=UNSET)).faults(nodes)
    return faults


async def key_of_write(call: HttpCall, named: str, capability: Capability) -> JobKey:
    """Return the key of the job to change, once the caller has `capability` in its namespace.

    `named` is the namespace in the request's body. This includes `prepare_write`, because the key
    depends on which jobs exist.
    """
    call.take_namespace(named)
    await _permit_in(call, request.read_namespace(call.query), capability)
    await call.prepare_write()
    return key_of(call)


async def _permit_in(call: HttpCall, namespace: str, capability: Capability) -> None:
    def check(asking: HttpCall) -> None:
        if not asking.may(capability, namespace):
            raise PermissionDeniedError(need_name(capability))

    await authorize_if(call, check)


def check_open(call: HttpCall) -> None:
    """Refuse with 403 while `RejectJobRegistration` is set; management tokens are exempt."""
    if not call.backend.view.state().scheduler.reject_job_registration:
        return
    has_acls = call.backend.has_acls
    if not (has_acls and call.identity().permissions.is_management):
        raise ProblemError(Problem(403, REGISTRATION_DISABLED))


def _check_volumes(call: HttpCall, job: Job) -> None:
    """Refuse a job that mounts a host volume without permission."""
    permissions = call.identity().permissions
    for group in job.task_groups or ():
        if not group.volumes:
            continue
        # Whatever a task mounts inside a bidirectional mount also appears on the node, even if the
        # volume is read-only. So such a volume needs write permission.
        bidirectional = {
            mount.volume
            for task in group.tasks
            for mount in blocks_of(job).of(group, task).volume_mounts
            if mount.propagation_mode == "bidirectional"
        }
        for name, volume in group.volumes.items():
            only_reads = volume.read_only and name not in bidirectional
            wanted = MOUNT_READONLY if only_reads else MOUNT_READWRITE
            allows = partial(permissions.allows_host_volume, volume.source)
            # Read-write permission includes read-only mounts.
            if not (allows(wanted) or allows(MOUNT_READWRITE)):
                raise PermissionDeniedError(wanted)


async def validate_job(call: HttpCall) -> Reply:
    """Answer `PUT /v1/validate/job`; an invalid job still gets a 200."""
    try:
        sent = call.decoded(ValidationSent, check_counts)
    except OversizedJobError as error:
        faults = (error.fault,)
        return call.json(
            JobValidated(error=str(error), validation_errors=faults, warnings="")
        )
    request.check_region(call.query, call.backend.config)
    # The job may name a node pool or namespace that was just made. Without a leader, a job can
    # still be validated.
    if await try_to_catch_up(call):
        call.permit_again()
    submission = await _job_in_namespace(call, sent.job, READ_JOB, needs_id=False)
    state = call.backend.view.state()
    reasons, text = _faults_of(state, submission)
    may_create = not call.backend.config.namespaces_required
    fault = namespace_fault(state, submission.job, may_create=may_create)
    if isinstance(place_in_pool(state, submission.job), Refused):
        fault = NODE_POOL_OF_JOB_NOT_FOUND.format(
            submission.job.id, submission.job.node_pool
        )
    if fault and not reasons:
        reasons, text = (fault,), fault_list([fault])
    if not reasons:
        submission = await _with_launch_warning(call, submission)
    answer = JobValidated(
        error=text,
        validation_errors=reasons or None,
        warnings=_warnings_before_registration(call, submission),
    )
    return call.json(answer)


def _warnings_before_registration(call: HttpCall, submission: Submission) -> str:
    backend, job = call.backend, submission.job
    if backend.config.namespaces_required or has_namespace(backend.view.state(), job):
        return submission.warnings
    warning = creation_warning(call, job.namespace, is_created=False)
    return submission.with_warning(warning).warnings


async def deregister_job(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/job/:id`; an unknown job is no error."""
    is_purge = request.read_flag(call.query, "purge")
    priority_text = call.query.get("eval_priority", "") or "0"
    if re.fullmatch("-?[0-9]{1,9}", priority_text) is None:
        raise RequestError(WRONG_PRIORITY)
    eval_priority = _checked_priority(int(priority_text))
    await call.prepare_write()
    backend = call.backend
    unsupported = _unsupported_endpoint(call)
    is_known = call.has_used_key() or key_of(call) in backend.view.state().jobs
    if unsupported and not is_known:
        raise unsupported
    command = DeregisterJob(
        key=key_of(call),
        is_purge=is_purge,
        no_shutdown_delay=request.read_flag(call.query, NO_SHUTDOWN_DELAY.name),
        eval_priority=eval_priority,
        at_ns=backend.clock.now_ns(),
        seed=backend.ids.new_seed(),
    )
    accepted = await call.propose(command)
    # Nomad returns this index even for a periodic or parameterized job, which gets no evaluation.
    written = replace(
        describe_job_write(accepted, call.backend.view.applied_index()),
        eval_create_index=accepted.index,
    )
    return call.json(
        JobDeregistered(**asdict(written)), headers=index_line(written.index)
    )


async def evaluate_job(call: HttpCall) -> Reply:
    """Answer `PUT /v1/job/:id/evaluate`; the body may be left out."""
    sent = EvaluationSent(job_id=call.id_text)
    if call.has_body():
        sent = call.decoded(EvaluationSent)
        if not sent.job_id:
            raise RequestError(NO_EVALUATION_JOB)
        if sent.job_id != call.id_text:
            raise RequestError(OTHER_EVALUATION)
    key = await key_of_write(call, sent.namespace, EVALUATE_JOB)
    backend = call.backend
    command = EvaluateJob(
        key=key,
        force_reschedule=sent.eval_options.force_reschedule,
        at_ns=backend.clock.now_ns(),
        seed=backend.ids.new_seed(),
    )
    accepted = await call.propose(command)
    written = describe_job_write(
        accepted,
        call.backend.view.applied_index(),
        warnings=warnings_text(call.warnings),
    )
    return call.json(written, headers=index_line(accepted.index))


def _named_version(call: HttpCall, sent: RevertSent | StabilitySent) -> int:
    """Return the body's `JobVersion`; refuse a body that names no version of the path's job."""
    if not sent.job_id:
        raise RequestError(NO_ID_IN_BODY)
    if sent.job_id != call.id_text:
        raise RequestError(OTHER_ID_IN_BODY)
    if sent.job_version is None:
        raise RequestError("JobVersion must be specified")
    return sent.job_version


async def revert_job(call: HttpCall) -> Reply:
    """Answer `PUT /v1/job/:id/revert`.

    The checks of a registration apply too: `RejectJobRegistration`, and the permissions for the old
    version's host volumes. `Counts` other than the current ones need the permission to scale.
    """
    sent, backend = call.decoded(RevertSent), call.backend
    number = _named_version(call, sent)
    key = await key_of_write(call, sent.namespace, REVERT_JOB)

    def check_volumes(asking: HttpCall) -> None:
        for version in backend.view.state().versions_of(key):
            if version.version == number:
                _check_volumes(asking, version)

    def check_scaling(asking: HttpCall) -> None:
        job = backend.view.state().job(key)
        current = {one.name: one.count for one in job.task_groups} if job else {}
        is_kept = (sent.counts or {}).items() <= current.items()
        may_scale = asking.may(SCALE_JOB, key[0]) or asking.may(SUBMIT_JOB, key[0])
        if not (is_kept or may_scale):
            raise PermissionDeniedError(need_name(SCALE_JOB))

    await authorize_if(call, check_open)
    await authorize_if(call, check_volumes)
    await authorize_if(call, check_scaling)
    command = RevertJob(
        key=key,
        version=number,
        prior_version=sent.enforce_prior_version,
        counts=sent.counts or None,
        at_ns=backend.clock.now_ns(),
        seed=backend.ids.new_seed(),
    )
    accepted, unstable = await propose_version(call, key, command)
    written = describe_job_write(
        accepted,
        call.backend.view.applied_index(),
        warnings=warnings_text(call.warnings),
        unstable=unstable,
    )
    return call.json(written, headers=index_line(written.index))


async def set_stability(call: HttpCall) -> Reply:
    """Answer `PUT /v1/job/:id/stable`."""
    sent = call.decoded(StabilitySent)
    number = _named_version(call, sent)
    key = await key_of_write(call, sent.namespace, STABLE_JOB)
    command = SetJobStability(
        key=key,
        version=number,
        is_stable=sent.stable,
        at_ns=call.backend.clock.now_ns(),
    )
    index = (await call.propose(command)).index
    return call.json(StabilityWritten(index=index), headers=index_line(index))


# Dry runs

DRY_RUNS_MAX: Final = 8
"""The maximum number of dry runs at once; each costs a scheduler run and a copy of the node
table."""


async def plan_job(call: HttpCall) -> Reply:
    """Answer `PUT /v1/job/:id/plan`; nothing is changed."""
    sent = call.decoded(PlanSent, check_counts)
    options = call.read_options()
    call.take_namespace(sent.namespace)
    await wait_until_fresh(call, options)
    if sent.job is None and sent.job_version is not None:
        proposed = await _proposed_version(call, sent.job_version, sent.counts or {})
        warnings = warnings_text(call.warnings)
    elif sent.job_version is not None or sent.counts:
        raise RequestError(JOB_AND_VERSION)
    else:
        submission = await submitted_job(call, sent.job, PLAN_JOB, OTHER_ID_IN_BODY)
        proposed = _proposed(call, submission.job)
        warnings = _warnings_before_registration(call, submission)
    with call.backend.limit("dry runs", "DRY_RUNS_MAX", DRY_RUNS_MAX):
        return await _plan(call, proposed, warnings, shows_diff=sent.diff)


async def _plan(call: HttpCall, job: Job, warnings: str, *, shows_diff: bool) -> Reply:
    backend = call.backend
    index = backend.view.applied_index()
    state = backend.view.state()
    now_ns = backend.clock.now_ns()
    known = state.job(job.key)
    unstable = "" if job.stop else judge_of(state, job.key)(job)
    roster = Roster(state, job.key)
    with JobViews().open(state, job.key) as view:
        work = dry_run(view, job, index, now_ns, roster, backend.node_order)
        found = await in_slices(work, backend.clock)
        later = forecast(view, job, found, index, now_ns, roster, backend.node_order)
        rollout = await in_slices(later, backend.clock)
    diff = None
    if shows_diff:
        compared = compare_jobs(known, job, found.changes)
        diff = await in_slices(compared, backend.clock)
    launch = await in_slices(next_launch(job, now_ns), backend.clock)
    known_index = 0 if known is None else known.job_modify_index
    planned = JobPlanned(
        annotations=PlanAnnotations(
            desired_tg_updates={
                name: _updates(changes)
                for name, changes in sorted(found.changes.items())
            }
        ),
        diff=diff,
        # Unlike an evaluation, a plan has `null`, as in Nomad: tools take `{}` for a failure.
        failed_tg_allocs=shown_failures(found.failed) or None,
        index=known_index,
        job_modify_index=known_index,
        next_periodic_launch=launch.at,
        rollout=rollout or ABSENT,
        warnings=warnings,
        unstable=unstable or ABSENT,
    )
    return call.json(planned, headers=index_line(known_index))


async def _proposed_version(call: HttpCall, number: int, counts: dict[str, int]) -> Job:
    """Return the job as it would be stored to start, scale or revert to a kept version.

    Sending that version as `Job` would not do: it would be checked and run by today's rules, but a
    version that is not `Job.strict` goes on as before.
    """
    for capability in (PLAN_JOB, READ_JOB):
        await _permit_in(call, request.read_namespace(call.query), capability)
    view, key = call.backend.view, key_of(call)
    state = view.state()
    version = scaled_version(state, key, number, counts)
    if isinstance(version, Job):
        version = reverted_to(state, state.jobs[key], replace(version, stop=False))
    if isinstance(version, Refused):
        raise refused(version)
    entry = AppliedEntry(view.applied_index() + 1, call.backend.clock.now_ns(), b"")
    registered, *_ = decide_version(state, version, entry)
    assert isinstance(registered, JobRegistered)
    return registered.job


def _proposed(call: HttpCall, job: Job) -> Job:
    """Return the job as registration would store it, or raise the refusal."""
    backend = call.backend
    state = backend.view.state()
    command = RegisterJob(
        job=job,
        at_ns=backend.clock.now_ns(),
        seed=b"",
        needs_namespace=backend.config.namespaces_required,
    )
    decided = decide_register_job(state, command, backend.view.applied_index() + 1)
    if isinstance(decided, Refused):
        raise refused(decided)
    for event in decided.events:
        if isinstance(event, JobRegistered):
            return event.job
    return state.jobs[command.job.key]


def _updates(changes: Changes) -> DesiredUpdates:
    return DesiredUpdates(
        canary=changes.canaries,
        destructive_update=changes.updated,
        ignore=changes.ignored,
        in_place_update=changes.updated_in_place,
        migrate=changes.migrated,
        place=changes.placed,
        stop=changes.stopped,
    )
