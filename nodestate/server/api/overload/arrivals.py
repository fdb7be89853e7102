"""Queues new connections as bare sockets, before TLS and aiohttp spend any time on them.

A client that times out opens a new connection, and setting a connection up costs more than most
requests. If connections waited in the kernel's backlog instead, they would be set up in the order
of arrival, after their callers have left.
"""

import asyncio
import select
import socket
from collections import Counter
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, Protocol

from nodestate.clock import Clock
from nodestate.server.api.overload.absence import YOUNG_S
from nodestate.server.api.overload.queues import FairQueue
from nodestate.server.calls.handshakes import HANDSHAKES_PER_ITERATION_MAX

SET_UP_PER_ITERATION_MAX: Final = 32
SET_UP_PER_BUSY_ITERATION_MAX: Final = 2
"""The maximum number of connections that are set up in one event loop iteration while any queue is
too long. More connections would only make that queue longer."""
URGENT_PER_SWEEP_MAX: Final = 128
"""How many connections with a heartbeat may skip the queue in one sweep. A proxy can open more such
connections than a busy server's event loop has iterations."""
SWEEPS_APART_S: Final = 0.4
OVERDUE_S: Final = 2.0
"""After this wait, newer connections go first: a proxy may hide that the caller has left."""
HELLOS_IN_ORDER_MAX: Final = 256
"""With more TLS connections in the queue, newer ones go first at once. Answering a thousand
ClientHellos takes seconds, and their clients may never go on."""
WAIT_S_MAX: Final = 30.0
BLIND_WAIT_S_MAX: Final = 3.0
"""How long a connection may wait on systems without `POLLRDHUP`, in place of `WAIT_S_MAX`. On those
systems an unread request hides a hang-up."""
OVER_LIMIT_MAX: Final = 1024
"""How many connections over a limit may wait to be refused; further connections are closed."""
PEEKED_BYTES: Final = 4096
POLLRDHUP: Final[int] = getattr(select, "POLLRDHUP", 0)

_PEEK: Final = int(socket.MSG_PEEK | socket.MSG_DONTWAIT)
_RESET: Final = select.POLLHUP | select.POLLERR
_OVER_LIMIT: Final = "over the limit"
"""Used as the address of a connection that is over a limit, and so counts towards no limit."""


class PeekedKind(Hashable, Protocol):
    """The kind of a request, as judged from its first bytes.

    This stands in for `request_kinds.RequestKind`. Importing that module here would make an import
    cycle through the routes.
    """

    @property
    def is_urgent(self) -> bool: ...


class RequestGates(Protocol):
    """What `Arrivals` asks the middleware: whether requests are piling up, and a request's kind."""

    def is_overloaded(self) -> bool: ...

    def kind_of_start(self, start: bytes) -> PeekedKind: ...


@dataclass(slots=True, eq=False)
class _Arrival:
    socket: socket.socket
    address: str
    tls: dict[str, Any]
    new_protocol: Callable[[], asyncio.Protocol]
    connected_s: float
    accepted_s: float
    is_sorted: bool = False


class Arrivals:
    """Holds accepted sockets in a `FairQueue`, and sets a few up in each event loop iteration.

    `busy_answer` is the HTTP response for a connection that has waited too long.
    """

    def __init__(self, clock: Clock, gates: RequestGates, busy_answer: bytes) -> None:
        self._now_s = clock.monotonic_s
        self._loop = asyncio.get_running_loop()
        self._gates = gates
        self._busy_answer = busy_answer
        self._queue: FairQueue[_Arrival] = FairQueue(self._now_s)
        self.counts: Counter[str] = Counter()
        """The number of waiting connections from each address."""
        self._setting_up: set[asyncio.Task[None]] = set()
        self._next_iteration: asyncio.Handle | None = None
        self._swept_s = 0.0
        self.is_stopping = False

    @property
    def count(self) -> int:
        """Return how many waiting connections count towards the limit."""
        return len(self._queue.waiting) - self.counts[_OVER_LIMIT]

    @property
    def is_empty(self) -> bool:
        return not self._queue.waiting and not self._setting_up

    def add(
        self,
        accepted: socket.socket,
        address: str | None,
        tls: dict[str, Any],
        new_protocol: Callable[[], asyncio.Protocol],
        connected_s: float,
    ) -> None:
        """Queue an accepted socket. `address` is `None` if the connection is over a limit."""
        if address is None:
            address = _OVER_LIMIT
            if self.counts[address] >= OVER_LIMIT_MAX:
                accepted.close()
                return
        self.counts[address] += 1
        arrival = _Arrival(
            accepted, address, tls, new_protocol, connected_s, self._now_s()
        )
        self._queue.add(arrival, address)
        if self._next_iteration is None:
            self._swept_s = self._now_s()
            self._next_iteration = self._loop.call_soon(self._set_up_some)

    def turn_all_away(self) -> None:
        for arrival in [*self._queue.waiting]:
            self._turn_away(arrival)

    async def close(self) -> None:
        """Close the connections that have not finished their TLS handshakes."""
        if self._setting_up:
            # A task that never began would leave its socket open.
            await asyncio.sleep(0)
        for task in self._setting_up:
            task.cancel()
        await asyncio.gather(*self._setting_up, return_exceptions=True)

    def _set_up_some(self) -> None:
        self._next_iteration = None
        queue = self._queue
        if self._now_s() - self._swept_s >= SWEEPS_APART_S:
            self._sweep()
        # Either all connections have TLS, or none has.
        has_tls = any(one.tls for one in islice(queue.waiting, 1))
        count = HANDSHAKES_PER_ITERATION_MAX if has_tls else SET_UP_PER_ITERATION_MAX
        if not self.is_stopping and (queue.is_too_long or self._gates.is_overloaded()):
            count = SET_UP_PER_BUSY_ITERATION_MAX
        for _ in range(min(count, len(queue.waiting))):
            self._begin(queue.take())
        if queue.waiting:
            self._next_iteration = self._loop.call_soon(self._set_up_some)

    def _begin(self, arrival: _Arrival) -> None:
        self._uncount(arrival)
        task = self._loop.create_task(self._set_up(arrival))
        self._setting_up.add(task)
        task.add_done_callback(self._setting_up.discard)

    async def _set_up(self, arrival: _Arrival) -> None:
        # The client may have gone or fail its TLS handshake; the transport closes the socket.
        with suppress(OSError):
            await self._loop.connect_accepted_socket(
                arrival.new_protocol, arrival.socket, **arrival.tls
            )

    def _sweep(self) -> None:
        """Go through the waiting connections, and drop those whose callers have left.

        A connection that has waited too long is turned away. The others are queued by their kind of
        request, and urgent requests skip the queue.
        """
        now_s = self._swept_s = self._now_s()
        oldest_s = now_s - (WAIT_S_MAX if POLLRDHUP else BLIND_WAIT_S_MAX)
        poll = select.poll()
        for arrival in self._queue.waiting:
            poll.register(arrival.socket, POLLRDHUP)
        events_of = dict(poll.poll(0))
        urgent = []
        for arrival in [*self._queue.waiting]:
            events = events_of.get(arrival.socket.fileno(), 0)
            is_old = now_s - arrival.connected_s >= YOUNG_S
            if events & _RESET or (events & POLLRDHUP and is_old):
                self._drop(arrival)
            elif arrival.accepted_s < oldest_s:
                self._turn_away(arrival)
            elif not arrival.is_sorted and not arrival.tls:
                kind = self._sort(arrival)
                if kind is not None and kind.is_urgent:
                    urgent.append(arrival)
            elif now_s - arrival.accepted_s > OVERDUE_S or (
                arrival.tls and len(self._queue.waiting) > HELLOS_IN_ORDER_MAX
            ):
                self._queue.note_overdue(arrival)
        for arrival in urgent[:URGENT_PER_SWEEP_MAX]:
            self._queue.remove(arrival)
            self._begin(arrival)

    def _sort(self, arrival: _Arrival) -> PeekedKind | None:
        """Peek at the request, queue the connection by address and kind, and return the kind.

        Each kind of request needs its own turns, because behind a proxy all clients have one
        address. Returns `None` if nothing can be read yet.
        """
        try:
            start = arrival.socket.recv(PEEKED_BYTES, _PEEK)
        except OSError:  # mostly: the request has not arrived yet
            return None
        kind = self._gates.kind_of_start(start)
        arrival.is_sorted = True
        self._queue.remove(arrival)
        self._queue.add(arrival, (arrival.address, kind))
        return kind

    def _turn_away(self, arrival: _Arrival) -> None:
        """Close a waiting connection, after answering that nothing was done.

        A TLS client gets no answer, and needs none: it has sent no request yet.
        """
        if not arrival.tls:
            with suppress(OSError):
                arrival.socket.send(self._busy_answer, socket.MSG_DONTWAIT)
                # Closing with unread data may discard the answer.
                arrival.socket.recv(1 << 18, socket.MSG_DONTWAIT)
        self._drop(arrival)

    def _drop(self, arrival: _Arrival) -> None:
        self._queue.give_up(arrival)
        self._uncount(arrival)
        arrival.socket.close()

    def _uncount(self, arrival: _Arrival) -> None:
        self.counts[arrival.address] -= 1
        if not self.counts[arrival.address]:
            del self.counts[arrival.address]
