"""What happens in a cluster, as it happens, whichever server is there to tell it."""

from collections.abc import AsyncGenerator
from typing import Any, Final, Self, TypeVar

import aiohttp
import msgspec

from nodestate.client.transport import (
    Calls,
    Part,
    Repeat,
    Request,
    path_of,
    written_out,
)
from nodestate.errors import ResponseError, UnreachableError
from nodestate.model.encoding import from_json_value
from nodestate.wire.events import EventsStreamed

SILENCE_S_MAX: Final = 75.0
"""A server says something every 30 seconds."""
LINE_BYTES_MAX: Final = 256 << 20
_STREAM: Final = path_of("event", "stream")

T = TypeVar("T")


class Events(Part):
    """The event stream of a cluster."""

    async def last_index(self) -> int:
        """Return how far the log is: what happens from now on comes after that."""
        request = Request(method="HEAD", path=_STREAM, repeat=Repeat.HARMLESS)
        return (await self._calls.send(request)).index()

    def stream(
        self, *topics: str, index: int = 0, namespace: str = "", details: bool = False
    ) -> "EventStream":
        """Yield what happens from an entry on, for 0 from the oldest that is kept.

        A topic is `Node`, or `Node:` and a key; without any, everything is sent. With
        `details` each entry says when, who and why, and a node's event its previous state.
        """
        return EventStream(
            self._calls, topics, index=index, namespace=namespace, details=details
        )


class EventStream:
    """Yields each entry once, in order, across servers that come and go.

    An error ends a loop over it and not the stream: a second loop goes on where the first
    one ended, and so it does after a cancelled one.
    """

    def __init__(
        self,
        calls: Calls,
        topics: tuple[str, ...],
        *,
        index: int,
        namespace: str,
        details: bool = False,
    ) -> None:
        parameters: dict[str, Any] = {"topic": topics}
        parameters |= written_out(namespace=namespace, details=details)
        self._place = _Place(calls, parameters, index)
        self._following: AsyncGenerator[EventsStreamed, None] | None = None

    @property
    def next_index(self) -> int:
        """Return where it goes on."""
        return self._place.next_index

    def __aiter__(self) -> Self:
        """Return itself."""
        return self

    async def __anext__(self) -> EventsStreamed:
        """Return what happened next, once something has."""
        if self._following is None:
            self._following = self._place.follow()
        try:
            return await anext(self._following)
        except BaseException:
            self._following = None
            raise

    async def close(self) -> None:
        """Let go of the connection; the stream can be gone on with all the same."""
        following, self._following = self._following, None
        if following is not None:
            await following.aclose()


class _Place:
    """Where a stream is, and the way on from there.

    It does not know the stream: who breaks off a loop over one has nobody left who knows
    it, and so its connection is closed at once.
    """

    def __init__(self, calls: Calls, parameters: dict[str, Any], index: int) -> None:
        self.next_index = index
        self._calls = calls
        self._parameters = parameters
        self._gap_count = 0

    async def follow(self) -> AsyncGenerator[EventsStreamed, None]:
        """Go from server to server; what breaks off is gone on with elsewhere."""
        while True:
            has_begun = False
            try:
                async for happened in self._ask_one():
                    has_begun = True
                    if happened is not None:
                        yield happened
            except UnreachableError:
                if not has_begun:
                    raise
            if not has_begun:
                raise UnreachableError("an event stream ended before it began")

    async def _ask_one(self) -> AsyncGenerator[EventsStreamed | None, None]:
        """Yield what one server says, `None` for what need not be passed on."""
        request = Request(
            method="GET",
            path=_STREAM,
            parameters={**self._parameters, "index": str(self.next_index)},
            repeat=Repeat.HARMLESS,
            timeout_s=SILENCE_S_MAX,
        )
        async with await self._calls.stream(request) as response:
            address = self._calls.address
            async for line in _lines(response):
                if line.error or (line.gap and self._may_be_elsewhere()):
                    yield None
                    break
                if line.gap or line.events:
                    self.next_index = line.index + 1
                    self._gap_count = 0
                    yield line
                else:
                    yield None
            self._calls.move_on(address)

    def _may_be_elsewhere(self) -> bool:
        """Say whether there is a server that was not asked yet for what is missing."""
        self._gap_count += 1
        return self._gap_count < len(self._calls.addresses)


async def _lines(
    response: aiohttp.ClientResponse,
) -> AsyncGenerator[EventsStreamed, None]:
    """Yield whole lines, however they arrive."""
    pieces: list[bytes] = []
    byte_count = 0
    async for piece in response.content.iter_any():
        *ends, rest = piece.split(b"\n")
        for end in ends:
            yield _decoded(b"".join((*pieces, end)))
            pieces, byte_count = [], 0
        pieces.append(rest)
        byte_count += len(rest)
        if byte_count > LINE_BYTES_MAX:
            raise ResponseError(200, f"a line of more than {LINE_BYTES_MAX} bytes")


def _decoded(line: bytes) -> EventsStreamed:
    try:
        return msgspec.json.decode(line, type=EventsStreamed, dec_hook=from_json_value)
    except msgspec.MsgspecError as error:
        raise ResponseError(200, f"unexpected line: {error}") from error
