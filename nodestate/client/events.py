"""The event stream, resumed across server failures."""

from collections.abc import AsyncGenerator
from typing import Any, Final, Self

import msgspec
from msgspec.structs import replace

from nodestate.client.connections import Stream
from nodestate.client.decoding import decode_answer
from nodestate.client.lookout import Lookout, ServerLeftError
from nodestate.client.messages import Repeat, Reply, Request, differ, path_of
from nodestate.client.reads import check_position, check_strings, nonempty_strings
from nodestate.client.transport import PAUSE_S_MIN, Part, Transport
from nodestate.errors import ResponseError, UnreachableError
from nodestate.wire.events import (
    UNNAMED,
    EventsStreamed,
    GapShown,
    Position,
    parse_position,
    position_after,
)

SILENCE_S_MAX: Final = 35.0
"""Servers send a heartbeat every 25 seconds; Nomad sends one every 30."""
LINE_BYTES_MAX: Final = 256 << 20
_STREAM: Final = path_of("event", "stream")
_HEAD: Final = Request(method="HEAD", path=_STREAM, repeat=Repeat.HARMLESS)


class Events(Part):
    """The event stream of a cluster."""

    async def last_index(self) -> int:
        """Return the current log index; all future events have a higher one."""
        return (await self._calls.send(_HEAD)).index()

    async def position(self) -> str:
        """Return the present position; a stream `after` it has all future events."""
        return (await self._calls.send(_HEAD)).position

    def stream(
        self,
        *topics: str,
        after: str | None = None,
        index: int = 0,
        namespace: str = "",
        details: bool = False,
    ) -> EventStream:
        """Yield the events `after` a read's or an entry's `position`; else all that are kept.

        A topic is `Node` or `Node:<key>`; no topic means all. A position can be stored: in another
        cluster it gives a gap. A bare log `index` to start at does not. `details` adds time, caller
        and reason to each entry, and the previous state to node events.
        """
        check_strings("topics", topics)
        check_position(after)
        if after and index:
            raise ValueError("give `after` or `index`, not both")
        start = parse_position(after) if after else Position(index, "")
        return EventStream(
            self._calls, topics, start=start, namespace=namespace, details=details
        )


class EventStream:
    """Yields the events of each log entry once and in order, failing over between servers.

    If no server has the wanted entries any more, or another cluster answers, an item with a
    `gap` is yielded in their place. After an error or cancellation, iterating again resumes at
    the same position.
    """

    def __init__(
        self,
        calls: Transport,
        topics: tuple[str, ...],
        *,
        start: Position,
        namespace: str,
        details: bool = False,
    ) -> None:
        parameters: dict[str, Any] = {"topic": topics}
        parameters |= nonempty_strings(namespace=namespace, details=details)
        self._calls = calls
        self._cursor = _Cursor(calls, parameters, start)
        self._following: AsyncGenerator[EventsStreamed] | None = None

    @property
    def next_index(self) -> int:
        """Return the index at which the stream resumes."""
        return self._cursor.next_index

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> EventsStreamed:
        return await self._calls.outlasting(self._next)

    async def _next(self) -> EventsStreamed:
        if self._following is None:
            self._following = self._cursor.follow()
        try:
            return await anext(self._following)
        except BaseException:
            self._following = None
            raise

    async def close(self) -> None:
        """Close the connection; iterating again reconnects."""
        following, self._following = self._following, None
        if following is not None:
            await following.aclose()


class _Cursor:
    """A stream's position, and the generator that reads on from it.

    Separate from `EventStream` to avoid a reference cycle: breaking out of a loop frees
    the stream, which closes its connection at once.
    """

    def __init__(
        self, calls: Transport, parameters: dict[str, Any], start: Position
    ) -> None:
        self.next_index, self._cluster_id = start
        self._calls = calls
        self._parameters = parameters
        self._gap_count = 0

    async def follow(self) -> AsyncGenerator[EventsStreamed]:
        """Yield entries for ever, connecting again whenever a connection ends.

        Raises `UnreachableError` if a connection fails or ends before its first line, and
        `ResponseError` for an error status or a line that is undecodable or too long.
        """
        while True:
            has_begun = False
            try:
                async for happened in self._read_one_server():
                    has_begun = True
                    if happened is not None:
                        position = position_after(happened.index, self._cluster_id)
                        yield replace(happened, position=position)
            except ServerLeftError:
                continue
            except UnreachableError:
                if not has_begun:
                    raise
            if not has_begun:
                raise UnreachableError("an event stream ended before it began")

    async def _read_one_server(self) -> AsyncGenerator[EventsStreamed | None]:
        """Yield the entries from one connection, and `None` for each line that has no entry.

        The `None` shows the caller that the server has answered. A line with an error ends the
        connection, and so does a gap that another server may be able to fill; the client then
        moves to the next server.

        If the server belongs to another cluster than the earlier ones, switch to a server of the
        earlier cluster and raise `ServerLeftError`. If none is found, yield a gap and end, so
        that the next connection starts after the new cluster's index.
        """
        request = Request(
            method="GET",
            path=_STREAM,
            parameters={**self._parameters, "index": str(self.next_index)},
            repeat=Repeat.HARMLESS,
            timeout_s=SILENCE_S_MAX,
            wait_s=SILENCE_S_MAX,  # one silent attempt must not use up the retries
        )
        stream = await self._calls.stream(request, self._calls.lookout.waiting_at)
        async with stream as response:
            head = Reply(response.status, response.headers, b"")
            if await self._calls.turn_back(head, self._cluster_id, stream.address):
                await self._calls.clock.sleep(PAUSE_S_MIN)
                raise ServerLeftError
            earlier_id, self._cluster_id = self._cluster_id, head.cluster_id or UNNAMED
            if differ(earlier_id, self._cluster_id):
                wanted_index = self.next_index
                self.next_index = head.index() + 1
                gap = GapShown(wanted_index=wanted_index, next_index=self.next_index)
                yield EventsStreamed(index=head.index(), gap=gap)
                return
            async for line in _lines(stream, self._calls.lookout):
                if line.error or (line.gap and self._may_be_elsewhere()):
                    yield None
                    break
                if line.gap or line.events:
                    self.next_index = line.index + 1
                    self._gap_count = 0
                    yield line
                else:
                    yield None
            self._calls.move_on(stream.address)

    def _may_be_elsewhere(self) -> bool:
        """Count a gap in the stream, and say whether another server should be tried first.

        A server reports a gap if it no longer has the wanted entries. The gap is passed on to
        the user only after as many gaps in a row as there are servers.
        """
        self._gap_count += 1
        return self._gap_count < len(self._calls.addresses)


async def _lines(stream: Stream, lookout: Lookout) -> AsyncGenerator[EventsStreamed]:
    """Yield the stream's lines, decoded, however the network has split them into pieces."""
    pieces: list[bytes] = []
    byte_count = 0
    while True:
        async with lookout.waiting_at(stream.address):
            piece = await stream.response.content.readany()
        if not piece:
            return
        *ends, rest = piece.split(b"\n")
        for end in ends:
            yield _decoded(b"".join((*pieces, end)))
            pieces = []
            byte_count = 0
        pieces.append(rest)
        byte_count += len(rest)
        if byte_count > LINE_BYTES_MAX:
            raise ResponseError(200, f"a line of more than {LINE_BYTES_MAX} bytes")


def _decoded(line: bytes) -> EventsStreamed:
    try:
        return decode_answer(line, EventsStreamed)
    except msgspec.MsgspecError as error:
        raise ResponseError(200, f"unexpected line: {error}") from error
