"""Serves the endpoints for allocations and evaluations: list, read, stop, start and delete."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable
from functools import partial
from itertools import chain
from typing import Any, Final

from msgspec.structs import asdict, replace

from nodestate.acl.policies import ALLOC_LIFECYCLE, READ_JOB
from nodestate.clock import take_turn
from nodestate.errors import RequestError
from nodestate.fsm.evaluations import is_safe_to_delete
from nodestate.fsm.keys import evaluation_allocations_key
from nodestate.fsm.state import ALLOCATIONS, EVALUATIONS, State
from nodestate.jobspec.shown import shown_job
from nodestate.languages.query.filters import Filter
from nodestate.languages.query.paging import parse_record_token
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    Allocation,
    DesiredTransition,
)
from nodestate.model.command import DeleteEvaluations, MarkAllocations, StartAllocation
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import Job, JobVersionKey
from nodestate.model.node_id import ALLOCATION, EVALUATION, record_id, record_id_prefix
from nodestate.model.outcome import ALLOCATION_NOT_FOUND, EVALUATION_NOT_FOUND
from nodestate.model.text import NANOSECONDS
from nodestate.server.api import request, views
from nodestate.server.api.call import (
    HttpCall,
    begin_read,
    contact_lines,
    filter_of,
    index_line,
    list_body,
    read,
    read_headers,
    read_list,
    select_page,
    text_reply,
)
from nodestate.server.api.cursors import (
    CURSOR,
    PARTIAL,
    PARTIAL_LINE,
    cursor_line,
    encode_removal,
)
from nodestate.server.api.fields import FIELDS, AllocationFields
from nodestate.server.api.filtered import FilteredAllocation, FilteredEvaluation
from nodestate.server.api.lists import Selection, encode_parts
from nodestate.server.api.past import PastState
from nodestate.server.api.records import (
    NO_SHUTDOWN_DELAY,
    by_creation,
    permit_change,
    read_record,
    visible,
)
from nodestate.server.api.replies import JSON_TYPE, EndlessReply, Reply
from nodestate.server.api.route import (
    DELETES,
    FILTER,
    NAMESPACES,
    OF_READ,
    PREFIX,
    READS,
    WRITES,
    Parameter,
    Route,
    flag,
    list_of,
    read_of,
    write_of,
)
from nodestate.server.api.shapes import (
    encode_allocation_stub,
    job_as_run,
    shown_evaluation,
)
from nodestate.server.calls.agents import allocations_of, refuse_former_agent
from nodestate.server.calls.options import ALL_NAMESPACES, Query, ReadOptions
from nodestate.server.calls.permissions import (
    ALLOCATION_LIFECYCLE,
    ALLOCATION_READ,
    MANAGEMENT,
    NAMESPACE_READ_JOB,
    NODE_READ_OR_OWN_AGENT,
)
from nodestate.server.calls.problems import writing_batch
from nodestate.watches.watch import table_key
from nodestate.wire.work import (
    AllocationStopped,
    AllocationStub,
    EvaluationsCounted,
    EvaluationsSent,
    EvaluationStub,
    FullAllocation,
    FullEvaluation,
)

# Reading an allocation


async def read_allocation(call: HttpCall) -> Reply:
    """Answer `GET /v1/allocation/:id`."""
    options = await begin_read(call)
    id_ = record_id(call.id_text, ALLOCATION)
    state, allocation, headers = await read_record(
        call, options, State.allocations, id_
    )
    if allocation is None:
        return text_reply(404, ALLOCATION_NOT_FOUND, headers)
    body = call.backend.allocations.body(state, allocation)
    return call.encoded(body, headers=headers)


# Listing allocations


async def list_allocations(call: HttpCall) -> Reply:
    """Answer `GET /v1/allocations`."""
    options, query = await begin_read(call), call.query
    namespace = request.read_namespace(query, may_be_all=True)
    selection = select_page(
        query,
        namespace=namespace,
        prefix=record_id_prefix(query.get("prefix", ""), ALLOCATION),
        token=parse_record_token(query.get("next_token", "")),
        is_wanted=None,
    )
    selection = _with_filter(call, selection, query.get("filter", ""))
    shows_resources = request.read_flag(query, "resources")
    shows_task_states = "task_states" not in query or request.read_flag(
        query, "task_states"
    )
    encode = None
    if query.get("fields", ""):
        if shows_resources or not shows_task_states:
            raise RequestError(
                "`fields` takes no `resources` or `task_states`: it names all that is shown"
            )
        encode = AllocationFields(query["fields"]).encode
        if selection.filter or selection.is_wanted is None:
            selection = replace(selection, look=encode)
    elif shows_resources or not shows_task_states:
        encode = partial(
            encode_allocation_stub,
            shows_resources=shows_resources,
            shows_task_states=shows_task_states,
        )
    return await read_list(call, options, views.ALLOCATIONS, selection, encode=encode)


class _WithJob:
    """Wraps an allocation for a filter, and adds its job."""

    __slots__ = ("_allocation", "job")

    def __init__(self, allocation: Allocation, job: Job | None) -> None:
        self._allocation = allocation
        self.job = job

    def __getattr__(self, name: str) -> Any:
        return getattr(self._allocation, name)


def _with_filter(call: HttpCall, selection: Selection, expression: str) -> Selection:
    """Return the selection, narrowed by the filter `expression`.

    A filter that does not name the job depends on the record alone, so its matches may be cached
    (see `kept_filters`).
    """
    wanted = filter_of(expression, FilteredAllocation)
    if wanted is None:
        return selection
    if "Job" not in wanted.fields:
        return replace(selection, is_wanted=wanted.matches, filter=expression)
    # Completing a job is costly, and all allocations of a version show the same job.
    shown_jobs: dict[JobVersionKey, Job] = {}

    def is_wanted(allocation: Allocation) -> bool:
        key = allocation.version_key
        if key not in shown_jobs and (
            job := call.backend.view.state().job_of(allocation)
        ):
            shown_jobs[key] = shown_job(job_as_run(job), is_for_agent=True)
        return wanted.matches(_WithJob(allocation, shown_jobs.get(key)))

    return replace(selection, is_wanted=is_wanted)


async def list_evaluation_allocations(call: HttpCall) -> Reply:
    """Answer `GET /v1/evaluation/:id/allocations` with the allocations that the caller may read."""
    options = await begin_read(call)
    id_ = record_id(call.id_text, EVALUATION)
    evaluation = call.backend.view.state().evaluations.get(id_)
    is_hidden = evaluation is not None and visible(call, evaluation) is None
    state, headers = await read(
        call,
        options,
        lambda state: state.table_index(ALLOCATIONS),
        evaluation_allocations_key("" if is_hidden else id_),
    )
    seen = [
        one for one in state.allocations_from(id_) if call.may(READ_JOB, one.namespace)
    ]
    entry = call.backend.lists[views.ALLOCATIONS].entry
    parts = await encode_parts(call.backend.clock, seen, entry)
    return Reply(200, JSON_TYPE + headers, await list_body(call, parts))


WHOLE_LIST_BYTES_MAX: Final = 16 << 20
"""A list of a node's allocations that is larger than this is encoded while it is sent. The list can
be large because each allocation repeats its job."""


async def list_node_allocations(call: HttpCall) -> Reply:
    """Answer `GET /v1/node/:id/allocations`."""
    omits_jobs = request.read_flag(call.query, "omit_finished_jobs")
    options = await begin_read(call)
    listed = await allocations_of(call, options, call.query.get("since", ""))
    state, allocations = listed.state, listed.allocations
    if call.backend.config.real_agents_refused:
        refuse_former_agent(call, state)
    headers = JSON_TYPE + read_headers(call, options, listed.modify_index)
    if listed.cursor:
        headers += cursor_line(listed.cursor)
    if listed.removed_ids is not None:
        headers += PARTIAL_LINE
    omitted = (COMPLETE, FAILED) if omits_jobs else ()
    # The state may change while the list is sent, so the jobs are picked now.
    jobs = [
        None if one.client_status in omitted else state.job_of(one)
        for one in allocations
    ]
    bodies = map(call.backend.allocations.with_job, allocations, jobs, strict=True)
    entries = chain(
        (body.plain for body in bodies),
        map(encode_removal, listed.removed_ids or ()),
    )
    parts: list[bytes] = []
    byte_count = 0
    for entry in entries:
        parts.append(entry)
        byte_count += len(entry)
        if byte_count > WHOLE_LIST_BYTES_MAX and not call.is_pretty():
            pieces = _in_pieces(chain(parts, entries))
            return EndlessReply(headers, pieces, last_words=bytes, release=lambda: None)
    return Reply(200, headers, await list_body(call, parts))


async def _in_pieces(entries: Iterable[bytes]) -> AsyncGenerator[bytes]:
    for number, entry in enumerate(entries):
        yield (b"," if number else b"[") + entry
        await asyncio.sleep(0)
    yield b"]"


# Stopping and starting an allocation


async def stop_allocation(call: HttpCall) -> Reply:
    """Answer `PUT /v1/allocation/:id/stop`; the body is ignored."""
    command = MarkAllocations(
        ids=(await _permitted_id(call),),
        transition=DesiredTransition(
            migrate=True,
            no_shutdown_delay=request.read_flag(call.query, NO_SHUTDOWN_DELAY.name)
            or None,
        ),
        at_ns=call.backend.clock.now_ns(),
        seed=call.backend.ids.new_seed(),
    )
    accepted = await call.propose(command)
    eval_id = accepted.eval_ids[0] if accepted.eval_ids else ""
    answer = AllocationStopped(eval_id=eval_id, index=accepted.index)
    return call.json(answer, headers=index_line(accepted.index))


async def start_allocation(call: HttpCall) -> Reply:
    """Answer `PUT /v1/allocation/:id/start`; the body is ignored."""
    id_ = await _permitted_id(call)
    command = StartAllocation(id=id_, at_ns=call.backend.clock.now_ns())
    index = (await call.propose(command)).index
    answer = AllocationStopped(eval_id="", index=index)
    return call.json(answer, headers=index_line(index))


async def _permitted_id(call: HttpCall) -> str:
    await call.prepare_write()
    id_ = record_id(call.id_text, ALLOCATION)
    await permit_change(
        call,
        lambda state: state.allocations.get(id_),
        ALLOC_LIFECYCLE,
        ALLOCATION_NOT_FOUND,
    )
    return id_


# Evaluations

RELATED_MAX: Final = 1000
"""The maximum number of related evaluations in one answer."""
DELETED_IDS_MAX: Final = 7281
"""The maximum number of evaluation ids in one request to delete, as in Nomad."""
DELETED_BATCH: Final = 1024
"""The maximum number of evaluations that one log entry deletes, when they are chosen by a
filter."""
IDS_AND_FILTER: Final = "evals cannot be deleted by both ID and filter"
NO_IDS_OR_FILTER: Final = "evals must be deleted by either ID or filter"


async def read_evaluation(call: HttpCall) -> Reply:
    """Answer `GET /v1/evaluation/:id`; an evaluation that the caller may not read gets a 404."""
    options = await begin_read(call)
    id_ = record_id(call.id_text, EVALUATION)
    if request.read_flag(call.query, "related"):
        return await _read_with_related(call, options, id_)
    _, evaluation, headers = await read_record(call, options, State.evaluations, id_)
    if evaluation is None:
        return text_reply(404, EVALUATION_NOT_FOUND, headers)
    entry = call.backend.lists[views.EVALUATIONS].entry(evaluation)
    return call.encoded(entry, headers=headers)


async def _read_with_related(call: HttpCall, options: ReadOptions, id_: str) -> Reply:
    """Answer a read of an evaluation that asks for its related evaluations too.

    The answer has the whole table's index, because a related evaluation can change while this one
    does not.
    """
    state, headers = await read(
        call, options, views.EVALUATIONS.index, table_key(EVALUATIONS)
    )
    evaluation = visible(call, state.evaluations.get(id_))
    if evaluation is None:
        return text_reply(404, EVALUATION_NOT_FOUND, headers)
    related = tuple(
        EvaluationStub(
            **{name: getattr(one, name) for name in EvaluationStub.__struct_fields__}
        )
        for one in _related(state, evaluation)
    )
    answer = FullEvaluation(
        **asdict(shown_evaluation(evaluation)), related_evals=related
    )
    return call.json(answer, headers=headers)


def _related(state: State, evaluation: Evaluation) -> list[Evaluation]:
    """Return the evaluations that are reached by next, previous and blocked links, nearest first.

    All of them belong to the same job as `evaluation`, which is itself left out.
    """
    found, seen = [evaluation], {evaluation.id}
    for one in found:
        for id_ in (one.next_eval, one.previous_eval, one.blocked_eval):
            if id_ not in seen and id_ in state.evaluations:
                seen.add(id_)
                found.append(state.evaluations[id_])
        if len(found) > RELATED_MAX:
            break
    return found[1 : RELATED_MAX + 1]


async def count_evaluations(call: HttpCall) -> Reply:
    """Answer `GET /v1/evaluations/count`."""
    options, query = await begin_read(call), call.query
    namespace = request.read_namespace(query, may_be_all=True)
    selection = Selection(
        namespace,
        prefix=record_id_prefix(query.get("prefix", ""), EVALUATION),
        is_wanted=_wanted(query),
    )
    view = views.EVALUATIONS
    state, _ = await read(call, options, view.index, table_key(EVALUATIONS))
    contact = contact_lines(call.backend, options)
    selection = replace(selection, sees=view.sees(call, namespace))
    index, page = await call.backend.lists[view].page(state, selection)
    status = call.backend.leadership.status()
    answer = EvaluationsCounted(
        count=len(page.records),
        index=call.index_of(index),
        known_leader=status.leader_id is not None,
        last_contact=round((status.last_contact_s or 0.0) * NANOSECONDS),
    )
    return call.json(answer, headers=call.index_line(index) + contact)


async def delete_evaluations(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/evaluations`."""
    sent = call.decoded(EvaluationsSent)
    if sent.filter and sent.eval_ids:
        raise RequestError(IDS_AND_FILTER)
    if not sent.filter and not sent.eval_ids:
        raise RequestError(NO_IDS_OR_FILTER)
    if len(sent.eval_ids) > DELETED_IDS_MAX:
        raise RequestError(
            f"request includes {len(sent.eval_ids)} evaluation IDs, "
            f"must be {DELETED_IDS_MAX} or fewer"
        )
    ids = tuple(dict.fromkeys(record_id(one, EVALUATION) for one in sent.eval_ids))
    wanted = filter_of(sent.filter, FilteredEvaluation)
    call.take_namespace(sent.namespace)
    namespace = ALL_NAMESPACES
    if call.query.get("namespace"):
        namespace = request.read_namespace(call.query, may_be_all=True)
    await call.prepare_write()
    count = 0
    if wanted is not None:
        count, ids = await _delete_all_but_last_batch(call, namespace, wanted)
    command = DeleteEvaluations(ids=ids, at_ns=call.backend.clock.now_ns())
    with writing_batch(is_partly_written=count > 0):
        index = (await call.propose(command)).index
    answer = EvaluationsCounted(count=count + len(ids), index=index)
    return call.json(answer, headers=index_line(index))


async def _delete_all_but_last_batch(
    call: HttpCall, namespace: str, wanted: Filter
) -> tuple[int, tuple[str, ...]]:
    """Delete the matching evaluations that are safe to delete, except for the last batch.

    Returns how many were deleted, and the ids of the last batch. The caller deletes that batch,
    under the request's idempotency key.
    """
    backend = call.backend
    if call.has_used_key():
        # A retry must not delete evaluations that have come to match since the first request.
        return 0, ()
    selection = Selection(namespace, is_wanted=wanted.matches)
    _, page = await backend.lists[views.EVALUATIONS].page(
        backend.view.state(), selection
    )
    call.restart_clock()
    count, ids = 0, tuple[str, ...]()
    for start in range(0, len(page.records), DELETED_BATCH):
        if ids:
            command = DeleteEvaluations(ids=ids, at_ns=backend.clock.now_ns())
            with writing_batch(is_partly_written=count > 0):
                await call.propose_without_key(command)
            count += len(ids)
        else:
            await take_turn(backend.clock)
        state = backend.view.state()
        ids = tuple(
            one.id
            for one in page.records[start : start + DELETED_BATCH]
            if state.evaluations.get(one.id) == one and is_safe_to_delete(state, one)
        )
    return count, ids


async def list_evaluations(call: HttpCall) -> Reply:
    """Answer `GET /v1/evaluations`."""
    options, query = await begin_read(call), call.query
    selection = by_creation(query, EVALUATION, _wanted(query))
    return await read_list(call, options, views.EVALUATIONS, selection)


def _wanted(query: Query) -> Callable[[Evaluation], bool] | None:
    """Combine `filter`, `status` and `job` into a predicate; `None` matches all."""
    wanted = filter_of(query.get("filter", ""), FilteredEvaluation)
    status, job_id = query.get("status", ""), query.get("job", "")
    if not status and not job_id:
        return None if wanted is None else wanted.matches

    def is_wanted(evaluation: Evaluation) -> bool:
        if status not in {"", evaluation.status}:
            return False
        if job_id not in {"", evaluation.job_id}:
            return False
        return wanted is None or wanted.matches(evaluation)

    return is_wanted


STATUS_AND_JOB: Final = (
    Parameter("status", "Only evaluations with this status."),
    Parameter("job", "Only evaluations of this job."),
)

# What a read of the past loads


async def _load_node_allocations(call: HttpCall, past: PastState) -> None:
    if call.query.get("since", ""):
        raise RequestError("`since` takes no `at` or `at_index`")
    key = call.node_key()
    if call.backend.config.real_agents_refused:
        # `refuse_former_agent` looks the node up. Agents do not read the past, so an empty table
        # will do.
        await past.load(State.nodes, ())
    # Empty tables also do for the last restore and the node's silence, which matter only to the
    # node's agent.
    await past.load(State.settings, ())
    await past.load(State.silences, ())
    placed = await past.load(State.allocations, only=lambda one: one.node_key == key)
    await past.load(State.job_versions, {one.version_key for one in placed})


async def _load_allocations(call: HttpCall, past: PastState) -> None:
    await past.load(State.allocations, is_listed=True)
    if call.query.get("filter", ""):
        await past.load(State.job_versions)


async def _load_allocation(call: HttpCall, past: PastState) -> None:
    found = await past.load(State.allocations, {record_id(call.id_text, ALLOCATION)})
    await past.load(State.job_versions, {one.version_key for one in found})


async def _load_evaluation(call: HttpCall, past: PastState) -> None:
    keys = None if "related" in call.query else {record_id(call.id_text, EVALUATION)}
    await past.load(State.evaluations, keys)


ROUTES: Final = (
    Route(
        READS,
        "/v1/node/:id/allocations",
        "node.allocations",
        list_node_allocations,
        NODE_READ_OR_OWN_AGENT,
        replace(
            read_of(
                "List the allocations on a node",
                list[FullAllocation],
                flag(
                    "omit_finished_jobs",
                    "Send `Job` as null for complete and failed allocations.",
                ),
                Parameter(
                    "since",
                    "For the node's agent: `0`, or its last cursor to get only changes.",
                ),
            ),
            answer_headers=(*OF_READ, CURSOR, PARTIAL),
        ),
        load=_load_node_allocations,
    ),
    Route(
        READS,
        "/v1/allocations",
        "allocations.list",
        list_allocations,
        NAMESPACE_READ_JOB,
        list_of(
            "List allocations",
            list[AllocationStub],
            NAMESPACES,
            flag("resources", "Show the resources of each allocation too."),
            flag("task_states", "Show the states of tasks: on if left out."),
            FIELDS,
        ),
        load=_load_allocations,
    ),
    Route(
        READS,
        "/v1/allocation/:id",
        "allocation.read",
        read_allocation,
        ALLOCATION_READ,
        read_of("Read an allocation", FullAllocation),
        load=_load_allocation,
    ),
    Route(
        WRITES,
        "/v1/allocation/:id/stop",
        "allocation.stop",
        stop_allocation,
        ALLOCATION_LIFECYCLE,
        write_of("Stop an allocation", AllocationStopped, NO_SHUTDOWN_DELAY),
    ),
    Route(
        WRITES,
        "/v1/allocation/:id/start",
        "allocation.start",
        start_allocation,
        ALLOCATION_LIFECYCLE,
        write_of("End an allocation's wait for its predecessor", AllocationStopped),
    ),
    Route(
        READS,
        "/v1/evaluations",
        "evaluations.list",
        list_evaluations,
        NAMESPACE_READ_JOB,
        list_of(
            "List evaluations",
            list[Evaluation],
            NAMESPACES,
            *STATUS_AND_JOB,
        ),
        load=lambda _, past: past.load(State.evaluations),
    ),
    Route(
        DELETES,
        "/v1/evaluations",
        "evaluations.delete",
        delete_evaluations,
        MANAGEMENT,
        write_of(
            "Delete evaluations, while the broker is paused",
            EvaluationsCounted,
            Parameter("namespace", "A filter deletes only there; in all if left out."),
            body=EvaluationsSent,
        ),
    ),
    Route(
        READS,
        "/v1/evaluations/count",
        "evaluations.count",
        count_evaluations,
        NAMESPACE_READ_JOB,
        read_of(
            "Count evaluations",
            EvaluationsCounted,
            NAMESPACES,
            PREFIX,
            FILTER,
            *STATUS_AND_JOB,
        ),
    ),
    Route(
        READS,
        "/v1/evaluation/:id",
        "evaluation.read",
        read_evaluation,
        NAMESPACE_READ_JOB,
        read_of(
            "Read an evaluation",
            FullEvaluation,
            flag(
                "related", "Add its previous, next and blocked evaluations, and theirs."
            ),
        ),
        load=_load_evaluation,
    ),
    Route(
        READS,
        "/v1/evaluation/:id/allocations",
        "evaluation.allocations",
        list_evaluation_allocations,
        NAMESPACE_READ_JOB,
        read_of("List the allocations of an evaluation", list[AllocationStub]),
    ),
)
