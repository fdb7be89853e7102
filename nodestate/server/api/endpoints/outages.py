"""Serves `/v1/nodes/outages`, which says from the history when nodes were down or disconnected."""

import asyncio
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Final

from nodestate.clock import in_slices
from nodestate.errors import RequestError
from nodestate.history.outages import OutageSearch
from nodestate.history.reading import AHEAD_NS_MAX
from nodestate.history.uptime import summarize
from nodestate.model.node import NodeKey, Record
from nodestate.model.node_id import node_key
from nodestate.model.steps import STEP_RECORDS, Steps
from nodestate.server.api.call import HttpCall, filter_of
from nodestate.server.api.lists import THREAD_PARTS_MIN
from nodestate.server.api.past import TIME, open_history, parse_time
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import (
    BLOCKING,
    READING,
    READS,
    Operation,
    Parameter,
    Route,
)
from nodestate.server.api.shapes import encode
from nodestate.server.calls.permissions import NODE_READ
from nodestate.wire.history import (
    OUTAGE_NODE_IDS_MAX,
    OUTAGE_WINDOW_NS_DEFAULT,
    OutageList,
    OutageSummary,
)
from nodestate.wire.node_shapes import FilteredNode


async def list_outages(call: HttpCall, *, is_summary: bool = False) -> Reply:
    """Answer `GET /v1/nodes/outages`, or `GET /v1/nodes/outages/summary`."""
    clock = call.backend.clock
    keys = _named_keys(call.query.get("node_id", ""))
    wanted = filter_of(call.query.get("filter", ""), FilteredNode)
    async with open_history(call) as timeline:
        now_ns = clock.now_ns()
        since_ns, until_ns = _window(call, now_ns)
        search = OutageSearch(
            timeline, clock, keys, lambda one: not wanted or wanted.matches(one)
        )
        answer: Record
        rows: Iterable[Record]
        if is_summary:
            answer, rows = await summarize(search, clock, since_ns, until_ns, now_ns)
        else:
            answer, rows = await search.between(since_ns, until_ns, now_ns)
        parts = await in_slices(_encode(answer, iter(rows)), clock)
        is_large = len(parts) * STEP_RECORDS >= THREAD_PARTS_MIN
        body = await asyncio.to_thread(b"".join, parts) if is_large else b"".join(parts)
    call.permit_again()
    return call.encoded(body)


def _encode(answer: Record, rows: Iterator[Record]) -> Steps[list[bytes]]:
    """Return the JSON of `answer` in parts, with `rows` inserted into its only list."""
    start, bracket, end = encode(answer).partition(b"[")
    parts = [start + bracket]
    comma = b""
    while some := [*islice(rows, STEP_RECORDS)]:
        parts.append(comma + encode(some)[1:-1])
        comma = b","
        yield
    return [*parts, end]


def _named_keys(text: str) -> set[NodeKey] | None:
    if not text:
        return None
    ids = text.split(",")
    if len(ids) > OUTAGE_NODE_IDS_MAX:
        raise RequestError(
            f"`node_id` has more than {OUTAGE_NODE_IDS_MAX} ids (OUTAGE_NODE_IDS_MAX)"
        )
    return set(map(node_key, ids))


def _window(call: HttpCall, now_ns: int) -> tuple[int, int]:
    since_ns = parse_time(call.query, "since")
    until_ns = parse_time(call.query, "until")
    if since_ns is not None and until_ns is not None and since_ns > until_ns:
        raise RequestError("`since` is later than `until`")
    if since_ns is not None and since_ns > now_ns + AHEAD_NS_MAX:
        raise RequestError("`since` is in the future")
    until_ns = now_ns if until_ns is None else min(until_ns, now_ns)
    since_ns = (
        until_ns - OUTAGE_WINDOW_NS_DEFAULT
        if since_ns is None
        else min(since_ns, until_ns)
    )
    return max(since_ns, 0), max(until_ns, 0)


_CHOICE: Final = (
    Parameter("since", "The start of the window; else a day before its end.", TIME),
    Parameter("until", "The end of the window; else now.", TIME),
    Parameter("filter", "Only the nodes whose last record matches."),
    Parameter(
        "node_id",
        "Only the nodes with these full ids, separated by commas.",
    ),
)

ROUTES: Final = (
    Route(
        READS,
        "/v1/nodes/outages",
        "nodes.outages",
        list_outages,
        NODE_READ,
        Operation(
            summary="List when nodes were down or disconnected",
            parameters=(*_CHOICE, *READING),
            answer=OutageList,
            errors=(501, 503),
        ),
    ),
    Route(
        READS,
        "/v1/nodes/outages/summary",
        "nodes.outage_summary",
        partial(list_outages, is_summary=True),
        NODE_READ,
        Operation(
            summary="Add up each node's outages, and its time up",
            parameters=(
                *_CHOICE,
                *(one for one in READING if one not in BLOCKING),
            ),
            answer=OutageSummary,
            errors=(501, 503),
        ),
    ),
)
