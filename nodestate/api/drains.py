"""Preview of a drain: which allocations move, which wait, and for what."""

from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Final

from msgspec.structs import replace

from nodestate.acl.policies import READ_JOB
from nodestate.api import call as api_call, request
from nodestate.api.call import HttpCall, text_reply
from nodestate.api.replies import Reply
from nodestate.api.route import READS, Parameter, Route, flag, read_of
from nodestate.calls.options import Query
from nodestate.calls.permissions import NODE_READ
from nodestate.calls.waiting import wait_until_fresh, wait_until_past
from nodestate.errors import RequestError
from nodestate.fsm.keys import (
    job_allocations_key,
    job_evaluations_key,
    node_allocations_key,
)
from nodestate.fsm.state import ALLOCATIONS, EVALUATIONS, NODES, State
from nodestate.model.allocation import Allocation
from nodestate.model.job import JobKey
from nodestate.model.node import DrainStrategy, NodeKey
from nodestate.model.outcome import NODE_NOT_FOUND
from nodestate.model.text import NO_TIME, Timestamp, parse_duration_ns
from nodestate.planning.drains import GroupDrain, view_drain
from nodestate.watch import WatchKey, record_key
from nodestate.wire.nodes import DrainShown, GroupShown

INVALID_DEADLINE: Final = (
    "invalid deadline: expected a duration such as 1h30m, or nanoseconds"
)

UNRELATED_S: Final = 1.0
"""Longest wait when the index has moved but no record in the view is newer.

A record may have been deleted, so the query cannot block in full. Answering at once
would rebuild the view, at several ms each, on every unrelated write.
"""


async def read_drain(call: HttpCall) -> Reply:
    """Answer `GET /v1/node/:id/drain`."""
    options = call.read_options()
    await wait_until_fresh(call, options)
    key = call.node_key()
    deadline_ns, ignores_system_jobs = _drain_asked_for(call.query)
    services = call.services
    if options.index:
        state = services.view.state()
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
    state = services.view.state()
    headers = api_call.read_headers(call, options, _index(state))
    node = state.node(key)
    if node is None:
        return text_reply(404, NODE_NOT_FOUND, headers)
    known = node.drain_strategy
    strategy = known or DrainStrategy()
    if deadline_ns is not None:
        strategy = DrainStrategy(
            deadline=deadline_ns, ignore_system_jobs=strategy.ignore_system_jobs
        )
    if ignores_system_jobs is not None:
        strategy = replace(strategy, ignore_system_jobs=ignores_system_jobs)
    now_ns = services.clock.now_ns()
    view = view_drain(state, key, now_ns, None if strategy is known else strategy)
    assert view is not None, "there is a node, and a drain to look at"
    drained = Counter(
        (one.job_key, one.task_group)
        for one in state.allocations_on(key)
        if known is not None and _has_ended_since(one, known.started_at.ns)
    )
    groups = [
        _group_shown(group, drained[group.job_key, group.task_group])
        for group in view.groups
    ]
    shown = DrainShown(
        node_id=node.id,
        draining=view.is_draining,
        done=view.is_done,
        forced=view.deadline_ns is not None and now_ns >= view.deadline_ns,
        deadline=Timestamp(view.deadline_ns) if view.deadline_ns else NO_TIME,
        ignore_system_jobs=view.ignore_system_jobs,
        groups=tuple(
            group if call.may(READ_JOB, group.namespace) else _redacted(group)
            for group in groups
        ),
    )
    return call.json(shown, headers=headers)


def _drain_asked_for(query: Query) -> tuple[int | None, bool | None]:
    """Parse `deadline` and `ignore_system_jobs`; `None` for one not given.

    The deadline is a duration or nanoseconds; a negative one means force.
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
    return {one.job_key: None for one in state.allocations_on(key)}


def _watch_keys(state: State, key: NodeKey) -> Iterator[WatchKey]:
    """Yield the view's watch keys, apart from the node's own.

    New jobs show up through the node's allocations, new versions through evaluations.
    """
    yield node_allocations_key(key)
    for job in _job_keys(state, key):
        yield job_allocations_key(job)
        yield job_evaluations_key(job)


def _index(state: State) -> int:
    """Return the highest index of the tables in the view; never 0.

    Deletions and other nodes' drains affect the view too, so no narrower index would
    rise with every change and never fall.
    """
    tables = NODES, ALLOCATIONS, EVALUATIONS
    return max(1, *(state.table_index(table) for table in tables))


def _latest_change(state: State, key: NodeKey) -> int:
    """Return the highest modify index among the records in the view."""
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
    # By the servers' clocks: the times in task states are the agent's.
    return allocation.is_client_terminal and allocation.modify_time > at_ns


def _group_shown(group: GroupDrain, drained_count: int) -> GroupShown:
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


ROUTES: Final = (
    Route(
        READS,
        "/v1/node/:id/drain",
        "node.read_drain",
        read_drain,
        NODE_READ,
        read_of(
            "Show what a drain does, or would do",
            DrainShown,
            Parameter("deadline", "The deadline to preview, such as `1h`, or in ns."),
            flag("ignore_system_jobs", "Preview a drain that leaves system jobs."),
        ),
    ),
)
