"""Implements `?at=` and `?at_index=`, which answer a read from an earlier state.

The tables that a route reads are rebuilt from the history, and the route's own handler answers from
them, so the answer is what it would have been then. Today's ACLs decide who may see it.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import asynccontextmanager
from itertools import islice
from typing import Any, Final, cast

from msgspec.structs import replace

from nodestate.acl.namespace_ages import ages_for
from nodestate.clock import Pace
from nodestate.errors import HistoryError, RequestError, TrimmedHistoryError
from nodestate.fsm.state import State
from nodestate.fsm.tables import Table, in_order
from nodestate.history.reading import Timeline, When, reading
from nodestate.history.recorder import History
from nodestate.interfaces import StateView
from nodestate.model.text import parse_rfc3339
from nodestate.server.api import request
from nodestate.server.api.call import HttpCall, begin_read
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import TEXT, Header, Parameter, Route, integer
from nodestate.server.calls.options import Query
from nodestate.wire.history import AT_INDEX_HEADER
from nodestate.wire.problems import Problem, ProblemError

HISTORY_READS_MAX: Final = 32
PAST_READS_MAX: Final = 4
"""How many reads of the past may run at once; each may hold a copy of whole tables."""
LOADED_RECORDS: Final = 128
"""How many records are added to a table's indexes in one step."""
CATCH_UP_S_MAX: Final = 1.0
HISTORY_OFF: Final = "this server keeps no history (history_enabled)"
TRIMMED: Final = "the history was trimmed or mended while it was read; try again"

TIME: Final = {**TEXT, "format": "date-time"}
AT: Final = Parameter("at", "Answer as a read at this time did.", TIME)
AT_INDEX: Final = Parameter(
    "at_index", "Answer as a read at this index of the log did.", integer(minimum=0)
)
READ_AT: Final = Header(
    AT_INDEX_HEADER,
    "With `at` or `at_index`, the index that was read at.",
    integer(minimum=0),
    is_certain=False,
)


def history_of(call: HttpCall) -> History:
    if call.backend.history is None:
        raise ProblemError(Problem(501, HISTORY_OFF))
    return call.backend.history


@asynccontextmanager
async def timeline_of(call: HttpCall) -> AsyncIterator[Timeline]:
    backend = call.backend
    with backend.limit("reads of the history", "HISTORY_READS_MAX", HISTORY_READS_MAX):
        try:
            async with reading(history_of(call), backend.view) as timeline:
                call.permit_again()
                timeline.ages = ages_for(
                    backend.view.state(), call.identity().permissions
                )
                yield timeline
        except HistoryError as error:
            raise ProblemError(
                Problem(503, f"history cannot be read: {error}")
            ) from error
        except TrimmedHistoryError as error:
            raise ProblemError(Problem(503, str(error) or TRIMMED)) from error


@asynccontextmanager
async def open_history(
    call: HttpCall, *moments: When | None
) -> AsyncIterator[Timeline]:
    """Yield the history for a read of the past.

    If one of `moments` names an index that is not applied here yet, wait briefly for it first.
    """
    backend = call.backend
    if (await begin_read(call)).index:
        raise RequestError("the past does not change: `index` cannot wait for it")
    await call.wait_to_scan()
    with backend.limit("reads of the past", "PAST_READS_MAX", PAST_READS_MAX):
        wanted = max((one.index or 0 for one in moments if one), default=0)
        if wanted > backend.view.applied_index():
            # The index may come from another server that is slightly ahead of this one.
            await backend.view.wait_until_applied(wanted, deadline_s=CATCH_UP_S_MAX)
        async with timeline_of(call) as timeline:
            yield timeline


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


def parse_number(query: Query, name: str) -> int | None:
    if not query.get(name, ""):
        return None
    try:
        return request.parse_index(query[name])
    except RequestError:
        raise RequestError(f"`{name}` is not an index: expected an integer") from None


def parse_when(query: Query, name: str) -> When | None:
    """Return the moment in the parameter `name` or `<name>_index`; `None` if neither is set."""
    at_ns, index = parse_time(query, name), parse_number(query, f"{name}_index")
    if at_ns is not None and index is not None:
        raise RequestError(f"`{name}` and `{name}_index` exclude each other")
    return None if at_ns is None and index is None else When(index, at_ns or 0)


class PastState:
    """A `StateView` of the state at an earlier index, with only the tables that `load` rebuilt.

    Reading a table that was not loaded raises, because an empty table would give a wrong answer.
    """

    def __init__(self, call: HttpCall, timeline: Timeline, index: int) -> None:
        self._view = call.backend.view
        self._pace = Pace(call.backend.clock)
        self._timeline = timeline
        self._index = index
        self._state = State()
        self._parts = {one: vars(self._state).pop(one.name) for one in State.parts}

    def state(self) -> State:
        return self._state

    def __getattr__(self, name: str) -> Any:
        return getattr(self._view, name)

    async def load(
        self,
        table: Table[Any, Any],
        keys: Collection[Any] | None = None,
        *,
        only: Callable[[Any], bool] | None = None,
        is_listed: bool = False,
        is_only_summed: bool = False,
    ) -> Collection[Any]:
        """Rebuild a table as it was, and return its records; call this once for each table.

        `keys` and `only`, if given, limit which records are loaded. With `is_listed`, only the
        index that sorts the table is built. With `is_only_summed`, records that the caller may not
        see are loaded too, since they only go into totals.
        """
        for part in (table, *table.indexes):
            setattr(self._state, part.name, self._parts[part])
        records = await self._timeline.records_at(table.name, self._index, keys, only)
        indexes = [one for one in table.indexes if one is table.order or not is_listed]
        ordered: Iterator[Any] = in_order(records)
        for first in ordered:  # `None` after each step of sorting
            if first is not None:
                some = (first, *islice(ordered, LOADED_RECORDS))
                for key in () if is_only_summed else some:
                    if self._timeline.is_hidden(table.name, records[key], self._index):
                        del records[key]
                items = [(one, records[one]) for one in some if one in records]
                getattr(self._state, table.name).update(items)
                for one in indexes:
                    one.load(getattr(self._state, one.name), items)
            await self._pace.pause_if_due()
        for _ in table.sort_indexes(self._state):
            await self._pace.pause_if_due()
        return records.values()


def with_past(route: Route) -> Route:
    """Add the parameters `at` and `at_index` to a route, if the route has a `load` function."""
    if route.load is None:
        return route
    now = route.handler

    def handler(call: HttpCall) -> Awaitable[Reply]:
        query = call.query
        if query and (query.get("at") or query.get("at_index")):
            return _read_past(call, route)
        return now(call)

    about = route.operation
    operation = replace(
        about,
        parameters=(*about.parameters, AT, AT_INDEX),
        answer_headers=(*about.answer_headers, READ_AT),
        errors=(*about.errors, 501),
    )
    return replace(route, handler=handler, operation=operation)


async def _read_past(call: HttpCall, route: Route) -> Reply:
    backend, when = call.backend, parse_when(call.query, "at")
    assert when is not None
    assert route.load is not None
    async with open_history(call, when) as timeline:
        index = await timeline.index_at(when)
        past = PastState(call, timeline, index)
        past.state().indexes = await timeline.indexes_at(index)
        await route.load(call, past)
        if backend.has_acls:
            await past.load(State.acl_tokens, {call.asked_by()})
        call.settle_permissions(past.state())
        call.backend = backend.in_the_past(cast("StateView", past))
        try:
            reply = await route.handler(call)
        finally:
            call.backend = backend
    reply.headers += f"{READ_AT.name}: {index}\r\n".encode("ascii")
    return reply
