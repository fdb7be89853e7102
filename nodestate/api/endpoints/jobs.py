"""Serves the endpoints that list, read, validate, plan, register, revert and stop jobs."""

import re
from functools import partial
from itertools import pairwise
from typing import Any, Final
from urllib.parse import unquote

from msgspec.structs import asdict, replace

from nodestate.acl.job_paths import path_warning
from nodestate.acl.policies import (
    EVALUATE_JOB,
    LIST_JOBS,
    MOUNT_READONLY,
    MOUNT_READWRITE,
    PLAN_JOB,
    READ_JOB,
    REGISTER_JOB,
    REVERT_JOB,
    STABLE_JOB,
    Capability,
)
from nodestate.api import job_sources, request, views
from nodestate.api.call import (
    HttpCall,
    filter_of,
    index_line,
    list_body,
    no_effect,
    read,
    read_job_record,
    read_list,
    select_page,
    text_reply,
)
from nodestate.api.endpoints.namespaces import creation_warning
from nodestate.api.lists import encode_parts
from nodestate.api.past import PastState
from nodestate.api.problems import no_such_path
from nodestate.api.records import NO_SHUTDOWN_DELAY, skips_shutdown_delay
from nodestate.api.replies import JSON_TYPE, Reply
from nodestate.api.route import (
    DELETES,
    INDEX,
    NAMESPACE,
    NAMESPACES,
    READING,
    READS,
    WITH_BODY,
    WITH_META,
    WRITES,
    WRITING,
    Operation,
    Parameter,
    Route,
    flag,
    integer,
    list_of,
    read_of,
    write_of,
)
from nodestate.api.shapes import (
    describe_job_write,
    encode_job,
    encode_job_stub,
    listed_part,
    shown_failures,
)
from nodestate.api.view import seen_with
from nodestate.api.views import JobRow
from nodestate.calls.audit import Audit
from nodestate.calls.authorization import authorize_if
from nodestate.calls.options import NO_SUCH_REGION, ReadOptions
from nodestate.calls.permissions import (
    JOB_DEREGISTER,
    JOB_EVALUATE,
    JOB_PLAN,
    JOB_REGISTER,
    JOB_REVERT,
    JOB_STABLE,
    JOB_VALIDATE,
    NAMESPACE_LIST_JOBS,
    NAMESPACE_READ_JOB,
    need_name,
)
from nodestate.calls.problems import Problem, ProblemError, refused
from nodestate.calls.waiting import wait_until_fresh, wait_until_linearizable
from nodestate.clock import Clock, in_slices
from nodestate.errors import PermissionDeniedError, RequestError
from nodestate.fsm.jobs import decide_register_job
from nodestate.fsm.keys import (
    job_allocations_key,
    job_deployments_key,
    job_evaluations_key,
    job_key,
)
from nodestate.fsm.namespaces import has_namespace, namespace_fault
from nodestate.fsm.node_pools import place_in_pool
from nodestate.fsm.state import ALLOCATIONS, DEPLOYMENTS, EVALUATIONS, JOBS, State
from nodestate.fsm.tables import Table
from nodestate.jobspec.batch import has_newer_timetable
from nodestate.jobspec.blocks import blocks_of
from nodestate.jobspec.later_fields import without_later_fields
from nodestate.jobspec.rules import OversizedJobError, check_counts
from nodestate.jobspec.shown import shown_job
from nodestate.jobspec.submission import Submission, read_submission, warnings_text
from nodestate.model.allocation import Allocation
from nodestate.model.batch import DISPATCH_INFIX, PERIODIC_INFIX
from nodestate.model.command import (
    DeregisterJob,
    EvaluateJob,
    RegisterJob,
    RevertJob,
    SetJobStability,
)
from nodestate.model.decoding import value_at
from nodestate.model.deployment import Deployment, latest_of
from nodestate.model.evaluation import Evaluation
from nodestate.model.event import JobRegistered
from nodestate.model.job import PRIORITY_MAX, Job, JobKey, JobSummary
from nodestate.model.job_diff import JobDiff
from nodestate.model.outcome import JOB_NOT_FOUND, NODE_POOL_OF_JOB_NOT_FOUND, Refused
from nodestate.model.text import NANOSECONDS, fault_list
from nodestate.model.versions import (
    DEVICES_VERSION,
    LATER_FIELDS_VERSION,
    NAMESPACES_VERSION,
    REQUEST_OPTIONS_VERSION,
    TIMETABLES_VERSION,
)
from nodestate.planning.forecast import dry_run, forecast
from nodestate.planning.job_diff import compare_jobs
from nodestate.planning.launches import NO_TIME_LEFT, next_launch
from nodestate.planning.reconciled import Changes
from nodestate.planning.roster import Roster
from nodestate.planning.updates import as_stored, with_known_pace
from nodestate.planning.views import JobViews
from nodestate.wire import ABSENT
from nodestate.wire.deployments import RevertSent, StabilitySent, StabilityWritten
from nodestate.wire.work import (
    ActionListed,
    AllocationStub,
    DesiredUpdates,
    EvaluationSent,
    JobDeregistered,
    JobPlanned,
    JobSent,
    JobStub,
    JobSubmission,
    JobValidated,
    JobVersions,
    JobWritten,
    PlanAnnotations,
    PlanSent,
    ValidationSent,
)

NO_DEVICES_YET: Final = (
    "A task with a device is not placed until every server of the cluster is upgraded"
)
NO_LATER_FIELDS_YET: Final = (
    "Secrets, Actions, UI, MaxRunDuration, Schedule, Identities, Multiregion and a volume's "
    "Sticky and PerAlloc are dropped until every server is upgraded: submit the job again then"
)
VERSIONS_NOT_FOUND: Final = "job versions not found"
NOT_UNICODE: Final = "job ID is not valid Unicode"


def jobs_index(state: State) -> int:
    """Return the index of the table of jobs; never 0, which would make a blocking client spin."""
    return max(state.table_index(JOBS), 1)


def key_of(call: HttpCall) -> JobKey:
    """Return the key of the job that the path and the namespace name."""
    namespace = request.read_namespace(call.query)
    try:
        call.id_text.encode()
    except UnicodeEncodeError:
        raise RequestError(NOT_UNICODE) from None
    key = JobKey((namespace, call.id_text))
    jobs = call.backend.view.state().jobs
    if key not in jobs and call.request.path.endswith(f"{call.id_text}/"):
        # Routing ignores a trailing slash, but a job's id may end in a slash, and some clients do
        # not escape it.
        with_slash = JobKey((namespace, f"{call.id_text}/"))
        if with_slash in jobs:
            return with_slash
    return key


def take_namesake(call: HttpCall, ending: str) -> bool:
    """Redirect the call to the job whose id is the path's id plus `ending`, if that job exists.

    Returns whether the job exists. An id may contain slashes, so `/v1/job/web/scale` can mean the
    job `web/scale` as well as the endpoint `/scale` of the job `web`.
    """
    namespace, id_ = key_of(call)
    is_there = (namespace, id_ + ending) in call.backend.view.state().jobs
    if is_there:
        call.id_text = id_ + ending
    return is_there


async def _begin(call: HttpCall) -> tuple[JobKey, ReadOptions]:
    """Parse the request, then wait until the replica is fresh enough."""
    options = call.read_options()
    key = key_of(call)
    await wait_until_fresh(call, options)
    return key, options


# One job


def _owner(call: HttpCall, key: JobKey) -> Job | None:
    """Return the job `web` if the unknown id `web/x` is really an unknown endpoint `x` of that job.

    Otherwise return `None`. An unknown endpoint of an existing job must not be answered with "job
    not found". An escaped slash belongs to the id, as does the slash in the id of a child job.
    """
    state = call.backend.view.state()
    namespace, job_id = key
    owner_id, _, part = job_id.rpartition("/")
    is_job = (
        state.job(key) is not None
        or _is_last_slash_escaped(call)
        or f"/{part}".startswith((PERIODIC_INFIX, DISPATCH_INFIX))
    )
    return None if is_job else state.job(JobKey((namespace, owner_id)))


def _is_last_slash_escaped(call: HttpCall) -> bool:
    return "%2f" in call.request.rel_url.raw_path.rstrip("/").rpartition("/")[2].lower()


async def read_job(call: HttpCall) -> Reply:
    """Answer `GET /v1/job/:id`."""
    key, options = await _begin(call)
    _, job, headers = await read_job_record(call, options, key)
    if job is None:
        owner = _owner(call, key)
        text = JOB_NOT_FOUND if owner is None else no_such_path(call.request.path).text
        return text_reply(404, text, headers)
    body = call.backend.jobs.body(key, lambda: encode_job(job), job)
    return call.encoded(body, headers=headers)


async def read_job_summary(call: HttpCall) -> Reply:
    """Answer `GET /v1/job/:id/summary`."""
    key, options = await _begin(call)
    state, headers = await read(
        call,
        options,
        lambda state: state.record_index(JOBS, state.job_summaries.get(key)),
        job_key(key),
    )
    summary = state.job_summaries.get(key)
    if summary is None:
        return text_reply(404, JOB_NOT_FOUND, headers)
    return call.json(summary, headers=headers)


async def read_job_submission(call: HttpCall) -> Reply:
    """Answer `GET /v1/job/:id/submission`.

    Without `?version`, a job whose id ends in `/submission` is read instead, if there is one.
    """
    if "version" not in call.query and take_namesake(call, "/submission"):
        return await read_job(call)
    return await job_sources.read_source(call, key_of(call))


async def list_job_actions(call: HttpCall) -> Reply:
    """Answer `GET /v1/job/:id/actions`; if a job's id is `:id/actions`, return that job instead."""
    key, options = await _begin(call)
    if take_namesake(call, "/actions"):
        return await read_job(call)
    _, job, headers = await read_job_record(call, options, key)
    if job is None:
        return text_reply(404, JOB_NOT_FOUND, headers)
    actions = [
        ActionListed(**asdict(one), task_group_name=group.name, task_name=task.name)
        for group in job.task_groups
        for task in group.tasks
        for one in task.actions or ()
    ]
    return call.json(actions, headers=headers)


async def list_job_versions(call: HttpCall) -> Reply:
    """Answer `GET /v1/job/:id/versions`."""
    key, options = await _begin(call)
    shows_diffs = request.read_word_flag(call.query, "diffs")
    base_text = call.query.get("diff_version", "")
    state, job, headers = await read_job_record(call, options, key)
    if job is None:
        return text_reply(404, VERSIONS_NOT_FOUND, headers)
    index, versions = state.record_index(JOBS, job), tuple(state.history_of(job))
    base = next((one for one in versions if str(one.version) == base_text), None)
    if base_text and base is None:
        call.warn(
            f"{no_effect('parameter', 'diff_version')}: the job has no such version"
        )
    diffs = (
        await _diffs(versions, base, call.backend.clock)
        if shows_diffs or base
        else None
    )
    status = call.backend.leadership.status()
    answer = JobVersions(
        diffs=diffs,
        index=index,
        known_leader=status.leader_id is not None,
        last_contact=round((status.last_contact_s or 0.0) * NANOSECONDS),
        versions=tuple(map(shown_job, versions)),
    )
    return call.json(answer, headers=headers)


async def _diffs(
    versions: tuple[Job, ...], base: Job | None, clock: Clock
) -> tuple[JobDiff, ...]:
    """Diff each version against `base`, or without `base` against the version before it.

    `versions` and the result both begin with the newest version.
    """
    pairs = pairwise(versions) if base is None else ((one, base) for one in versions)
    diffs = [await in_slices(compare_jobs(old, new), clock) for new, old in pairs]
    return tuple(diffs)


# A job's allocations, evaluations and deployments


async def list_job_allocations(call: HttpCall) -> Reply:
    """Answer `GET /v1/job/:id/allocations`; `?all` adds those of purged jobs with the same id."""
    key, options = await _begin(call)
    shows_all = request.read_word_flag(call.query, "all")

    def current_index(state: State) -> int:
        job = state.job(key)
        # Purging or re-creating the job changes which allocations are listed.
        # A restored job's `create_index` may be ahead of this log.
        since = (
            jobs_index(state)
            if job is None
            else min(job.create_index, job.modify_index)
        )
        return max(state.table_index(ALLOCATIONS), 0 if shows_all else since)

    state, headers = await read(
        call, options, current_index, job_allocations_key(key), job_key(key)
    )
    job = state.job(key)
    listed: list[Allocation] = state.allocations_of(key)
    if job is not None and not shows_all:
        listed = [one for one in listed if one.job_create_index == job.create_index]
    parts = await encode_parts(
        call.backend.clock, listed, call.backend.lists[views.ALLOCATIONS].entry
    )
    return Reply(200, JSON_TYPE + headers, await list_body(call, parts))


async def list_job_evaluations(call: HttpCall) -> Reply:
    """Answer `GET /v1/job/:id/evaluations`."""
    key, options = await _begin(call)
    state, headers = await read(
        call,
        options,
        lambda state: state.table_index(EVALUATIONS),
        job_evaluations_key(key),
    )
    listed: list[Evaluation] = sorted(
        state.evaluations_of(key), key=lambda one: (one.status, one.id)
    )
    parts = await encode_parts(
        call.backend.clock, listed, call.backend.lists[views.EVALUATIONS].entry
    )
    return Reply(200, JSON_TYPE + headers, await list_body(call, parts))


async def list_job_deployments(call: HttpCall) -> Reply:
    """Answer `GET /v1/job/:id/deployments`.

    `?all` has no effect, because purging a job removes its deployments.
    """
    state, key, headers = await _read_deployments(call)
    entry = call.backend.lists[views.DEPLOYMENTS].entry
    parts = await encode_parts(call.backend.clock, state.deployments_of(key), entry)
    return Reply(200, JSON_TYPE + headers, await list_body(call, parts))


async def read_job_deployment(call: HttpCall) -> Reply:
    """Answer `GET /v1/job/:id/deployment`: the latest one, or `null`."""
    state, key, headers = await _read_deployments(call)
    return call.json(latest_of(state.deployments_of(key)), headers=headers)


async def _read_deployments(call: HttpCall) -> tuple[State, JobKey, bytes]:
    key, options = await _begin(call)
    state, headers = await read(
        call,
        options,
        lambda state: state.table_index(DEPLOYMENTS),
        job_deployments_key(key),
    )
    return state, key, headers


# Listing

TOKEN_CHARACTERS_MAX: Final = 1024


async def list_jobs(call: HttpCall, node_pool: str = "") -> Reply:
    """Answer `GET /v1/jobs`, or list the readable jobs of a node pool."""
    options, query = call.read_options(), call.query
    namespace = request.read_namespace(query, may_be_all=True)
    wanted = filter_of(query.get("filter", ""), Job)

    def is_wanted(row: JobRow) -> bool:
        job = row.job
        if node_pool not in {"", job.node_pool}:
            return False
        if wanted is None:
            return True
        # Without `read-job`, a filter must not reveal fields that the list omits.
        is_read = call.may(READ_JOB, job.namespace)
        return wanted.matches(job if is_read else listed_part(job))

    selection = select_page(
        query,
        namespace=namespace,
        prefix=query.get("prefix", ""),
        token=parse_token(query.get("next_token", "")),
        is_wanted=is_wanted if node_pool or wanted else None,
    )
    shows_meta = request.read_word_flag(query, "meta")

    def encode_with_meta(row: JobRow) -> bytes:
        if not call.may(READ_JOB, row.namespace):
            return call.backend.lists[views.JOBS].entry(row)
        return encode_job_stub(*row, shows_meta=True)

    await wait_until_fresh(call, options)
    return await read_list(
        call,
        options,
        views.JOBS,
        selection,
        sees=seen_with(READ_JOB if node_pool else LIST_JOBS),
        encode=encode_with_meta if shows_meta else None,
    )


def parse_token(text: str) -> JobKey | str:
    """Parse a page token, `namespace.id`; "" is the first page."""
    if not text:
        return ""
    if len(text) > TOKEN_CHARACTERS_MAX:
        raise RequestError(
            f"`next_token` has {len(text)} characters, at most {TOKEN_CHARACTERS_MAX} "
            "are allowed"
        )
    namespace, _, id_ = unquote(text).partition(".")
    return JobKey((namespace, id_))


# Writes

OTHER_JOB: Final = "Job ID does not match name"
NO_ID_IN_BODY: Final = "JobID must be specified"
OTHER_ID_IN_BODY: Final = "Job ID does not match"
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
        sent = await job_sources.read_registration(call)
    except RequestError as error:
        raise unsupported or error from None
    if unsupported and not (
        isinstance(sent.job, dict) and value_at(sent.job, "ID") == call.id_text
    ):
        raise unsupported
    if sent.job_modify_index and not sent.enforce_index:
        call.warn(f"{no_effect('field', 'JobModifyIndex')} without EnforceIndex")
    await call.prepare_write()
    if sent.preserve_resources:
        await call.warn_before_version(REQUEST_OPTIONS_VERSION, "PreserveResources")
    call.take_namespace(sent.namespace)
    submission = await submitted_job(call, sent.job, REGISTER_JOB, OTHER_JOB)
    job = submission.job
    await authorize_if(call, check_open)
    await authorize_if(call, lambda asking: _check_volumes(asking, job))
    if has_newer_timetable(job):
        await call.require_version(TIMETABLES_VERSION)
    backend, source = call.backend, None
    if backend.config.namespaces_required:
        # Before this state version, the state machine accepts a job in any namespace.
        await call.wait_for_version(NAMESPACES_VERSION)
    if sent.submission is not None:
        if warning := await job_sources.why_not_kept(call, sent.submission):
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
    accepted = await call.propose(command)
    if accepted.written_ids:
        warning = creation_warning(call, job.namespace, is_created=True)
        submission = submission.with_warning(warning)
    written = describe_job_write(
        accepted, call.backend.view.applied_index(), warnings=submission.warnings
    )
    return call.json(written, headers=index_line(written.index))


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
    if found is None or _is_last_slash_escaped(call):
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
    if reason := submission.faults(
        call.backend.view.state().ordinary_nodes.values()
    ).text:
        raise RequestError(reason)
    submission = await _with_launch_warning(call, submission)
    if (earlier := without_later_fields(job)) != job:
        await call.wait_for_version(LATER_FIELDS_VERSION)
        if not await call.cluster_has(LATER_FIELDS_VERSION):
            job, submission = earlier, submission.with_warning(NO_LATER_FIELDS_YET)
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

    The namespace in the request wins. If the request names none, the job's own applies, so the
    permission can be checked only after the job is decoded.
    """
    namespace = request.read_namespace(call.query)
    state = call.backend.view.state()
    submission = read_submission(
        sent,
        namespace=namespace,
        region=call.backend.config.region,
        nodes=state.ordinary_nodes.values(),
        has_acls=call.backend.config.acl_enabled,
        oversubscribes=state.scheduler.memory_oversubscription_enabled,
        needs_id=needs_id,
    )
    job = submission.job
    for key, token in (
        ("ConsulToken", job.consul_token),
        ("VaultToken", job.vault_token),
    ):
        if token:
            call.warn(no_effect("field", f"Job.{key}"))
    if call.query.get("namespace", ""):
        job = replace(job, namespace=namespace)
    request.check_namespace(job.namespace)
    await _permit_in(call, job.namespace, capability)
    if any(task.resources.devices for one in job.task_groups for task in one.tasks):
        await call.wait_for_version(DEVICES_VERSION)
        state = call.backend.view.state()
        if state.version < DEVICES_VERSION:
            submission = submission.with_warning(NO_DEVICES_YET)
    of_paths = filter(None, [path_warning(state, job)])
    return submission._replace(job=job).with_warning(*call.warnings, *of_paths)


async def key_of_write(call: HttpCall, named: str, capability: Capability) -> JobKey:
    """Return the key of the job to change, once the caller has `capability` in its namespace.

    `named` is the namespace in the request's body.
    """
    call.take_namespace(named)
    await _permit_in(call, request.read_namespace(call.query), capability)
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
    has_acls = call.backend.config.acl_enabled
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
        sent = await call.decoded(ValidationSent, check_counts)
    except OversizedJobError as error:
        faults = (error.fault,)
        return call.json(
            JobValidated(error=str(error), validation_errors=faults, warnings="")
        )
    request.check_region(call.query, call.backend.config)
    submission = await _job_in_namespace(call, sent.job, READ_JOB, needs_id=False)
    state = call.backend.view.state()
    reasons, text = submission.faults(state.ordinary_nodes.values())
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
    is_purge = request.read_word_flag(call.query, "purge")
    priority_text = call.query.get("eval_priority", "") or "0"
    if re.fullmatch("-?[0-9]{1,9}", priority_text) is None:
        raise RequestError(WRONG_PRIORITY)
    eval_priority = _checked_priority(int(priority_text))
    await call.prepare_write()
    backend = call.backend
    if (unsupported := _unsupported_endpoint(call)) and not call.has_used_key():
        # This server may not have the job with that id yet.
        await wait_until_linearizable(backend, deadline_s=call.remaining_s())
        if key_of(call) not in backend.view.state().jobs:
            raise unsupported
    command = DeregisterJob(
        key=key_of(call),
        is_purge=is_purge,
        no_shutdown_delay=await skips_shutdown_delay(call),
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
    body = await call.body()
    if body:
        sent = call.parsed(body, EvaluationSent)
        if not sent.job_id:
            raise RequestError(NO_EVALUATION_JOB)
        if sent.job_id != call.id_text:
            raise RequestError(OTHER_EVALUATION)
    key = await key_of_write(call, sent.namespace, EVALUATE_JOB)
    await call.prepare_write()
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


def _check_repeated(call: HttpCall, job_id: str) -> None:
    """Refuse a body that does not name the job in the path."""
    if not job_id:
        raise RequestError(NO_ID_IN_BODY)
    if job_id != call.id_text:
        raise RequestError(OTHER_ID_IN_BODY)


async def revert_job(call: HttpCall) -> Reply:
    """Answer `PUT /v1/job/:id/revert`.

    The checks of a registration apply too: `RejectJobRegistration`, and the permissions for the old
    version's host volumes.
    """
    sent, backend = await call.decoded(RevertSent), call.backend
    _check_repeated(call, sent.job_id)
    key = await key_of_write(call, sent.namespace, REVERT_JOB)

    def check_volumes(asking: HttpCall) -> None:
        for version in backend.view.state().versions_of(key):
            if version.version == sent.job_version:
                _check_volumes(asking, version)

    await call.prepare_write()
    if not call.identity().permissions.is_management:
        # A version that this server does not have yet would pass unchecked.
        await wait_until_linearizable(backend, deadline_s=call.remaining_s())
    await authorize_if(call, check_open)
    await authorize_if(call, check_volumes)
    command = RevertJob(
        key=key,
        version=sent.job_version,
        prior_version=sent.enforce_prior_version,
        at_ns=backend.clock.now_ns(),
        seed=backend.ids.new_seed(),
    )
    accepted = await call.propose(command)
    written = describe_job_write(
        accepted,
        call.backend.view.applied_index(),
        warnings=warnings_text(call.warnings),
    )
    return call.json(written, headers=index_line(written.index))


async def set_stability(call: HttpCall) -> Reply:
    """Answer `PUT /v1/job/:id/stable`."""
    sent = await call.decoded(StabilitySent)
    _check_repeated(call, sent.job_id)
    key = await key_of_write(call, sent.namespace, STABLE_JOB)
    await call.prepare_write()
    command = SetJobStability(
        key=key,
        version=sent.job_version,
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
    sent = await call.decoded(PlanSent, check_counts)
    options = call.read_options()
    call.take_namespace(sent.namespace)
    submission = await submitted_job(call, sent.job, PLAN_JOB, OTHER_ID_IN_BODY)
    await wait_until_fresh(call, options)
    job, warnings = submission.job, _warnings_before_registration(call, submission)
    with call.backend.limit("dry runs", "DRY_RUNS_MAX", DRY_RUNS_MAX):
        return await _plan(call, job, warnings, shows_diff=sent.diff)


async def _plan(call: HttpCall, job: Job, warnings: str, *, shows_diff: bool) -> Reply:
    backend = call.backend
    index = backend.view.applied_index()
    state = backend.view.state()
    now_ns = backend.clock.now_ns()
    known = state.job(job.key)
    needs_namespace = backend.config.namespaces_required
    command = RegisterJob(
        job=job, at_ns=now_ns, seed=b"", needs_namespace=needs_namespace
    )
    proposed = _proposed(state, command, index + 1)
    roster = Roster(state, job.key)
    with JobViews().open(state, job.key) as view:
        work = dry_run(view, proposed, index, now_ns, roster, backend.node_order)
        found = await in_slices(work, backend.clock)
        later = forecast(
            view, proposed, found, index, now_ns, roster, backend.node_order
        )
        rollout = await in_slices(later, backend.clock)
    diff = None
    if shows_diff:
        compared = compare_jobs(known, proposed, found.changes)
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
        failed_tg_allocs=shown_failures(found.failed or None),
        index=known_index,
        job_modify_index=known_index,
        next_periodic_launch=launch.at,
        rollout=rollout or ABSENT,
        warnings=warnings,
    )
    return call.json(planned, headers=index_line(known_index))


def _proposed(state: State, command: RegisterJob, index: int) -> Job:
    """Return the job as registration would store it, or raise the refusal."""
    decided = decide_register_job(state, command, index)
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


# What a read of the past loads


async def load_jobs(_: HttpCall, past: PastState) -> None:
    await past.load(State.jobs, is_listed=True)
    await past.load(State.job_summaries)


def _job_keys(call: HttpCall) -> set[JobKey]:
    """Return the keys of all jobs that a handler may look up for this path.

    These are the id itself, the id with a trailing slash, and the part before its last slash.
    """
    namespace, id_ = key_of(call)[0], call.id_text
    return {
        JobKey((namespace, one)) for one in (id_, f"{id_}/", id_.rpartition("/")[0])
    }


async def _load_job(call: HttpCall, past: PastState) -> None:
    await past.load(State.jobs, _job_keys(call))


async def _load_job_actions(call: HttpCall, past: PastState) -> None:
    namesake = JobKey((key_of(call)[0], f"{call.id_text}/actions"))
    await past.load(State.jobs, {*_job_keys(call), namesake})


async def _load_job_summary(call: HttpCall, past: PastState) -> None:
    await _load_job(call, past)
    await past.load(State.job_summaries, _job_keys(call))


async def _load_job_versions(call: HttpCall, past: PastState) -> None:
    keys = _job_keys(call)
    await _load_job(call, past)
    await past.load(State.job_versions, only=lambda one: one.key in keys)


async def _load_of_job(table: Table[Any, Any], call: HttpCall, past: PastState) -> None:
    keys = _job_keys(call)
    await _load_job(call, past)
    await past.load(table, only=lambda one: one.job_key in keys)


ROUTES: Final = (
    Route(
        READS,
        "/v1/jobs",
        "jobs.list",
        list_jobs,
        NAMESPACE_LIST_JOBS,
        list_of(
            "List jobs",
            list[JobStub],
            NAMESPACES,
            WITH_META,
        ),
        load=load_jobs,
    ),
    Route(
        WRITES,
        "/v1/jobs",
        "jobs.register",
        register_job,
        JOB_REGISTER,
        write_of("Register a job", JobWritten, NAMESPACE, body=JobSent),
    ),
    Route(
        WRITES,
        "/v1/validate/job",
        "job.validate",
        validate_job,
        JOB_VALIDATE,
        Operation(
            summary="Validate a job",
            parameters=(*WRITING, NAMESPACE),
            body=ValidationSent,
            answer=JobValidated,
            errors=WITH_BODY,
        ),
        audit=Audit.HARMLESS,
    ),
    Route(
        READS,
        "/v1/job/*id",
        "job.read",
        read_job,
        NAMESPACE_READ_JOB,
        read_of("Read a job", Job, NAMESPACE),
        load=_load_job,
    ),
    Route(
        WRITES,
        "/v1/job/*id",
        "job.register",
        register_job,
        JOB_REGISTER,
        write_of(
            "Register this job", JobWritten, NAMESPACE, body=JobSent, errors=(501,)
        ),
    ),
    Route(
        DELETES,
        "/v1/job/*id",
        "job.deregister",
        deregister_job,
        JOB_DEREGISTER,
        write_of(
            "Stop a job",
            JobDeregistered,
            NAMESPACE,
            flag("purge", "Also delete the job."),
            NO_SHUTDOWN_DELAY,
            Parameter(
                "eval_priority",
                "The evaluation's priority; 0 means the job's.",
                integer(minimum=0, maximum=PRIORITY_MAX),
            ),
            errors=(501,),
        ),
    ),
    Route(
        READS,
        "/v1/job/*id/allocations",
        "job.allocations",
        list_job_allocations,
        NAMESPACE_READ_JOB,
        read_of(
            "List a job's allocations",
            list[AllocationStub],
            NAMESPACE,
            flag("all", "Add allocations of purged jobs with the same id."),
        ),
        load=partial(_load_of_job, State.allocations),
    ),
    Route(
        READS,
        "/v1/job/*id/evaluations",
        "job.evaluations",
        list_job_evaluations,
        NAMESPACE_READ_JOB,
        read_of("List a job's evaluations", list[Evaluation], NAMESPACE),
        load=partial(_load_of_job, State.evaluations),
    ),
    Route(
        READS,
        "/v1/job/*id/summary",
        "job.summary",
        read_job_summary,
        NAMESPACE_READ_JOB,
        read_of("Read a job's summary", JobSummary, NAMESPACE),
        load=_load_job_summary,
    ),
    Route(
        READS,
        "/v1/job/*id/versions",
        "job.versions",
        list_job_versions,
        NAMESPACE_READ_JOB,
        read_of(
            "List a job's versions",
            JobVersions,
            NAMESPACE,
            flag("diffs", "Add what each version changed."),
            Parameter(
                "diff_version",
                "Add how each version differs from this one.",
                integer(minimum=0),
            ),
        ),
        load=_load_job_versions,
    ),
    Route(
        READS,
        "/v1/job/*id/actions",
        "job.actions",
        list_job_actions,
        NAMESPACE_READ_JOB,
        read_of("List a job's actions", list[ActionListed], NAMESPACE),
        load=_load_job_actions,
    ),
    Route(
        READS,
        "/v1/job/*id/submission",
        "job.submission",
        read_job_submission,
        NAMESPACE_READ_JOB,
        read_of(
            "Read the file that a job version was written as",
            JobSubmission,
            NAMESPACE,
            Parameter("version", "The job's version; required.", integer(minimum=0)),
        ),
    ),
    Route(
        READS,
        "/v1/job/*id/deployments",
        "job.deployments",
        list_job_deployments,
        NAMESPACE_READ_JOB,
        read_of("List a job's deployments", list[Deployment], NAMESPACE),
        load=partial(_load_of_job, State.deployments),
    ),
    Route(
        READS,
        "/v1/job/*id/deployment",
        "job.deployment",
        read_job_deployment,
        NAMESPACE_READ_JOB,
        read_of("Read a job's latest deployment", Deployment | None, NAMESPACE),
        load=partial(_load_of_job, State.deployments),
    ),
    Route(
        WRITES,
        "/v1/job/*id/evaluate",
        "job.evaluate",
        evaluate_job,
        JOB_EVALUATE,
        write_of(
            "Evaluate a job",
            JobWritten,
            NAMESPACE,
            body=EvaluationSent,
            is_body_required=False,
        ),
    ),
    Route(
        WRITES,
        "/v1/job/*id/plan",
        "job.plan",
        plan_job,
        JOB_PLAN,
        Operation(
            summary="Plan a job without registering it",
            parameters=(*READING, NAMESPACE),
            body=PlanSent,
            answer=JobPlanned,
            answer_headers=(INDEX,),
            errors=(404, *WITH_BODY, 409, 503),
        ),
        audit=Audit.HARMLESS,
    ),
    Route(
        WRITES,
        "/v1/job/*id/revert",
        "job.revert",
        revert_job,
        JOB_REVERT,
        write_of(
            "Go back to a version of a job", JobWritten, NAMESPACE, body=RevertSent
        ),
    ),
    Route(
        WRITES,
        "/v1/job/*id/stable",
        "job.stable",
        set_stability,
        JOB_STABLE,
        write_of(
            "Mark a version of a job as stable, or not",
            StabilityWritten,
            NAMESPACE,
            body=StabilitySent,
        ),
    ),
)


def _with_ending(route: Route, ending: str) -> Route:
    async def handle(call: HttpCall) -> Reply:
        call.id_text += ending
        return await route.handler(call)

    return replace(route, path=route.path + ending, handler=handle)


_ACTIONS: Final = ("/revert", "/stable", "/dispatch", "/periodic/force")
_ENDINGS: Final = {
    "job.read": _ACTIONS,
    "job.register": ("/submission", "/history", "/actions"),
    "job.deregister": (*_ACTIONS, "/scale", "/submission", "/history", "/actions"),
}


def namesake_routes(routes: tuple[Route, ...]) -> tuple[Route, ...]:
    """Return extra routes for jobs whose id ends like an endpoint, such as `web/stable`.

    Each extra route is for a method that the endpoint does not have, and takes the ending as a part
    of the job's id.
    """
    return tuple(
        _with_ending(route, ending)
        for route in routes
        for ending in _ENDINGS.get(route.name, ())
    )
