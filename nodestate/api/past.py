"""Time travel: `at` and `at_index` on reads.

The tables that a route reads are rebuilt as they were, and the route's own handler answers
from them: so the answer is what it was then. Who may see it is decided by today's ACLs.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from copy import copy
from itertools import islice
from typing import Any, Final, cast

from msgspec.structs import replace

from nodestate.api import request
from nodestate.api.call import HttpCall, begin_read
from nodestate.api.replies import Reply
from nodestate.api.route import TEXT, Header, Parameter, Route, integer
from nodestate.calls.options import Query
from nodestate.calls.problems import Problem, ProblemError, too_many
from nodestate.clock import Pace
from nodestate.errors import HistoryError, RequestError
from nodestate.fsm.state import JOBS, REMOVED_ALLOCATIONS, State
from nodestate.fsm.tables import Table, in_order
from nodestate.history.reading import Timeline, reading
from nodestate.history.recorder import History
from nodestate.model.node_id import ALLOCATION, record_id
from nodestate.model.text import parse_rfc3339
from nodestate.ports import StateView

HISTORY_READS_MAX: Final = 32
PAST_READS_MAX: Final = 4
"""Reads of the past at once; each may hold a copy of whole tables."""
LOADED_RECORDS: Final = 128
"""Records that are entered into a table's indexes in one step."""
CATCH_UP_S_MAX: Final = 1.0
HISTORY_OFF: Final = "this server keeps no history (history_enabled)"

TIME: Final = {**TEXT, "format": "date-time"}
AT: Final = Parameter("at", "Answer as a read at this time did.", TIME)
AT_INDEX: Final = Parameter(
    "at_index", "Answer as a read at this index of the log did.", integer(minimum=0)
)
READ_AT: Final = Header(
    "X-Nodestate-At-Index",
    "With `at` or `at_index`, the index that was read at.",
    integer(minimum=0),
    is_certain=False,
)


def history_of(call: HttpCall) -> History:
    if call.services.history is None:
        raise ProblemError(Problem(501, HISTORY_OFF))
    return call.services.history


@asynccontextmanager
async def timeline_of(call: HttpCall) -> AsyncIterator[Timeline]:
    services = call.services
    if services.history_read_count >= HISTORY_READS_MAX:
        raise too_many("reads of the history", "HISTORY_READS_MAX", HISTORY_READS_MAX)
    services.history_read_count += 1
    try:
        async with reading(history_of(call), services.view) as timeline:
            yield timeline
    except HistoryError as error:
        raise ProblemError(Problem(503, f"history cannot be read: {error}")) from error
    finally:
        services.history_read_count -= 1


def parse_time(query: Query, name: str) -> int | None:
    if not query.get(name, ""):
        return None
    try:
        # An unescaped `+` arrives as a space.
        return parse_rfc3339(query[name].replace(" ", "+"))
    except ValueError:
        raise RequestError(
            f"`{name}` is not an RFC 3339 time, such as 2026-01-31T14:00:00Z"
        ) from None


class PastState:
    """A `StateView` for handlers, of a state that gets the tables which they read."""

    def __init__(self, call: HttpCall, timeline: Timeline, index: int) -> None:
        self._view = call.services.view
        self._pace = Pace(call.services.clock)
        self._timeline = timeline
        self._index = index
        self._state = State()
        today = self._view.state().indexes
        self._state.indexes = {name: min(one, index) for name, one in today.items()}
        if today.get(REMOVED_ALLOCATIONS, 0) > index:
            del self._state.indexes[REMOVED_ALLOCATIONS]

    def state(self) -> State:
        return self._state

    def __getattr__(self, name: str) -> Any:
        return getattr(self._view, name)

    async def load(
        self,
        table: Table[Any, Any],
        key: Any = None,
        *,
        only: Callable[[Any], bool] = lambda _: True,
        is_listed: bool = False,
    ) -> None:
        """Rebuild a table, one record of it, or those that `only` picks.

        A table that `is_listed` gets no index but its order.
        """
        records = await self._timeline.records_at(table.name, self._index, key)
        if table.has_index:
            names = _CHANGED_WITH.get(table.name, (table.name,))
            index = await self._timeline.table_index_at(names, self._index)
            self._state.indexes[table.name] = index
        indexes = [one for one in table.indexes if one is table.order or not is_listed]
        keys: Iterator[Any] = in_order(records)
        for first in keys:  # `None` after each step of sorting
            if first is not None:
                some = (first, *islice(keys, LOADED_RECORDS))
                items = [(one, records[one]) for one in some if only(records[one])]
                getattr(self._state, table.name).update(items)
                for one in indexes:
                    one.load(getattr(self._state, one.name), items)
            await self._pace.pause_if_due()


_CHANGED_WITH: Final = {JOBS: (JOBS, State.job_summaries.name, State.job_versions.name)}

# What each route reads


async def _nodes(call: HttpCall, past: PastState) -> None:
    await past.load(State.nodes)
    if "allocated" in call.query.get("fields", "").lower():
        await past.load(State.allocations, only=lambda one: not one.is_client_terminal)


async def _node(call: HttpCall, past: PastState) -> None:
    await past.load(State.nodes, call.node_key())


async def _node_allocations(call: HttpCall, past: PastState) -> None:
    key = call.node_key()
    await past.load(State.allocations, only=lambda one: one.node_key == key)
    await past.load(State.job_versions)


async def _jobs(_: HttpCall, past: PastState) -> None:
    await past.load(State.jobs, is_listed=True)
    await past.load(State.job_summaries)


async def _job(call: HttpCall, past: PastState) -> None:
    # A path may also name the job before its last slash, or the one with a slash more.
    def is_named(job: Any) -> bool:
        return f"{call.id_text}/".startswith(job.id)

    await past.load(State.jobs, only=is_named)


async def _job_summary(call: HttpCall, past: PastState) -> None:
    await _job(call, past)
    await past.load(State.job_summaries)


async def _job_allocations(call: HttpCall, past: PastState) -> None:
    await _job(call, past)
    ids = {id_ for _, id_ in past.state().jobs} | {call.id_text}
    await past.load(State.allocations, only=lambda one: one.job_id in ids)


async def _allocations(call: HttpCall, past: PastState) -> None:
    await past.load(State.allocations, is_listed=True)
    if call.query.get("filter", ""):
        await past.load(State.job_versions)


async def _allocation(call: HttpCall, past: PastState) -> None:
    await past.load(State.allocations, record_id(call.id_text, ALLOCATION))
    for allocation in past.state().allocations.values():
        await past.load(State.job_versions, allocation.version_key)


Load = Callable[[HttpCall, PastState], Awaitable[None]]

_LOADS: Final[dict[str, Load]] = {
    "nodes.list": _nodes,
    "node.read": _node,
    "node.allocations": _node_allocations,
    "jobs.list": _jobs,
    "job.read": _job,
    "job.summary": _job_summary,
    "job.allocations": _job_allocations,
    "allocations.list": _allocations,
    "allocation.read": _allocation,
}


def with_past(route: Route) -> Route:
    """Give a route `at` and `at_index`, if it is one that can read the past."""
    load = _LOADS.get(route.name)
    if load is None:
        return route
    now = route.handler

    def handler(call: HttpCall) -> Awaitable[Reply]:
        query = call.query
        if query and (query.get("at") or query.get("at_index")):
            return _read_past(call, route, load)
        return now(call)

    about = route.operation
    operation = replace(
        about,
        parameters=(*about.parameters, AT, AT_INDEX),
        answer_headers=(*about.answer_headers, READ_AT),
        errors=(*about.errors, 501),
    )
    return replace(route, handler=handler, operation=operation)


async def _read_past(call: HttpCall, route: Route, load: Load) -> Reply:
    services, query = call.services, call.query
    at_ns, index_text = parse_time(query, "at"), query.get("at_index", "")
    if at_ns is not None and index_text:
        raise RequestError("`at` and `at_index` exclude each other")
    if index_text and not (index_text.isascii() and index_text.isdigit()):
        raise RequestError("`at_index` is not a whole number")
    wanted = request.parse_index(index_text) if index_text else None
    if (await begin_read(call)).index:
        raise RequestError("the past does not change: `index` cannot wait for it")
    if services.past_read_count >= PAST_READS_MAX:
        raise too_many("reads of the past", "PAST_READS_MAX", PAST_READS_MAX)
    services.past_read_count += 1
    try:
        if wanted is not None and wanted > services.view.applied_index():
            # Another server may have given the index, and be a moment ahead.
            await services.view.wait_until_applied(wanted, deadline_s=CATCH_UP_S_MAX)
        async with timeline_of(call) as timeline:
            index = await timeline.index_at(index=wanted, at_ns=at_ns or 0)
            past = PastState(call, timeline, index)
            await load(call, past)
        call.settle_permissions()
        call.services = copy(services)
        call.services.view = cast("StateView", past)
        call.services.renew_caches()
        reply = await route.handler(call)
    finally:
        call.services = services
        services.past_read_count -= 1
    reply.headers += f"{READ_AT.name}: {index}\r\n".encode("ascii")
    return reply
