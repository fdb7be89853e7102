"""Serves the progress and preview of drains: which allocations move, where to, and which wait."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from nodestate.acl.policies import READ_JOB
from nodestate.clock import in_slices, take_turn
from nodestate.errors import RequestError
from nodestate.fsm.keys import (
    job_allocations_key,
    job_evaluations_key,
    node_allocations_key,
)
from nodestate.fsm.state import ALLOCATIONS, EVALUATIONS, NODES, State
from nodestate.jobspec.drivers import driver_advice
from nodestate.languages.query.filters import Filter
from nodestate.model.allocation import (
    MISSING_DRIVERS,
    Allocation,
    AllocMetric,
    failure_text,
)
from nodestate.model.job import EphemeralDisk, JobKey, TaskGroup
from nodestate.model.node import DrainStrategy, NodeKey
from nodestate.model.node_id import node_key
from nodestate.model.outcome import NODE_NOT_FOUND
from nodestate.model.start_first import why_stateful
from nodestate.model.steps import Steps, mapped
from nodestate.model.text import NANOSECONDS, NO_TIME, Timestamp, parse_duration_ns
from nodestate.planning.disks import is_copied
from nodestate.planning.drain_progress import DrainingGroup, Waits, view_drain
from nodestate.planning.gaps import Gap, Verdict
from nodestate.planning.moves import Missing, missing_work
from nodestate.planning.preview import (
    DrainSimulation,
    Fate,
    Leaves,
    Prospect,
    preview_in_turns,
    private_copy,
)
from nodestate.planning.receivers import NodeDisks, Receivers
from nodestate.server.api import call as api_call, request
from nodestate.server.api.call import HttpCall, text_reply
from nodestate.server.api.endpoints.nodes import strategy_of
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import (
    INDEX,
    READING,
    READS,
    WITH_BODY,
    WRITES,
    Operation,
    Parameter,
    Route,
    flag,
    read_of,
    switch,
)
from nodestate.server.calls.audit import Audit
from nodestate.server.calls.options import Query
from nodestate.server.calls.permissions import NODE_READ, NODE_READ_OR_OWN_AGENT
from nodestate.server.calls.problems import too_large
from nodestate.server.calls.waiting import wait_until_fresh, wait_until_past
from nodestate.watches.watch import WatchKey, record_key
from nodestate.wire.node_shapes import FilteredNode
from nodestate.wire.nodes import (
    DrainShown,
    DrainSpec,
    GroupShown,
    MissingShown,
    PreviewSent,
    PreviewShown,
    ProspectShown,
    VerdictShown,
)
from nodestate.wire.problems import Problem, ProblemError

INVALID_DEADLINE: Final = (
    "invalid deadline: expected a duration such as 1h30m, or nanoseconds"
)

UNRELATED_S: Final = 1.0
"""The maximum wait of a blocking read of a drain, if the tables have changed but the records that
the answer shows have not.

One of those records may have been deleted, which leaves no newer index behind, so the read
cannot block for its whole wait. Answering at once would rebuild the answer, at several ms each, on
every unrelated write.
"""


async def read_drain(call: HttpCall) -> Reply:
    """Answer `GET /v1/node/:id/drain`: show the progress of the node's drain.

    If the node is not draining, the answer shows what a drain with default settings would do. The
    parameters `deadline`, `ignore_system_jobs` and `start_first` replace the default or running
    drain's settings in the answer. Nothing is changed.
    """
    options = call.read_options()
    await wait_until_fresh(call, options)
    key = call.node_key()
    deadline_ns, ignores_system_jobs = _drain_asked_for(call.query)
    starts_first = request.read_flag(call.query, "start_first")
    wants_room = request.read_flag(call.query, "room")
    wants_missing = request.read_flag(call.query, "missing")
    if wants_room and options.index:
        # A change of any node in the fleet may change the preview, which copies the tables.
        raise RequestError("`room` takes no `index`")
    backend = call.backend
    if options.index:
        state = backend.view.state()
        current_index = _index
        if _index(state) > options.index:
            # Usually because of unrelated writes; see `UNRELATED_S`.
            options = replace(options, wait_s=min(options.wait_s, UNRELATED_S))
            current_index = partial(_latest_change, key=key)
        await wait_until_past(
            call,
            options,
            record_key(NODES, key),
            current_index,
            *_watch_keys(state, key),
        )
    disks = await judge_disks(call, key)
    state = backend.view.state()
    headers = api_call.read_headers(call, options, _index(state))
    node = state.node(key)
    if node is None:
        return text_reply(404, NODE_NOT_FOUND, headers)
    ongoing = node.drain_strategy
    strategy = ongoing or DrainStrategy()
    if deadline_ns is not None:
        strategy = replace(strategy, deadline=deadline_ns, force_deadline=NO_TIME)
    if ignores_system_jobs is not None:
        strategy = replace(strategy, ignore_system_jobs=ignores_system_jobs)
    if "start_first" in call.query:
        strategy = replace(strategy, start_first=starts_first or UNSET)
    now_ns = backend.clock.now_ns()
    imagined = None if strategy is ongoing else strategy
    view = view_drain(state, key, now_ns, imagined, disks)
    assert view is not None, "there is a node, and a drain to look at"
    drained = Counter(
        (one.job_key, one.task_group)
        for one in state.allocations_on(key)
        if ongoing is not None and _has_ended_since(one, ongoing.started_at.ns)
    )
    groups = [
        _group_shown(call, group, drained[group.job_key, group.task_group])
        for group in view.groups
    ]
    preview: PreviewShown | UnsetType = UNSET
    if wants_room:
        # If the preview hits one of its limits, answer without the preview.
        with suppress(ProblemError):
            preview = await _preview(
                call, partial(_chosen_keys, (node.id,), None), strategy, VIEW_WORK_MAX
            )
    missing: tuple[MissingShown, ...] | UnsetType = UNSET
    if wants_missing:
        found = await in_slices(missing_work(state, key, now_ns), backend.clock)
        missing = tuple(_missing_shown(call, one) for one in found)
    shown = DrainShown(
        node_id=node.id,
        draining=view.is_draining,
        done=view.is_done,
        forced=view.deadline_ns is not None and now_ns >= view.deadline_ns,
        deadline=Timestamp(view.deadline_ns) if view.deadline_ns else NO_TIME,
        ignore_system_jobs=view.ignore_system_jobs,
        start_first=strategy.start_first is True,
        groups=tuple(
            group if call.may(READ_JOB, group.namespace) else _redacted(group)
            for group in groups
        ),
        preview=preview,
        missing=missing,
        disks=tuple(_missing_shown(call, one) for one in view.disks),
    )
    return call.json(shown, headers=headers)


async def judge_disks(call: HttpCall, key: NodeKey) -> NodeDisks:
    """Return the node's `migrate` disks, as the drainer sees them."""
    backend = call.backend
    work = Receivers(backend.view.state(), backend.new_fleet()).judge_all(key)
    return await in_slices(work, backend.clock)


def _drain_asked_for(query: Query) -> tuple[int | None, bool | None]:
    """Return the parameters `deadline` (in ns) and `ignore_system_jobs`, each `None` if absent.

    The deadline is given as a duration or as nanoseconds. A negative deadline forces the drain.
    """
    ignores = None
    if "ignore_system_jobs" in query:
        ignores = request.read_flag(query, "ignore_system_jobs")
    text = query.get("deadline", "")
    if not text:
        return None, ignores
    is_number = text.isascii() and text.removeprefix("-").isdecimal()
    try:
        return parse_duration_ns(f"{text}ns" if is_number else text), ignores
    except ValueError:
        raise RequestError(INVALID_DEADLINE) from None


def _job_keys(state: State, key: NodeKey) -> dict[JobKey, None]:
    """Return the keys of the jobs that have allocations on the node, as an ordered set."""
    return {one.job_key: None for one in state.allocations_on(key)}


def _watch_keys(state: State, key: NodeKey) -> Iterator[WatchKey]:
    """Yield the watch keys for the node's allocations and for each job that has one of them.

    A job's keys cover its allocations and its evaluations. A job that is new on the node wakes the
    reader through the node's allocations, and a new version of a job through the job's evaluations.
    """
    yield node_allocations_key(key)
    for job in _job_keys(state, key):
        yield job_allocations_key(job)
        yield job_evaluations_key(job)


def _index(state: State) -> int:
    """Return the highest index of the tables of nodes, allocations and evaluations; never 0.

    Deletions and other nodes' drains affect a drain's view too. An index taken from the view's own
    records would miss those changes, and could fall.
    """
    tables = NODES, ALLOCATIONS, EVALUATIONS
    return max(1, *(state.table_index(table) for table in tables))


def _latest_change(state: State, key: NodeKey) -> int:
    """Return the highest modify index among the node and its jobs' allocations and evaluations.

    For a node that does not exist, the result is `_index(state)`.
    """
    node = state.node(key)
    if node is None:
        return _index(state)
    index = node.modify_index
    for job in _job_keys(state, key):
        index = max(
            index,
            *(one.modify_index for one in state.buckets_of(job)),
            *(
                state.evaluations[id_].modify_index
                for id_ in state.evaluations_by_job.group(job)
            ),
        )
    return index


def _has_ended_since(allocation: Allocation, at_ns: int) -> bool:
    # `modify_time` and `at_ns` both come from the servers' clocks. The times in the task states
    # come from the agent's clock, and cannot be compared with `at_ns`.
    return allocation.is_client_terminal and allocation.modify_time > at_ns


def _group_shown(
    call: HttpCall, group: DrainingGroup, drained_count: int
) -> GroupShown:
    namespace, job_id = group.job_key
    return GroupShown(
        namespace=namespace,
        job_id=job_id,
        job_type=group.job_type,
        task_group=group.task_group,
        moving=group.moving_ids,
        next=group.next_ids,
        waiting=group.waiting_ids,
        waits_for=group.waits,
        wanted=group.wanted_count,
        max_parallel=group.max_parallel,
        settled=group.settled_count,
        finished=group.finished_count,
        drained=drained_count,
        outgoing=tuple(_missing_shown(call, one) for one in group.outgoing),
    )


def _redacted(group: GroupShown) -> GroupShown:
    """Blank a group's names and ids, keeping its counts."""
    return replace(
        group,
        namespace="",
        job_id="",
        task_group="",
        moving=("",) * len(group.moving),
        next=("",) * len(group.next),
        waiting=("",) * len(group.waiting),
    )


def _missing_shown(call: HttpCall, missing: Missing) -> MissingShown:
    """Describe an instance that has left the node and does not serve again yet.

    A caller that may not read the instance's job sees only what the instance still lacks, and the
    node of its newest allocation.
    """
    moved = missing.moved
    newest = missing.newest or Allocation()
    shown = MissingShown(
        lacks=missing.lack, node_id=newest.node_id, node_name=newest.node_name
    )
    if not call.may(READ_JOB, moved.namespace):
        return shown
    return replace(
        shown,
        name=moved.name,
        namespace=moved.namespace,
        id=newest.id,
        from_id=moved.id,
        cause=failure_text(newest.task_states),
    )


# Where the allocations would go

PREVIEWS_MAX: Final = 4
"""The maximum number of previews that run at once; each costs a copy of the tables."""
PREVIEW_RECORDS_MAX: Final = 300_000
"""The maximum number of allocations and evaluations that the state may hold for a preview to run: a
preview copies them all without yielding to the event loop."""
PREVIEW_ALLOCATIONS_MAX: Final = 10_000
"""The maximum number of allocations on the nodes of one preview: the answer is encoded without
yielding to the event loop."""
PREVIEW_WORK_MAX: Final = 100_000
"""The limit on the work of one preview, counted as planning steps plus records written."""
VIEW_WORK_MAX: Final = 10_000
"""The limit on the work of the preview in `GET /v1/node/:id/drain`, whose readers expect a quick
answer."""
PREVIEW_NODES_MAX: Final = 10_000
"""The maximum number of node ids in one request for a preview."""
DEADLINE_NS_DEFAULT: Final = 3600 * NANOSECONDS

NO_NODES: Final = "NodeIDs or Filter must say which nodes to preview"
LOST_AND_DRAINED: Final = "Lost cannot be combined with DrainSpec"


async def preview_nodes(call: HttpCall) -> Reply:
    """Answer `PUT /v1/nodes/preview`; nothing is changed."""
    sent = call.decoded(PreviewSent)
    options = call.read_options()
    ids = sent.node_ids or ()
    if not (ids or sent.filter):
        raise RequestError(NO_NODES)
    if sent.lost and sent.drain_spec is not None:
        raise RequestError(LOST_AND_DRAINED)
    if sent.parallel < 0 or (sent.parallel and sent.lost):
        raise RequestError("Parallel cannot be negative, or combined with Lost")
    if len(ids) > PREVIEW_NODES_MAX:
        raise too_large("NodeIDs", "PREVIEW_NODES_MAX", PREVIEW_NODES_MAX)
    wanted = api_call.filter_of(sent.filter, FilteredNode)
    spec = sent.drain_spec or DrainSpec(deadline=DEADLINE_NS_DEFAULT)
    await wait_until_fresh(call, options)
    shown = await _preview(
        call,
        partial(_chosen_keys, ids, wanted),
        None if sent.lost else strategy_of(spec),
        PREVIEW_WORK_MAX,
        sent.parallel,
    )
    return call.json(shown, headers=api_call.index_line(shown.index))


def _chosen_keys(
    ids: Sequence[str], wanted: Filter | None, state: State
) -> Steps[list[NodeKey]]:
    """Return the keys of the nodes in `ids`, then of the other nodes that match `wanted`.

    Raises `ProblemError` with status 404 if an id is unknown.
    """
    keys = dict.fromkeys((yield from mapped(node_key, ids)))
    if not keys.keys() <= state.nodes.keys():
        raise ProblemError(Problem(404, NODE_NOT_FOUND))
    if wanted is not None:
        for key in state.node_keys:
            yield
            if wanted.matches(state.nodes[key]):
                keys[key] = None
    return list(keys)


async def _preview(
    call: HttpCall,
    choose: Callable[[State], Steps[list[NodeKey]]],
    strategy: DrainStrategy | None,
    work_max: int,
    parallel: int = 0,
) -> PreviewShown:
    """Simulate a drain of the chosen nodes on a copy of the state, and return the result.

    If `strategy` is `None`, the nodes are lost instead of drained. Raises `ProblemError` if too
    many previews run, or if the state or the nodes have too many records.
    """
    backend = call.backend
    state = backend.view.state()
    index = backend.view.applied_index()
    with backend.limit("previews", "PREVIEWS_MAX", PREVIEWS_MAX):
        if len(state.allocations) + len(state.evaluations) > PREVIEW_RECORDS_MAX:
            what = "the number of allocations and evaluations"
            raise too_large(what, "PREVIEW_RECORDS_MAX", PREVIEW_RECORDS_MAX)
        copy = private_copy(state)
        await take_turn(backend.clock)
        keys = await in_slices(choose(copy), backend.clock)
        work = _rehearsed(call, copy, index, keys, strategy, work_max, parallel)
        return await in_slices(work, backend.clock)


def _rehearsed(
    call: HttpCall,
    copy: State,
    index: int,
    keys: list[NodeKey],
    strategy: DrainStrategy | None,
    work_max: int,
    parallel: int,
) -> Steps[PreviewShown]:
    """Run the simulation on `copy`, in steps, and return the answer.

    With `parallel`, that many nodes are drained at a time, in the order of `keys`. Only the
    allocations that find no room, or whose data cannot follow, are then listed. Otherwise all nodes go at
    once.
    """
    now_ns = call.backend.clock.now_ns()
    if not parallel:
        keys = sorted(keys)
    new_fleet = call.backend.new_fleet
    rehearsal = DrainSimulation(copy, index, now_ns, new_fleet)
    allocation_count = yield from rehearsal.ask_about(keys)
    if allocation_count > PREVIEW_ALLOCATIONS_MAX:
        what = "the number of allocations on the nodes"
        raise too_large(what, "PREVIEW_ALLOCATIONS_MAX", PREVIEW_ALLOCATIONS_MAX)
    if parallel:
        steps = preview_in_turns(
            copy, index, now_ns, keys, strategy, parallel, work_max, new_fleet
        )
    else:
        steps = rehearsal.preview(strategy, work_max)
    prospects, is_complete, verdicts = yield from steps
    no_room_count = sum(one.fate is Fate.NO_ROOM for one in prospects)
    shown = yield from mapped(partial(_prospect_shown, call, copy), prospects)
    if parallel:
        shown = [
            one
            for one in shown
            if one.fate == Fate.NO_ROOM
            or one.left_behind
            or one.waits_for == Waits.RECEIVER
        ]
    return PreviewShown(
        node_ids=tuple(copy.nodes[key].id for key in keys),
        fits=is_complete and not no_room_count,
        complete=is_complete,
        no_room=no_room_count,
        allocations=tuple(shown),
        groups=tuple((yield from mapped(partial(_verdict_shown, call), verdicts))),
        index=index,
    )


def _verdict_shown(call: HttpCall, verdict: Verdict) -> VerdictShown:
    """Describe what the users of one task group would notice.

    The group's names and the detailed advice are left out unless the caller may read its job.
    """
    sample, gap, before, least, advice, hands_services_over = verdict
    may_list_unhealthy = (
        hands_services_over and not call.backend.config.services_healthy_only
    )
    if may_list_unhealthy and gap is Gap.NONE:
        advice = f"{advice} Turn on the servers' services_healthy_only.".lstrip()
    general_advice = "Requests may fail." if advice and gap is Gap.NONE else ""
    shown = VerdictShown(gap=gap, before=before, least=least, advice=general_advice)
    if not call.may(READ_JOB, sample.namespace):
        return shown
    return replace(
        shown,
        namespace=sample.namespace,
        job_id=sample.job_id,
        task_group=sample.task_group,
        advice=advice,
    )


def _prospect_shown(call: HttpCall, state: State, prospect: Prospect) -> ProspectShown:
    """Describe what would become of one allocation.

    Its id, names, job type, `reason` and `left_behind` are left out unless the caller may read its
    job. The nodes are always shown.
    """
    allocation, fate, leaves, successor, failure, *_ = prospect
    shown = ProspectShown(
        node_id=allocation.node_id,
        fate=fate,
        leaves=leaves,
        to_node_id="" if successor is None else successor.node_id,
        to_node_name="" if successor is None else successor.node_name,
        ruled_out=failure is not None and failure.is_ruled_out,
        waits_for=_wait_of(call, state, prospect),
    )
    if not call.may(READ_JOB, allocation.namespace):
        return shown
    job = state.job(allocation.job_key)
    group = job.group(allocation.task_group) if job else None
    return replace(
        shown,
        id=allocation.id,
        name=allocation.name,
        namespace=allocation.namespace,
        job_id=allocation.job_id,
        job_type=allocation.job_type,
        task_group=allocation.task_group,
        reason="" if failure is None else _reason(failure, group),
        left_behind=_left_behind(call, state, prospect),
    )


def _left_behind(call: HttpCall, state: State, prospect: Prospect) -> str:
    """Return the local state that the allocation would leave on its node, or "" if none.

    The text is a phrase such as "a sticky disk". A disk that would be copied does not count. The
    result is also "" for an allocation that would never leave, and for a job that runs on every
    node.
    """
    allocation = prospect.allocation
    job = state.job_of(allocation)
    group = job.group(allocation.task_group) if job else None
    if (
        not group
        or allocation.job_type.runs_on_every_node
        or prospect.leaves is Leaves.NEVER
    ):
        return ""
    if _has_copied_disk(call, state, prospect):
        group = replace(group, ephemeral_disk=EphemeralDisk())
    return why_stateful(group)


def _has_copied_disk(call: HttpCall, state: State, prospect: Prospect) -> bool:
    """Say whether the allocation has a `migrate` disk that its replacement would get."""
    allocation = prospect.allocation
    job = state.job_of(allocation)
    group = job.group(allocation.task_group) if job else None
    if group is None or not group.ephemeral_disk.migrate:
        return False
    source = state.nodes[allocation.node_key]
    target = state.nodes[(prospect.successor or allocation).node_key]
    return not source.is_silent and is_copied(
        source, target, has_acls=call.backend.has_acls
    )


def _wait_of(call: HttpCall, state: State, prospect: Prospect) -> Waits:
    """Return what the drain would wait for because of the allocation's `migrate` disk."""
    if prospect.is_held:
        return Waits.RECEIVER
    is_disk = prospect.is_awaited and _has_copied_disk(call, state, prospect)
    return Waits.DISK if is_disk else Waits.NOTHING


REASONS_MAX: Final = 3
"""The maximum number of exhausted resources that are named when an allocation cannot be placed. The
same limit applies separately to unmet constraints."""


def _reason(failure: AllocMetric, group: TaskGroup | None) -> str:
    """Return one line on why no node can take an allocation, with the commonest causes."""
    parts = []
    for template, node_counts in (
        ("{} exhausted on {}", failure.dimension_exhausted),
        ('"{}" excludes {}', failure.constraint_filtered),
    ):
        for name, count in Counter(node_counts).most_common(REASONS_MAX):
            nodes = "1 node" if count == 1 else f"{count} nodes"
            parts.append(template.format(name, nodes))
    if group and MISSING_DRIVERS in (failure.constraint_filtered or ()):
        parts += driver_advice(group)
    return "; ".join(parts) or "no other node is open in its datacenters and pool"


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/nodes/preview",
        "nodes.preview",
        preview_nodes,
        NODE_READ,
        Operation(
            summary="Show where the work of nodes would go if they were drained or lost",
            parameters=READING,
            body=PreviewSent,
            answer=PreviewShown,
            answer_headers=(INDEX,),
            errors=(404, *WITH_BODY, 429, 503),
        ),
        audit=Audit.HARMLESS,
    ),
    Route(
        READS,
        "/v1/node/:id/drain",
        "node.read_drain",
        read_drain,
        NODE_READ_OR_OWN_AGENT,
        read_of(
            "Show what a drain does, or would do",
            DrainShown,
            Parameter("deadline", "The deadline to preview, such as `1h`, or in ns."),
            switch("ignore_system_jobs", "Preview a drain that leaves system jobs."),
            switch("start_first", "Preview a drain that starts replacements first."),
            switch("room", "Add `Preview`: where the allocations would go."),
            flag(
                "missing",
                "Add `Missing`: the work that has left and does not serve again.",
            ),
        ),
    ),
)
