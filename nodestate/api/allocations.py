"""Allocations and evaluations: listed, read, stopped."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable
from functools import partial
from itertools import chain
from typing import Any, Final

from nodestate.acl.policies import ALLOC_LIFECYCLE, READ_JOB
from nodestate.api import request, views
from nodestate.api.call import (
    HttpCall,
    begin_read,
    filter_of,
    index_line,
    list_body,
    read,
    read_headers,
    read_list,
    select_page,
    text_reply,
)
from nodestate.api.fields import FIELDS, AllocationFields
from nodestate.api.lists import encode_parts
from nodestate.api.records import by_creation, permit_change, visible, watched
from nodestate.api.replies import JSON_TYPE, EndlessReply, Reply
from nodestate.api.route import (
    NAMESPACES,
    READS,
    WRITES,
    Parameter,
    Route,
    flag,
    list_of,
    read_of,
    write_of,
)
from nodestate.api.shapes import encode_allocation_stub, job_as_run
from nodestate.calls.agents import allocations_of
from nodestate.calls.options import Query
from nodestate.calls.permissions import (
    ALLOCATION_LIFECYCLE,
    ALLOCATION_READ,
    NAMESPACE_READ_JOB,
    NODE_READ_OR_OWN_AGENT,
)
from nodestate.errors import RequestError
from nodestate.fsm.keys import evaluation_allocations_key
from nodestate.fsm.state import ALLOCATIONS, EVALUATIONS, State
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    Allocation,
    legacy_shared,
    legacy_sum,
    legacy_tasks,
)
from nodestate.model.command import MarkAllocations
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import Job
from nodestate.model.node import LegacyResources
from nodestate.model.node_id import ALLOCATION, EVALUATION, record_id, record_id_prefix
from nodestate.model.outcome import ALLOCATION_NOT_FOUND, EVALUATION_NOT_FOUND
from nodestate.query.filters import compile_filter
from nodestate.query.paging import parse_record_token
from nodestate.wire.work import AllocationStopped, AllocationStub, FullAllocation

# Allocations: reading one


async def read_allocation(call: HttpCall) -> Reply:
    """Answer `GET /v1/allocation/:id`."""
    options = await begin_read(call)
    id_ = record_id(call.id_text, ALLOCATION)

    def find(state: State) -> Allocation | None:
        return visible(call, state.allocations.get(id_))

    known = call.services.view.state().allocations.get(id_)
    state, headers = await read(
        call,
        options,
        lambda state: state.record_index(ALLOCATIONS, find(state)),
        watched(call, ALLOCATIONS, id_, known),
    )
    allocation = find(state)
    if allocation is None:
        return text_reply(404, ALLOCATION_NOT_FOUND, headers)
    body = call.services.allocations.body(state, allocation)
    return call.encoded(body, headers=headers)


# Reading many


async def list_allocations(call: HttpCall) -> Reply:
    """Answer `GET /v1/allocations`."""
    options, query = await begin_read(call), call.query
    namespace = request.read_namespace(query, may_be_all=True)
    selection = select_page(
        query,
        namespace=namespace,
        prefix=record_id_prefix(query.get("prefix", ""), ALLOCATION),
        token=parse_record_token(query.get("next_token", "")),
        is_wanted=_allocation_filter(call, query.get("filter", "")),
    )
    shows_resources = request.read_word_flag(query, "resources")
    shows_task_states = not query.get("task_states") or request.read_word_flag(
        query, "task_states"
    )
    encode = None
    if query.get("fields", ""):
        encode = AllocationFields(query["fields"]).encode
    elif shows_resources or not shows_task_states:
        encode = partial(
            encode_allocation_stub,
            shows_resources=shows_resources,
            shows_task_states=shows_task_states,
        )
    return await read_list(call, options, views.ALLOCATIONS, selection, encode=encode)


class _AllocationFilter(Allocation, frozen=True, kw_only=True):
    """What a filter may name: the stored record, and what a full answer adds to it."""

    job: Job | None = None
    resources: LegacyResources | None = None
    shared_resources: LegacyResources | None = None
    task_resources: dict[str, LegacyResources] | None = None


class _InFull:
    """An allocation with the fields of `_AllocationFilter`, each derived when it is read."""

    __slots__ = ("_allocation", "_state")

    def __init__(self, state: State, allocation: Allocation) -> None:
        self._state = state
        self._allocation = allocation

    def __getattr__(self, name: str) -> Any:
        allocation = self._allocation
        if name == "job":
            job = self._state.job_of(allocation)
            return None if job is None else job_as_run(job)
        if name in _LEGACY_FIELDS:
            return _LEGACY_FIELDS[name](allocation.allocated_resources)
        return getattr(allocation, name)


_LEGACY_FIELDS: Final = {
    "resources": legacy_sum,
    "shared_resources": legacy_shared,
    "task_resources": legacy_tasks,
}


def _allocation_filter(
    call: HttpCall, expression: str
) -> Callable[[Allocation], bool] | None:
    """Compile `?filter`; one that names only stored fields reads the record directly."""
    in_full = filter_of(expression, _AllocationFilter)
    if in_full is None:
        return None
    try:
        return compile_filter(expression, Allocation).matches
    except RequestError:
        state = call.services.view.state
        return lambda allocation: in_full.matches(_InFull(state(), allocation))


async def list_evaluation_allocations(call: HttpCall) -> Reply:
    """Answer `GET /v1/evaluation/:id/allocations`: those that may be read."""
    options = await begin_read(call)
    id_ = record_id(call.id_text, EVALUATION)
    evaluation = call.services.view.state().evaluations.get(id_)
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
    entry = call.services.lists[views.ALLOCATIONS].entry
    parts = await encode_parts(call.services.clock, seen, entry)
    return Reply(200, JSON_TYPE + headers, await list_body(call, parts))


WHOLE_LIST_BYTES_MAX: Final = 16 << 20
"""A longer list of a node's allocations is encoded while it is sent: each repeats its job."""


async def list_node_allocations(call: HttpCall) -> Reply:
    """Answer `GET /v1/node/:id/allocations`."""
    omits_jobs = request.read_word_flag(call.query, "omit_finished_jobs")
    options = await begin_read(call)
    state, index, allocations = await allocations_of(call, options)
    headers = JSON_TYPE + read_headers(call, options, index)
    omitted = (COMPLETE, FAILED) if omits_jobs else ()
    # The state may change while the list is sent, so the jobs are picked now.
    jobs = [
        None if one.client_status in omitted else state.job_of(one)
        for one in allocations
    ]
    bodies = map(call.services.allocations.with_job, allocations, jobs)
    parts: list[bytes] = []
    byte_count = 0
    for body in bodies:
        parts.append(body.plain)
        byte_count += len(body.plain)
        if byte_count > WHOLE_LIST_BYTES_MAX and not call.is_pretty():
            pieces = _in_pieces(chain(parts, (one.plain for one in bodies)))
            return EndlessReply(headers, pieces, last_words=bytes, release=lambda: None)
    return Reply(200, headers, await list_body(call, parts))


async def _in_pieces(entries: Iterable[bytes]) -> AsyncGenerator[bytes, None]:
    for number, entry in enumerate(entries):
        yield (b"," if number else b"[") + entry
        await asyncio.sleep(0)
    yield b"]"


# Stopping one


async def stop_allocation(call: HttpCall) -> Reply:
    """Answer `PUT /v1/allocation/:id/stop`; the body is ignored."""
    await call.prepare_write()
    id_ = record_id(call.id_text, ALLOCATION)
    await permit_change(
        call,
        lambda state: state.allocations.get(id_),
        ALLOC_LIFECYCLE,
        ALLOCATION_NOT_FOUND,
    )
    command = MarkAllocations(
        ids=(id_,),
        at_ns=call.services.clock.now_ns(),
        seed=call.services.ids.new_seed(),
    )
    accepted = await call.propose(command)
    eval_id = accepted.eval_ids[0] if accepted.eval_ids else ""
    answer = AllocationStopped(eval_id=eval_id, index=accepted.index)
    return call.json(answer, headers=index_line(accepted.index))


# Evaluations


async def read_evaluation(call: HttpCall) -> Reply:
    """Answer `GET /v1/evaluation/:id`; 404 also if it may not be read."""
    options = await begin_read(call)
    id_ = record_id(call.id_text, EVALUATION)

    def find(state: State) -> Evaluation | None:
        return visible(call, state.evaluations.get(id_))

    known = call.services.view.state().evaluations.get(id_)
    state, headers = await read(
        call,
        options,
        lambda state: state.record_index(EVALUATIONS, find(state)),
        watched(call, EVALUATIONS, id_, known),
    )
    evaluation = find(state)
    if evaluation is None:
        return text_reply(404, EVALUATION_NOT_FOUND, headers)
    entry = call.services.lists[views.EVALUATIONS].entry(evaluation)
    return call.encoded(entry, headers=headers)


async def list_evaluations(call: HttpCall) -> Reply:
    """Answer `GET /v1/evaluations`."""
    options, query = await begin_read(call), call.query
    selection = by_creation(query, EVALUATION, _wanted(query))
    return await read_list(call, options, views.EVALUATIONS, selection)


def _wanted(query: Query) -> Callable[[Evaluation], bool] | None:
    """Combine `filter`, `status` and `job` into a predicate; `None` matches all."""
    wanted = filter_of(query.get("filter", ""), Evaluation)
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


ROUTES: Final = (
    Route(
        READS,
        "/v1/node/:id/allocations",
        "node.allocations",
        list_node_allocations,
        NODE_READ_OR_OWN_AGENT,
        read_of(
            "List the allocations on a node",
            list[FullAllocation],
            flag(
                "omit_finished_jobs",
                "Send `Job` as null for complete and failed allocations.",
            ),
        ),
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
    ),
    Route(
        READS,
        "/v1/allocation/:id",
        "allocation.read",
        read_allocation,
        ALLOCATION_READ,
        read_of("Read an allocation", FullAllocation),
    ),
    Route(
        WRITES,
        "/v1/allocation/:id/stop",
        "allocation.stop",
        stop_allocation,
        ALLOCATION_LIFECYCLE,
        write_of("Stop an allocation", AllocationStopped),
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
            Parameter("status", "Only evaluations with this status."),
            Parameter("job", "Only evaluations of this job."),
        ),
    ),
    Route(
        READS,
        "/v1/evaluation/:id",
        "evaluation.read",
        read_evaluation,
        NAMESPACE_READ_JOB,
        read_of("Read an evaluation", Evaluation),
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
