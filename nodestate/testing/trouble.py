"""What a tool meets when its servers are in trouble: silence, refusals and torn answers.

The proxies imitate the trouble. Breaking the servers themselves would add an election, and hit the
simulated agents too.
"""

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final, override
from weakref import WeakSet

from nodestate.testing.proxy import (
    EVENTS,
    HEAD_END,
    AimedFault,
    Exchange,
    Passage,
    plain_answer,
)
from nodestate.testing.watch_faults import Stall
from nodestate.wire.problems import NO_LEADER

NO_LEADER_ANSWER: Final = plain_answer(503, NO_LEADER, {"X-Nodestate-Outcome": "none"})

_OF_ONE_SERVER: Final = re.compile(r"/v1/(agent/(?!health)|status/(?!leader)|metrics)")
_EVENT_LINE: Final = re.compile(rb"(?m)^.*%b.*" % EVENTS)


def needs_leader(exchange: Exchange) -> bool:
    """Say whether a server without a leader would refuse the request."""
    return not (exchange.skips_leader or _OF_ONE_SERVER.match(exchange.path))


@dataclass(eq=False, kw_only=True)
class Silence(Stall):
    """A fault under which one server answers nothing, not even a health check.

    The server never gets the requests: applying them would be the fault `lose_answers`. Their
    connections are closed when the fault ends. `server` is as in `Exchange`.
    """

    name = "pause"
    server: str
    on_give_up: Callable[[Exchange], Awaitable[None]]
    """Called with each unanswered request whose connection the client closes."""

    @override
    def strike(self, passage: Passage) -> None:
        if passage.exchange.server == self.server:
            super().strike(passage)

    @override
    def on_request(self, passage: Passage) -> None:
        if passage.exchange.server == self.server and not self.ended.is_set():
            self.silence(passage)

    @override
    async def on_leave(self, passage: Passage) -> None:
        if passage.is_stalled:
            await self.on_give_up(passage.exchange)


@dataclass(eq=False, kw_only=True)
class HalfAnswer(AimedFault):
    """A fault that ends a connection in the middle of an answer's body, or of a stream's event."""

    name = "half_answer"
    on_tear: Callable[[Exchange], None] = field(default=lambda _: None, repr=False)
    _passed: WeakSet[Exchange] = field(default_factory=WeakSet, repr=False)
    """The answers that are to stay whole, although more pieces of them may come."""

    @override
    def tear(self, exchange: Exchange, piece: bytes) -> bytes | None:
        if not exchange.method or exchange in self._passed:
            return None
        start = _first_half(piece, exchange)
        if start is None:
            return None
        if not self.takes(exchange):
            if not exchange.is_stream:
                self._passed.add(exchange)
            return None
        self.on_tear(exchange)
        return start


def _first_half(piece: bytes, exchange: Exchange) -> bytes | None:
    """Return a piece of an answer up to the middle of its body or its first event, if it has one."""
    if exchange.is_stream:
        line = _EVENT_LINE.search(piece)
        return line and piece[: (line.start() + line.end()) // 2]
    if piece.startswith(b"HTTP/1.1 100"):
        return None
    body = piece if exchange.status else piece.partition(HEAD_END)[2]
    half = body[: len(body) // 2].rstrip(b"\r\n")
    return piece.removesuffix(body) + half if half else None
