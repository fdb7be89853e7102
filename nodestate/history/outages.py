"""Finds the outages of nodes: the periods in which a node was down or disconnected.

The search undoes the history from the newest change backwards, so it meets an outage's end before
its start.
"""

from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import aclosing
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from nodestate.clock import Clock, Pace, in_slices
from nodestate.errors import RequestError
from nodestate.fsm.outage_causes import (
    CAUSE_OF_EVENT,
    REPORTED,
    RETURN_EVENTS,
    TTL,
    why_closed,
)
from nodestate.fsm.state import NODES
from nodestate.history.chunks import Entry
from nodestate.history.reading import NodeChange, Timeline
from nodestate.model.command import MissExternalHeartbeats, MissHeartbeats
from nodestate.model.node import INELIGIBLE, Node, NodeKey
from nodestate.model.steps import ordered
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.wire.history import Outage, OutageList

OUTAGES_MAX: Final = 200_000
_NO_ENTRY: Final = Entry(0, 0, "", "")
_LAPSES: Final = {
    one.__struct_config__.tag for one in (MissHeartbeats, MissExternalHeartbeats)
}


class SearchedNode(NamedTuple):
    """A node that an outage search has covered.

    `node` is its last record. `known_ns` is for how long, within the searched time window, the
    history knows the node.
    """

    node: Node
    is_purged: bool
    known_ns: int


class _Found(msgspec.Struct, gc=False):
    """An outage that the backward search has found; `start` is filled in when the search meets it.

    `node` is the node's last record.
    """

    node: Node
    status: str
    end: Entry
    is_purged: bool
    start: Entry = _NO_ENTRY
    is_maintenance: bool = False
    reason: str = ""
    opened_ns: int = 0
    cause: str = ""


class OutageSearch:
    """One search of the history for the outages of nodes within a time window.

    It covers the nodes whose last record passes `is_wanted`. If `keys` is given, only those nodes
    are considered.
    """

    def __init__(
        self,
        timeline: Timeline,
        clock: Clock,
        keys: Collection[NodeKey] | None,
        is_wanted: Callable[[Node], bool],
    ) -> None:
        self._timeline = timeline
        self._clock = clock
        self._keys = keys
        self._is_wanted = is_wanted
        self._since_index = self._until_index = 0
        self._last_records: dict[NodeKey, Node] = {}
        self._purged: set[NodeKey] = set()
        self._absent_ns: Counter[NodeKey] = Counter()
        self._wanted: dict[NodeKey, bool] = {}
        self._found: list[_Found] = []
        self._answer = OutageList()
        self._without_start: dict[NodeKey, _Found] = {}
        self._without_reason: dict[NodeKey, list[_Found]] = {}
        """The outages during maintenance whose reason is not yet known. A node keeps only ten
        events, so only an older record may still say why the node was made ineligible."""

    async def between(
        self, since_ns: int, until_ns: int, now_ns: int
    ) -> tuple[OutageList, Iterator[Outage]]:
        """Search a time window; return an empty `OutageList`, and an iterator of the outages.

        Raises `RequestError` if the search exceeds a limit. The iterator builds and frees each
        outage as it is taken, since freeing all at once would block the event loop.
        """
        timeline = self._timeline
        begins = await timeline.travel_beginning()
        self._answer = OutageList(
            since=Timestamp(since_ns),
            until=Timestamp(until_ns),
            travel_begins=begins,
            complete=since_ns >= begins.time.ns,
        )
        self._last_records = await timeline.records_at(
            NODES, timeline.index, self._keys
        )
        if until_ns >= min(begins.time.ns, now_ns):
            self._since_index = await timeline.known_index_at(since_ns - 1, begins)
            # An entry may have a later time than now, from a server whose clock is ahead.
            self._until_index = timeline.index
            if until_ns < now_ns:
                self._until_index = await timeline.known_index_at(until_ns, begins)
            await self._search(begins.index)

        def shown(found: _Found) -> Outage:
            from_ns = found.start.at_ns or begins.time.ns
            # A later entry may have an earlier time, as after a clock was set back.
            to_ns = found.end.at_ns and max(found.end.at_ns, from_ns)
            closed_to = Timestamp(
                max(found.opened_ns, from_ns) if found.opened_ns else to_ns
            )
            return Outage(
                node_id=found.node.id,
                name=found.node.name,
                status=found.status,
                from_=Timestamp(found.start.at_ns),
                from_index=found.start.index,
                to=Timestamp(to_ns),
                to_index=found.end.index,
                duration=max((to_ns or now_ns) - from_ns, 0),
                purged=found.is_purged,
                maintenance=found.is_maintenance,
                reason=found.reason,
                maintenance_to=closed_to if found.is_maintenance else NO_TIME,
                cause=found.cause,
                external=bool(found.node.external),
            )

        sorting = ordered(
            self._found, attrgetter("start.index", "node.name", "node.id")
        )
        in_order = deque(await in_slices(sorting, self._clock))
        self._found.clear()
        return self._answer, (shown(in_order.popleft()) for _ in range(len(in_order)))

    async def nodes(self) -> AsyncIterator[SearchedNode]:
        """After `between`, yield the wanted nodes that have existed since the window's start."""
        pace = Pace(self._clock)
        window_ns = self._answer.inside_ns(NO_TIME, NO_TIME)
        for key, node in self._last_records.items():
            if self._is_wanted(node):
                # The servers' clocks may differ, so a purge may seem to precede its registration.
                known_ns = min(max(window_ns - self._absent_ns[key], 0), window_ns)
                yield SearchedNode(node, key in self._purged, known_ns)
            await pace.pause_if_due()

    async def _search(self, first_index: int) -> None:
        timeline = self._timeline
        pace = Pace(self._clock)
        for key, node in self._last_records.items():
            if node.is_silent:
                self._note_end(key, node, _NO_ENTRY, is_purged=False)
            await pace.pause_if_due()

        undone: dict[NodeKey, Node | None] = {}
        within = timeline.undo_nodes(
            self._since_index, timeline.index, undone, self._keys
        )
        async with aclosing(within):
            async for change in within:
                timeline.check_limits(NODES, len(undone))
                self._undo(change)
                await pace.pause_if_due()

        # Before the window, follow only the nodes with an outage that lacks its start or reason.
        unfinished = self._without_start.keys() | self._without_reason.keys()
        earlier = timeline.undo_nodes(
            first_index, self._since_index, undone, unfinished
        )
        async with aclosing(earlier):
            async for change in earlier:
                timeline.check_limits(NODES, len(undone))
                self._undo(change)
                key = change.key
                if key not in self._without_start and key not in self._without_reason:
                    unfinished.discard(key)

        for key in [*self._without_start]:
            self._note_start(key, undone.get(key) or self._last_records[key], _NO_ENTRY)
            await pace.pause_if_due()

    def _undo(self, change: NodeChange) -> None:
        entry, key, before, after = change
        was_out = before is not None and before.is_silent
        if after is not None and key in self._without_start:
            if not was_out:
                self._note_start(key, after, entry)
            elif after.scheduling_eligibility != INELIGIBLE:
                # The search goes backwards, so this ends as the time of the first change after the
                # outage's start that left the node eligible.
                self._without_start[key].opened_ns = entry.at_ns
        self._explain(key, before)
        if entry.index <= self._since_index:
            return
        if before is not None:
            if after is None:
                self._note_purge(key, before, Timestamp(entry.at_ns))
            if was_out and (after is None or not after.is_silent):
                self._note_end(key, before, entry, is_purged=after is None)
        elif after is not None:
            self._note_joining(key, after, Timestamp(entry.at_ns))

    def _note_joining(self, key: NodeKey, node: Node, at: Timestamp) -> None:
        """Note that the node joined at `at`, and count it as absent for all time before that.

        If the search later finds an earlier purge of the node, the absent time is corrected.
        """
        self._absent_ns[key] += self._answer.inside_ns(NO_TIME, at)
        if self._keys is not None:
            self._answer.joined.setdefault(node.id, at)

    def _note_purge(self, key: NodeKey, node: Node, at: Timestamp) -> None:
        if key in self._last_records:  # the node has joined again
            self._absent_ns[key] -= self._answer.inside_ns(NO_TIME, at)
        else:
            self._last_records[key] = node
            self._purged.add(key)
            self._absent_ns[key] = self._answer.inside_ns(at, NO_TIME)

    def _note_end(
        self, key: NodeKey, node: Node, end: Entry, *, is_purged: bool
    ) -> None:
        last = self._last_records[key]
        if key not in self._wanted:
            self._wanted[key] = self._is_wanted(last)
        if self._wanted[key]:
            self._without_start[key] = _Found(last, node.status, end, is_purged)

    def _note_start(self, key: NodeKey, node: Node, start: Entry) -> None:
        found = self._without_start.pop(key)
        if start.index > self._until_index:
            return
        if len(self._found) >= OUTAGES_MAX:
            raise RequestError(
                f"there are more than {OUTAGES_MAX} outages (OUTAGES_MAX): "
                "ask for a shorter time, or for fewer nodes"
            )
        self._found.append(found)
        found.start = start
        found.cause = _cause(node, start)
        found.is_maintenance = node.scheduling_eligibility == INELIGIBLE
        if found.is_maintenance:
            self._without_reason.setdefault(key, []).append(found)
            self._explain(key, node)

    def _explain(self, key: NodeKey, node: Node | None) -> None:
        if key not in self._without_reason:
            return
        if node is None or node.scheduling_eligibility != INELIGIBLE:
            del self._without_reason[key]  # it was made ineligible without a reason
        elif reason := _maintenance_reason(node):
            for found in self._without_reason.pop(key):
                found.reason = reason


def _cause(node: Node, start: Entry) -> str:
    """Return the cause of an outage, or "" if it is unknown.

    If the outage began before the history does, the cause comes from the node's events.
    """
    if start.index:
        return TTL if start.operation in _LAPSES else REPORTED
    for event in reversed(node.events):
        if event.message in RETURN_EVENTS:
            break
        if event.message in CAUSE_OF_EVENT:
            return CAUSE_OF_EVENT[event.message]
    return ""


def _maintenance_reason(node: Node) -> str:
    if node.holds:
        return "; ".join(one.reason or f"held by {one.owner}" for one in node.holds)
    return why_closed(node, node.events)
