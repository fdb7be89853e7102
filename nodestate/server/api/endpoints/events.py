"""Serves `GET /v1/event/stream`, which streams events as one line of JSON per log entry."""

from collections.abc import AsyncGenerator, Callable
from typing import Final

import msgspec

from nodestate.acl.namespace_ages import NamespaceAges, ages_for
from nodestate.acl.permissions import Permissions
from nodestate.clock import TIMER_GRAIN_S, Pace
from nodestate.errors import PermissionDeniedError, RequestError
from nodestate.fsm.acl import permit_of
from nodestate.fsm.state import ACL_POLICIES, ACL_ROLES, ACL_TOKENS
from nodestate.model.text import SHOWN_MAX
from nodestate.server.api import request
from nodestate.server.api.call import HttpCall, index_line
from nodestate.server.api.event_lines import (
    HEARTBEAT,
    Selection,
    error_line,
    gap_line,
    select,
    with_position,
)
from nodestate.server.api.replies import JSON_TYPE, EndlessReply, Reply
from nodestate.server.api.route import (
    CONSISTENT,
    INDEX,
    NAMESPACES,
    READS,
    REGION,
    Operation,
    Parameter,
    Route,
    integer,
    switch,
)
from nodestate.server.api.web import PAGE_HEADER, state_age_ms
from nodestate.server.calls.authorization import authorize
from nodestate.server.calls.caller import client_of
from nodestate.server.calls.options import ALL_NAMESPACES
from nodestate.server.calls.permissions import EVENTS
from nodestate.server.calls.problems import too_many
from nodestate.server.calls.waiting import (
    is_fresh,
    wait_until_fresh,
    wait_until_linearizable,
)
from nodestate.watches.event_buffer import Gap, Recorded
from nodestate.watches.watch import Waiter, table_key
from nodestate.wire.events import EventsStreamed, Position, position_after
from nodestate.wire.nodes import INDEX_CLUSTER_HEADER
from nodestate.wire.problems import ProblemError
from nodestate.wire.waits import WATCH_WAIT_S

# A consumer is a position in the event history, which advances at its connection's pace. A slow
# consumer blocks nobody, and buffers only one batch of lines. If the history drops entries that a
# consumer still needs, the consumer gets an error line and is disconnected.

HEARTBEAT_S: Final = WATCH_WAIT_S
PAGE_HEARTBEAT_S: Final = 1.0
"""Behind a proxy, only its own stream tells the web page that the stream's server has stopped."""
PIECE_BYTES: Final = 64 << 10
"""The size at which a batch of event lines is complete, and is sent."""
PIECE_ENTRIES_MAX: Final = 64
"""The maximum number of log entries, selected or not, that are examined before the event loop may
run."""

ENDED: Final = "subscription closed by server, client should resubscribe"
"""Nomad's text for a closed stream; we append the reason."""
STOPPING: Final = "the server is stopping"
CUT_OFF: Final = "the server has lost its leader"
NOT_PERMITTED: Final = "its token does not permit it any more"
TOO_SLOW: Final = "it was read too slowly"
_LABELS: Final = {
    STOPPING: "stopping",
    CUT_OFF: "no_leader",
    NOT_PERMITTED: "not_permitted",
    TOO_SLOW: "too_slow",
}
_ACL_TABLES: Final = (ACL_TOKENS, ACL_POLICIES, ACL_ROLES)


class Consumer:
    """Produces the event stream of one client, from its position in the event history.

    Create the consumer after the client is authorized, and call `pieces` only once.
    """

    def __init__(
        self, call: HttpCall, selection: Selection, start: Position, *, is_stale: bool
    ) -> None:
        self._call = call
        self._backend = backend = call.backend
        self._buffer = backend.event_buffer
        self._selection = selection
        self._is_stale = is_stale
        self._kinds = selection.kinds()
        self._has_positions = "after" in call.query
        self._is_for_page = PAGE_HEADER in call.request.headers
        applied_index = backend.view.applied_index()
        gap: Gap | None
        if start.is_foreign_to(backend.admin.cluster_id):
            gap = Gap(start.next_index, applied_index + 1)
            self._next_index = gap.next_index
        else:
            self._next_index, gap = self._buffer.begin(
                start.next_index,
                applied_index=applied_index,
                kinds=self._kinds,
                changed_index=selection.changed_index(backend.view.state()),
            )
        self._opened_at_s = backend.clock.monotonic_s()
        self._caught_up_at_s: float | None = None
        """When the stream last had no entry left to send."""
        self._first_line = (
            self._beat() if gap is None else self._placed(gap_line(gap, is_first=True))
        )
        self._beat_every_s = PAGE_HEARTBEAT_S if self._is_for_page else HEARTBEAT_S
        self._beat_at_s = self._opened_at_s + self._beat_every_s
        self._has_acls = call.has_acls
        self._acl_indexes = self._current_acl_indexes()

    async def pieces(self) -> AsyncGenerator[bytes]:
        """Yield batches of whole lines, until the client has gone or the server ends the stream."""
        connection = self._call.connection()
        keys = [*map(table_key, self._selection.tables())]
        if self._has_acls:
            keys += (*map(table_key, _ACL_TABLES), *self._call.rights_keys())
        pace = Pace(self._backend.clock)
        yield self._first_line
        with self._backend.watch.waiter(*dict.fromkeys(keys)) as waiter:
            connection.on_lost = waiter.wake
            try:
                while self._call.request.transport is not None:
                    waiter.rearm()
                    reason = self._reason_to_end()
                    if reason:
                        yield self._end(reason)
                        return
                    if piece := self._next_piece():
                        yield piece
                    if self._buffer.next_entry(self._next_index) is None:
                        await self._wait(waiter)
                    else:
                        await pace.pause_if_due()
            finally:
                connection.on_lost = None

    def last_words(self) -> bytes:
        """Return the final line for a client that has stopped reading."""
        return self._end(TOO_SLOW)

    def _end(self, reason: str) -> bytes:
        self._backend.streams_ended.add(1.0, _LABELS[reason])
        return error_line(self._next_index, f"{ENDED}: {reason}")

    def _placed(self, line: bytes) -> bytes:
        """Return the line that has led to `_next_index`, with its position if the client wants it."""
        if not (line and self._has_positions):
            return line
        cluster_id = self._backend.admin.cluster_id
        return with_position(line, position_after(self._next_index - 1, cluster_id))

    # When to end

    def _reason_to_end(self) -> str:
        """Return why the server ends the stream, `""` if it goes on."""
        if self._backend.is_stopping:
            return STOPPING
        if self._backend.has_acls and not (self._has_acls and self._is_permitted()):
            return NOT_PERMITTED
        if self._is_left_behind():
            return TOO_SLOW
        is_due = self._backend.clock.monotonic_s() >= self._beat_at_s
        needs_leader = (is_due and not self._is_stale) or self._call.requires_leader()
        if needs_leader and not is_fresh(self._backend):
            return CUT_OFF
        return ""

    def _is_left_behind(self) -> bool:
        """Say whether the history has dropped a selected entry before it was sent."""
        history = self._buffer
        if self._next_index > history.missing_index:
            return False
        lost_index = history.missing_index_of(self._kinds)
        return self._next_index <= lost_index and lost_index > history.skipped_index

    def _is_permitted(self) -> bool:
        """Say whether the client's token still permits the stream.

        The token is checked again only if it has expired, if an ACL table has changed, or if it is
        a task's token and the task has changed.
        """
        indexes = self._current_acl_indexes()
        token = self._call.identity().token
        is_expired = token.is_expired(self._backend.clock.now_ns())
        if indexes == self._acl_indexes and not is_expired:
            return True
        self._acl_indexes = indexes
        try:
            self._call.permit(self._selection.need())
        except ProblemError, PermissionDeniedError:
            return False
        return True

    def _current_acl_indexes(self) -> tuple[int, ...]:
        state, identity = self._backend.view.state(), self._call.identity()
        indexes = tuple(state.indexes[table] for table in _ACL_TABLES)
        if identity.permissions.task is None:
            return indexes
        return *indexes, permit_of(state, identity.token.accessor_id).token_index

    # What to send

    def _next_piece(self) -> bytes:
        """Return the next batch of lines, possibly empty."""
        lines = self._due_lines()
        permissions = self._namespace_filter()
        ages = ages_for(self._backend.view.state(), self._call.identity().permissions)
        byte_count = 0
        for _ in range(PIECE_ENTRIES_MAX):
            entry = self._buffer.next_entry(self._next_index)
            if entry is None or byte_count >= PIECE_BYTES:
                break
            line = self._line(entry, permissions, ages)
            self._next_index = entry.index + 1
            byte_count += len(line)
            lines.append(self._placed(line))
        if self._is_for_page:
            self._note_if_caught_up()
        return lines[0] if len(lines) == 1 else b"".join(lines)

    def _note_if_caught_up(self) -> None:
        if self._buffer.next_entry(self._next_index) is None:
            self._caught_up_at_s = self._backend.clock.monotonic_s()

    def _beat(self) -> bytes:
        """Return a heartbeat. The page's says up to when the lines before it are complete.

        On a slow link a heartbeat arrives late, behind large entries, so the page cannot go by
        its arrival. `CaughtUpMs` counts from the start of the stream.
        """
        if self._is_for_page:
            self._note_if_caught_up()
        if self._caught_up_at_s is None:
            return HEARTBEAT
        return b'{"AgeMs":%d,"CaughtUpMs":%d}\n' % (
            state_age_ms(self._backend),
            1000 * (self._caught_up_at_s - self._opened_at_s),
        )

    def _due_lines(self) -> list[bytes]:
        """Return any heartbeat or gap notice that is due."""
        lines: list[bytes] = []
        now_s = self._backend.clock.monotonic_s()
        if now_s >= self._beat_at_s:
            self._beat_at_s = now_s + self._beat_every_s
            lines.append(self._beat())
        skipped_index = self._buffer.skipped_index
        if self._next_index <= skipped_index:
            # A snapshot replaced these entries: report a gap, but keep the stream.
            gap = Gap(self._next_index, skipped_index + 1)
            self._next_index = gap.next_index
            state = self._backend.view.state()
            if self._selection.changed_index(state) >= gap.wanted_index:
                lines.append(self._placed(gap_line(gap)))
        return lines

    def _line(
        self,
        entry: Recorded,
        permissions: Permissions | None,
        ages: NamespaceAges | None,
    ) -> bytes:
        try:
            return self._backend.event_lines.line(
                entry, self._selection, permissions, ages
            )
        except msgspec.MsgspecError as error:
            # The entry was stored by a newer release, and cannot be decoded. Report it as a gap.
            self._backend.logger.warning(
                "event history cannot be read", index=entry.index, error=str(error)
            )
            self._buffer.forget_up_to(entry.index)
            return gap_line(Gap(entry.index, entry.index + 1))

    def _namespace_filter(self) -> Permissions | None:
        """Return the permissions to filter namespaces by, or `None` for no filter."""
        permissions = self._call.identity().permissions
        is_limited = self._selection.namespace == ALL_NAMESPACES and self._has_acls
        return permissions if is_limited and not permissions.is_management else None

    # Waiting

    async def _wait(self, waiter: Waiter) -> None:
        """Return when something may have changed, or it is time for a heartbeat."""
        clock = self._backend.clock
        wait_s = self._beat_at_s - clock.monotonic_s()
        expires_at_ns = self._call.identity().token.expiration_time.ns
        if expires_at_ns:
            wait_s = min(wait_s, (expires_at_ns - clock.now_ns()) / 1e9)
        await waiter.wait(clock, max(wait_s, 0.0) + TIMER_GRAIN_S)


# The route

NO_CACHE = b"Cache-Control: no-cache\r\n"


async def stream_events(call: HttpCall) -> Reply:
    """Answer `GET /v1/event/stream`, checking permission before the first line."""
    query, backend = call.query, call.backend
    topics = request.values_of(call.query_text, "topic")
    selection = select(
        topics,
        request.read_namespace(query, may_be_all=True),
        has_details=request.read_flag(query, "details"),
    )
    start = _read_start(call)
    options = request.read_mode(query, backend.config)
    request.check_region(query, backend.config)
    if backend.has_acls:
        await authorize(call, selection.need())
    await wait_until_fresh(call, options)
    is_behind = start.next_index > backend.view.applied_index() + 1
    if is_behind and not (options.is_stale or call.is_current):
        # The client may have this index from a server that is ahead of this one.
        deadline_s = call.remaining_s()
        await wait_until_linearizable(call, deadline_s=deadline_s)
        call.permit_again()
    headers = JSON_TYPE + NO_CACHE + index_line(backend.view.applied_index())
    consumer = Consumer(call, selection, start, is_stale=options.is_stale)
    return EndlessReply(
        headers,
        consumer.pieces(),
        last_words=consumer.last_words,
        release=_admit(call),
    )


def _read_start(call: HttpCall) -> Position:
    """Return where the client wants to begin. A bare `index` names no cluster."""
    # Not from `call.query`, in which the index of another cluster has become 0.
    text, *_ = request.values_of(call.query_text, "index") or ("",)
    try:
        index = request.parse_index(text)
    except RequestError:
        raise RequestError(
            f"Unable to parse index: {text[:SHOWN_MAX]!r} is no index"
        ) from None
    after = request.read_position(call.query)
    if after is None:
        named = call.request.headers.get(INDEX_CLUSTER_HEADER, "*")
        return Position(index, named if index and named != "*" else "")
    if index:
        raise RequestError("give `after` or `index`, not both")
    return after


def _admit(call: HttpCall) -> Callable[[], None]:
    """Take a slot under the stream limit; return the function that frees it."""
    backend = call.backend
    limit = backend.config.event_consumers_max
    if backend.stream_count >= limit:
        raise too_many("event streams", "event_consumers_max", limit)
    client = client_of(call)
    backend.waiters.begin(client)
    backend.stream_count += 1

    def release() -> None:
        backend.stream_count -= 1
        backend.waiters.end(client)

    return release


ROUTES: Final = (
    Route(
        READS,
        "/v1/event/stream",
        "events",
        stream_events,
        EVENTS,
        Operation(
            summary="Stream events, one line of JSON for each log entry",
            parameters=(
                Parameter(
                    "topic",
                    "`Node`, `Node:*` or `Node:` and a key; may be repeated. All if left out.",
                    is_repeatable=True,
                ),
                Parameter(
                    "after",
                    "Start behind this position, and send each line's `Position`; 0 starts at the oldest event kept.",
                ),
                Parameter(
                    "index",
                    "Start at this index; 0 starts at the oldest event kept.",
                    integer(minimum=0),
                ),
                NAMESPACES,
                switch(
                    "details", "Add time, actor, reason and a node's previous state."
                ),
                switch("stale", "Keep streaming while there is no leader."),
                CONSISTENT,
                REGION,
            ),
            answer=EventsStreamed,
            answer_headers=(INDEX,),
            errors=(503,),
        ),
    ),
)
