"""Pings the sockets of agents, and reports their answers to the leader as signs of life.

The server pings, rather than each agent, so that the answers arrive in bursts. A burst costs far
less than waking up once for each answer.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from nodestate.clock import Clock
from nodestate.errors import NodestateError
from nodestate.model.liveness import Ping, ping_interval_s
from nodestate.model.node import NodeKey
from nodestate.model.outcome import SignsAnswer, SignsOfLife
from nodestate.rpc.connection import Connection
from nodestate.server.calls.caller import Backend, ask_leader
from nodestate.server.calls.waiting import is_fresh

TICK_S: Final = 0.25
REPORT_S_MAX: Final = 1.0
ANSWER_S_MAX: Final = 5.0
"""The maximum time that an agent's answer to a ping may take.

A slower answer is dropped: it may have waited in a buffer while this process was frozen.
"""
PINGS_PER_TURN_MAX: Final = 256
"""The limit on the number of pings in one turn of the event loop.

After a stall all pings are due at once, and sending them in one turn would cause the next stall.
"""


@dataclass(slots=True, eq=False)
class _Socket:
    """One agent's connection, and the state of the latest ping over it."""

    key: NodeKey
    secret_sha256: bytes
    connection: Connection
    asked_s: float = 0.0
    is_answered: bool = True
    is_counted: bool = False


class Signs:
    """Pings the agents' WebSockets on this server, and tells the leader which agents answer.

    Such an answer is a sign of life, which the leader may count as a heartbeat.
    """

    def __init__(self) -> None:
        self._new: list[tuple[NodeKey, bytes, Connection]] = []
        self._has_new = asyncio.Event()
        self._turns: deque[tuple[float, _Socket]] = deque()
        """When each socket's next ping is due, in the order in which they were queued."""
        self._answered: list[tuple[_Socket, float]] = []
        """The sockets that have answered since the last report, and when each was pinged."""

    def add(self, key: NodeKey, secret_sha256: bytes, connection: Connection) -> None:
        """Start pinging an agent's connection; the pings end when the connection closes."""
        self._new.append((key, secret_sha256, connection))
        self._has_new.set()

    async def run(self, backend: Backend) -> None:
        """Wait for the first socket, then ping and report until cancelled.

        The reports go on even without any answers: an empty report shows the leader that this
        server has not stalled.
        """
        await self._has_new.wait()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._report(backend))
            while True:
                due = self._take_due(backend.clock)
                self._ping(backend, due)
                may_have_more = len(due) >= PINGS_PER_TURN_MAX
                await backend.clock.sleep(0 if may_have_more else TICK_S)

    def _take_due(self, clock: Clock) -> list[_Socket]:
        """Return the sockets to ping now: all new ones, and those whose interval has passed.

        The latter are added only until the list has `PINGS_PER_TURN_MAX` sockets.
        """
        due = [_Socket(*fields) for fields in self._new]
        self._new = []
        for socket in due:
            hear = partial(self._hear, socket, clock.monotonic_s)
            socket.connection.session.on_pong = hear
        until_s = clock.monotonic_s() + TICK_S / 2
        while self._turns and len(due) < PINGS_PER_TURN_MAX:
            due_s, socket = self._turns[0]
            if due_s > until_s:
                break
            self._turns.popleft()
            due.append(socket)
        return due

    def _ping(self, backend: Backend, due: list[_Socket]) -> None:
        """Ping the sockets and queue their next pings; forget closed ones.

        An agent that has not answered its last ping gets no further ping until it does. An agent is
        also skipped while its node is gone, has another secret, or lacks `shows_life`. If this
        server's replica fails `is_fresh`, the sockets are closed instead.
        """
        state = backend.view.state()
        now_s = backend.clock.monotonic_s()
        # If this server is cut off from the cluster, the other servers cannot reach its agents
        # through it. So it closes their sockets, and the agents connect elsewhere. Only sockets
        # that are due are closed, so one slow election does not make the whole fleet reconnect.
        is_cut_off = not is_fresh(backend)
        interval_s = ping_interval_s(len(state.ordinary_nodes))
        if_counted = Ping(interval_s, is_counted=True).value
        if_not_counted = Ping(interval_s, is_counted=False).value
        for socket in due:
            connection = socket.connection
            node = state.ordinary_nodes.get(socket.key)
            if is_cut_off:
                connection.abort()
            if connection.closed.is_set():
                # The callback refers to the connection, which would be left in a cycle.
                connection.session.on_pong = lambda _: None
                continue
            self._turns.append((now_s + interval_s, socket))
            # A purged node's id may be another machine's by now, with another secret.
            is_own = state.node_secrets.get(socket.key) == socket.secret_sha256
            if socket.is_answered and is_own and node is not None and node.shows_life:
                connection.session.ping(
                    if_counted if socket.is_counted else if_not_counted
                )
                connection.flush()
                socket.asked_s = now_s
                socket.is_answered = False
                socket.is_counted = False

    def _hear(
        self, socket: _Socket, monotonic_s: Callable[[], float], value: int
    ) -> None:
        """Note an agent's answer to a ping for the next report, if it is within `ANSWER_S_MAX`."""
        if not value or socket.is_answered:  # 0 answers the connection's own keep-alive
            return
        socket.is_answered = True
        if monotonic_s() - socket.asked_s <= ANSWER_S_MAX:
            self._answered.append((socket, socket.asked_s))

    async def _report(self, backend: Backend) -> None:
        """Each tick, send the leader the nodes that have answered, and note which it counted.

        A report that fails is not repeated, since newer signs follow.
        """
        while True:
            await backend.clock.sleep(TICK_S)
            answered = self._answered
            self._answered = []
            keys = tuple(socket.key for socket, _ in answered)
            question = SignsOfLife(backend.config.name, keys)
            with suppress(NodestateError):
                answer = await ask_leader(backend, question, deadline_s=REPORT_S_MAX)
                counted = set(answer.counted if isinstance(answer, SignsAnswer) else ())
                for socket, asked_s in answered:
                    # If a newer ping has been sent meanwhile, confirm nothing: the agent would
                    # take the confirmation for its answer to that newer ping.
                    socket.is_counted = (
                        socket.asked_s == asked_s and socket.key in counted
                    )
