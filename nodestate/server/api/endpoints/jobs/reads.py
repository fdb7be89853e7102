"""Serves the reads of jobs, and of a job's allocations, evaluations and deployments."""

from collections.abc import Callable
from itertools import pairwise
from typing import Any, Final
from urllib.parse import unquote

from msgspec.structs import asdict

from nodestate.acl.policies import (
    LIST_JOBS,
    READ_JOB,
)
from nodestate.clock import Clock, in_slices
from nodestate.errors import RequestError
from nodestate.fsm.keys import (
    job_allocations_key,
    job_deployments_key,
    job_evaluations_key,
    job_key,
)
from nodestate.fsm.state import ALLOCATIONS, DEPLOYMENTS, EVALUATIONS, JOBS, State
from nodestate.fsm.tables import Table
from nodestate.jobspec.shown import shown_job
from nodestate.languages.query.filters import compile_filter
from nodestate.model.allocation import Allocation
from nodestate.model.batch import DISPATCH_INFIX, PERIODIC_INFIX
from nodestate.model.deployment import Deployment, latest_of
from nodestate.model.evaluation import Evaluation
from nodestate.model.failures import current_failures, has_failed, is_current_failure
from nodestate.model.job import Job, JobKey
from nodestate.model.job_diff import JobDiff
from nodestate.model.outcome import JOB_NOT_FOUND
from nodestate.model.stability import fallback_of, instability_of
from nodestate.model.steps import Steps, filtered
from nodestate.model.text import NANOSECONDS, excerpt
from nodestate.planning.job_diff import compare_jobs
from nodestate.server.api import job_sources, request, views
from nodestate.server.api.call import (
    HttpCall,
    begin_read,
    filter_of,
    list_body,
    read,
    read_job_record,
    read_list,
    select_page,
    text_reply,
)
from nodestate.server.api.endpoints.jobs.paths import (
    is_last_slash_escaped,
    key_of,
    take_namesake,
)
from nodestate.server.api.filtered import JobWithSummary
from nodestate.server.api.lists import encode_parts
from nodestate.server.api.past import PastState
from nodestate.server.api.problems import no_such_path
from nodestate.server.api.replies import JSON_TYPE, Reply
from nodestate.server.api.shapes import (
    encode_job,
    encode_job_stub,
    job_stub,
    listed_part,
)
from nodestate.server.api.view import seen_with
from nodestate.server.api.views import JobRow
from nodestate.server.calls.options import ALL_NAMESPACES, ReadOptions
from nodestate.server.calls.waiting import wait_until_fresh
from nodestate.wire import ABSENT
from nodestate.wire.work import (
    ActionListed,
    JobStub,
    JobVersions,
)

VERSIONS_NOT_FOUND: Final = "job versions not found"


def jobs_index(state: State) -> int:
    """Return the index of the table of jobs; never 0, which would make a blocking client spin."""
    return max(state.table_index(JOBS), 1)


async def _begin(call: HttpCall) -> tuple[JobKey, ReadOptions]:
    """Wait until the replica is fresh enough; the job's key depends on which jobs exist."""
    options = await begin_read(call)
    return key_of(call), options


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
        or is_last_slash_escaped(call)
        or f"/{part}".startswith((PERIODIC_INFIX, DISPATCH_INFIX))
    )
    return None if is_job else state.job(JobKey((namespace, owner_id)))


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
    await begin_read(call)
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
    shows_diffs = request.read_flag(call.query, "diffs")
    shows_fallback = request.read_flag(call.query, "fallback")
    base_text = call.query.get("diff_version", "")
    state, job, headers = await read_job_record(call, options, key)
    if job is None:
        return text_reply(404, VERSIONS_NOT_FOUND, headers)
    index, versions = state.record_index(JOBS, job), tuple(state.history_of(job))
    shown = tuple(map(shown_job, versions))
    fallback, unstable = None, {}
    if shows_fallback:
        deployments = state.deployments_of(key)
        for one in shown:
            if reason := instability_of(one, shown, deployments):
                unstable[str(one.version)] = reason
        fallback = fallback_of(shown, unstable.get(str(job.version), ""))
    base = next((one for one in versions if str(one.version) == base_text), None)
    if base_text and base is None:
        raise RequestError(
            f"`diff_version`: the job has no version {excerpt(base_text)}"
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
        versions=shown,
        fallback=fallback or ABSENT,
        unstable=unstable or ABSENT,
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
    shows_all = request.read_flag(call.query, "all")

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
    listed = (
        state.allocations_of(key)
        if job is None or shows_all
        else _own_allocations(state, job)
    )
    parts = await encode_parts(
        call.backend.clock, listed, call.backend.lists[views.ALLOCATIONS].entry
    )
    return Reply(200, JSON_TYPE + headers, await list_body(call, parts))


def _own_allocations(state: State, job: Job) -> list[Allocation]:
    """Return a job's allocations, without those of a purged job with the same id."""
    found = state.allocations_of(job.key)
    return [one for one in found if one.job_create_index == job.create_index]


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
    matches = _job_filter(call)

    def is_wanted(row: JobRow) -> bool:
        is_in_pool = node_pool in {"", row.job.node_pool}
        return is_in_pool and (matches is None or matches(row))

    selection = select_page(
        query,
        namespace=namespace,
        prefix=query.get("prefix", ""),
        token=parse_token(query.get("next_token", "")),
        is_wanted=is_wanted if node_pool or matches else None,
    )
    shows_meta = request.read_flag(query, "meta")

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


async def list_current_failures(call: HttpCall) -> Reply:
    """Answer `GET /v1/jobs/failures`."""
    options = await begin_read(call)
    namespace = request.read_namespace(call.query, may_be_all=True)
    shows_deployments = request.read_flag(call.query, "deployments")
    tables = [ALLOCATIONS, DEPLOYMENTS] if shows_deployments else [ALLOCATIONS]
    state, headers = await read(
        call,
        options,
        lambda state: max(jobs_index(state), *map(state.table_index, tables)),
        (JOBS,),
        *((table,) for table in tables),
    )

    def is_seen(one: str) -> bool:
        return namespace in {one, ALL_NAMESPACES} and call.may(READ_JOB, one)

    ids = await in_slices(_failed_ids(state, is_seen), call.backend.clock)
    if shows_deployments:
        ids += await in_slices(
            _failed_deployment_ids(state, is_seen), call.backend.clock
        )
    return call.json(ids, headers=headers)


def _failed_ids(state: State, is_seen: Callable[[str], bool]) -> Steps[list[str]]:
    # The state may change between steps, so the result may be newer than the answer's index.
    failed = yield from filtered(has_failed, list(state.allocations.values()))
    ids: list[str] = []
    for key in sorted({one.job_key for one in failed}):
        yield
        job = state.job(key)
        if job is not None and is_seen(job.namespace):
            found = yield from current_failures(job, _own_allocations(state, job))
            ids += (one.id for one in found)
    return ids


def _failed_deployment_ids(
    state: State, is_seen: Callable[[str], bool]
) -> Steps[list[str]]:
    def is_current(one: Deployment) -> bool:
        job = state.job(one.job_key)
        return (
            job is not None
            and is_current_failure(job, one)
            and is_seen(job.namespace)
            and one is state.latest_deployment(job.key)
        )

    found = yield from filtered(is_current, list(state.deployments.values()))
    return sorted(one.id for one in found)


def _job_filter(call: HttpCall) -> Callable[[JobRow], bool] | None:
    """Return the test of `?filter`, which reads either the whole job or its entry in the list.

    The two differ in type: the list shows `Periodic` and `ParameterizedJob` as true or false.
    Without `read-job`, a filter must not reveal fields that the list omits.
    """
    expression = call.query.get("filter", "")
    try:
        wanted = filter_of(expression, JobWithSummary)
    except RequestError as error:
        try:
            of_entry = compile_filter(expression, JobStub)
        except RequestError:
            raise error from None
        return lambda row: of_entry.matches(
            job_stub(*row, shows_meta=call.may(READ_JOB, row.namespace))
        )
    if wanted is None:
        return None

    def matches(row: JobRow) -> bool:
        job = row.job
        if not call.may(READ_JOB, job.namespace):
            job = listed_part(job)
        elif "TaskGroups" in wanted.fields:  # completing them is costly
            job = shown_job(job)
        return wanted.matches(JobWithSummary(**asdict(job), job_summary=row.summary))

    return matches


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


async def load_job(call: HttpCall, past: PastState) -> None:
    await past.load(State.jobs, _job_keys(call))


async def load_job_actions(call: HttpCall, past: PastState) -> None:
    namesake = JobKey((key_of(call)[0], f"{call.id_text}/actions"))
    await past.load(State.jobs, {*_job_keys(call), namesake})


async def load_job_summary(call: HttpCall, past: PastState) -> None:
    await load_job(call, past)
    await past.load(State.job_summaries, _job_keys(call))


async def load_job_versions(call: HttpCall, past: PastState) -> None:
    keys = _job_keys(call)
    await load_job(call, past)
    await past.load(State.job_versions, only=lambda one: one.key in keys)
    if request.read_flag(call.query, "fallback"):
        await past.load(State.deployments, only=lambda one: one.job_key in keys)


async def load_of_job(table: Table[Any, Any], call: HttpCall, past: PastState) -> None:
    keys = _job_keys(call)
    await load_job(call, past)
    await past.load(table, only=lambda one: one.job_key in keys)
