"""Faults that break a client's view of the cluster: its connections, watches and indexes.

A watch is a blocking query or an event stream. The proxies inject these faults.
"""

import asyncio
from dataclasses import dataclass, field
from typing import Final, override

from nodestate.testing.proxy import HELD_BYTES_MAX, Exchange, Passage, ProxyFault

_OK: Final = (b"HTTP/1.0 200", b"HTTP/1.1 200")


class Cut(ProxyFault):
    """A fault that closes all open connections, and each new connection at once."""

    name = "cut"

    @override
    def strike(self, passage: Passage) -> None:
        passage.client.close()

    @override
    def on_connection(self, passage: Passage) -> None:
        passage.client.close()


@dataclass(eq=False, kw_only=True)
class Stall(ProxyFault):
    """A fault that silences the open watches, and closes their connections when it ends."""

    name = "stall"
    _clients: list[asyncio.StreamWriter] = field(default_factory=list, repr=False)

    @override
    def strike(self, passage: Passage) -> None:
        if passage.exchange.is_open_watch:
            self.silence(passage)

    def silence(self, passage: Passage) -> None:
        passage.is_stalled = True
        self._clients.append(passage.client)

    @override
    async def end(self) -> None:
        await super().end()
        for client in self._clients:
            client.close()


class NewIndex(ProxyFault):
    """A fault that closes the open watches, and has the proxy raise the indexes in answers."""

    name = "new_index"
    shifts_indexes = True

    @override
    def strike(self, passage: Passage) -> None:
        if passage.exchange.is_open_watch:
            passage.client.close()


@dataclass(eq=False, kw_only=True)
class Stale(ProxyFault):
    """A fault that gives one read with the parameter `stale` an outdated answer.

    It records the first answer to each such read. Once `is_due` is set, the first of those reads
    that is open or comes again gets its recorded answer.
    """

    name = "stale"
    is_due: bool = False
    room_bytes: int = HELD_BYTES_MAX
    """How many more bytes of answers may be kept."""
    _first_reads: dict[str, Exchange] = field(default_factory=dict, repr=False)
    """The reads whose answers are recorded, by their `Exchange.subject`."""

    @override
    def on_answer(self, exchange: Exchange, piece: bytes) -> None:
        """Record the first answer with status 200 to each distinct stale read, except streams.

        An answer that exceeds `room_bytes` is dropped, and no later one is kept.
        """
        if exchange.is_stale and not exchange.is_stream and piece.startswith(_OK):
            self._first_reads.setdefault(exchange.subject, exchange)
        if self._first_reads.get(exchange.subject) is exchange:
            exchange.kept += piece
            self.room_bytes -= len(piece)
            if self.room_bytes < 0:
                self._first_reads.pop(exchange.subject).kept.clear()

    @override
    def strike(self, passage: Passage) -> None:
        exchange = passage.exchange
        first = self._first_reads.get(exchange.subject)
        if first and self.is_due and exchange.is_open and not self.hits:
            self.hits.append(f"{exchange.method} {exchange.path}")
            answer = bytes(first.kept)
            passage.send(answer.replace(b"\n", b"\nConnection: close\r\n", 1))
            passage.client.close()
            self.ended.set()

    @override
    def on_request(self, passage: Passage) -> None:
        self.strike(passage)
