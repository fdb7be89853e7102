"""The WebSocket that an agent keeps open to one server.

The server sends its calls to the agent over it, and pings whose answers are signs of life.
"""

import asyncio
import math
from collections.abc import Callable, Coroutine
from typing import Final, override

import structlog

from nodestate.agents.agent import NodeAgent
from nodestate.agents.links import PROBE_S_MAX, HttpLink
from nodestate.agents.servers import View
from nodestate.clock import Clock, IdSource
from nodestate.errors import NodestateError, is_temporary
from nodestate.model.liveness import Ping
from nodestate.rpc.connection import Connection, MemoryBudget, Stream
from nodestate.rpc.websocket import carry

BUFFERED_BYTES_MAX: Final = 256 << 20
RECONNECT_S_MIN: Final = 0.25
RECONNECT_S_MAX: Final = 10.0
PING_EVERY_S: Final = 1.0
"""The ping interval that is assumed until a server names one."""
STEP_S: Final = 0.5
SILENT_STEPS: Final = 3
"""How many steps of `STEP_S` the agent waits for the answer to its own ping.

The wait is counted in steps so that a stall of the agent, however long, uses up only one.
"""

Serve = Callable[[Stream], Coroutine[object, object, None]]

log = structlog.get_logger()


class _Socket(Connection):
    """The connection to the agent's current server, which notices when that server is silent.

    If the server's ping is overdue, the agent pings the server. If that gets no answer either,
    the server is marked as silent in the `View`.
    """

    def __init__(
        self, agent: NodeAgent, view: View[HttpLink], serve: Serve | None, clock: Clock
    ) -> None:
        def on_stream(stream: Stream) -> None:
            if serve:
                self.calls.create_task(serve(stream))
            else:
                stream.close()

        super().__init__(on_stream, MemoryBudget(BUFFERED_BYTES_MAX), is_client=True)
        self.calls = asyncio.TaskGroup()
        self.session.on_ping = self._note_ping
        self._agent = agent
        self._view = view
        self._link = view.home
        self._clock = clock
        self._interval_s = PING_EVERY_S
        self._answered_s = -math.inf
        self._step_count = 0
        self.timer = clock.call_later(PING_EVERY_S + STEP_S, self._count_silent_step)

    @property
    def is_silent(self) -> bool:
        return self._step_count > SILENT_STEPS

    @override
    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if self.is_silent:
            # The server was marked as silent, but has now sent data again.
            self._view.silent.pop(self._link, None)
            self._view.back_s = self._clock.monotonic_s()
            self._agent.note_socket(is_open=True)
        self.timer.cancel()
        self.timer = self._clock.call_later(
            self._interval_s + STEP_S, self._count_silent_step
        )
        self._step_count = 0
        # If the agent has moved to another server, close as soon as no call is under way.
        if self._view.home is not self._link and not self.session.streams:
            self.abort()

    def _note_ping(self, value: int) -> None:
        """Note a server's ping, whose `value` says when the next ping is due.

        If `value` also says that the leader took the answer to the previous ping for a heartbeat,
        the agent counts its TTL from the time of that answer.
        """
        ping = Ping.of(value)
        if ping.is_counted:
            self._agent.note_counted(self._answered_s)
        self._interval_s = ping.interval_s or self._interval_s
        self._answered_s = self._clock.monotonic_s()

    def _count_silent_step(self) -> None:
        """Count one more step without data from the server.

        The first step pings the server. `SILENT_STEPS` later the server is marked as silent.
        After that, the connection is closed as soon as the agent has a server that answers.
        """
        self._step_count += 1
        self.timer = self._clock.call_later(STEP_S, self._count_silent_step)
        if self._step_count == 1:
            self.session.ping()
            self.flush()
        elif self._step_count == SILENT_STEPS + 1:
            if self._view.may_be_balanced:
                self._link.close_idle()
            self._view.leave(self._link)
            self._agent.note_socket(is_open=False)
        elif self.is_silent and self._view.has_home:
            self.abort()


async def keep_socket(
    agent: NodeAgent,
    view: View[HttpLink],
    serve: Serve | None,
    clock: Clock,
    ids: IdSource,
) -> None:
    """Keep a socket open to one of the servers, reconnecting with back-off until cancelled.

    `serve` handles each call from a server; if it is `None`, such calls are closed at once.

    A server that refuses the socket is still used for heartbeats, and the attempts go on: a
    proxy may not pass WebSockets.
    """
    pause_s = RECONNECT_S_MIN
    failure_count = 0
    has_warned = False
    while True:
        good = view.good()
        # Each server is tried twice, so a single failure does not move the node to another.
        link = good[failure_count // 2 % len(good)]
        try:
            # The time limit grows with the pause, in case all servers are slow.
            async with link.connect(agent.identity, PROBE_S_MAX + pause_s) as socket:
                pause_s = RECONNECT_S_MIN
                failure_count = 0
                has_warned = False
                if serve:
                    log.info("connected for logs, files and stats", server=link.address)
                view.settle(link)
                agent.note_socket(is_open=True)
                connection = _Socket(agent, view, serve, clock)
                try:
                    async with connection.calls:
                        await carry(socket, connection)
                finally:
                    connection.timer.cancel()
                    if connection.is_silent:
                        view.begin_anew(link)
                    agent.note_socket(is_open=False)
        except (NodestateError, TimeoutError) as error:
            if is_temporary(error) or isinstance(error, TimeoutError):
                view.is_doubted.set()
            failure_count += 1
            pause_s = min(pause_s * 2, RECONNECT_S_MAX)
            keeps_failing = pause_s == RECONNECT_S_MAX
            if keeps_failing and serve and not has_warned and not agent.is_removed:
                log.warning("logs cannot be read through servers", error=repr(error))
                has_warned = True
        await clock.sleep(pause_s * (0.5 + ids.jitter()) / len(good))
