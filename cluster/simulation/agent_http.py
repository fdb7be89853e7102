"""Carries HTTP between real agents and simulated servers in memory.

The agent's real HTTP client and the servers' real routes run; only the sockets are replaced.
"""

import asyncio
import math
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any, Final
from urllib.parse import urlencode

from multidict import CIMultiDict

from cluster.checkers.raft import NO_SURPRISE
from cluster.simulation.agent_rpc import new_router
from cluster.simulation.agent_socket import AgentEnd, End, Message, carry
from cluster.simulation.sender import DirectCall, ask_blocking
from cluster.simulation.servers import SimulatedCluster, SimulatedServer
from cluster.workload.operations import Partition
from nodestate.agents.links import HttpLink
from nodestate.client.messages import Repeat, Reply, Request
from nodestate.client.nodes import Agents, Nodes
from nodestate.client.transport import ONCE, Transport
from nodestate.clock import Clock, IdSource
from nodestate.errors import OutcomeUnknownError, ResponseError, UnreachableError
from nodestate.server.api.middleware import Middleware
from nodestate.server.api.replies import StreamReply, UpgradeReply
from nodestate.wire.nodes import INDEX_CLUSTER_HEADER

RETRANSMIT_S: Final = 0.5
CLIENT_HEADERS: Final = {"Accept": "*/*", INDEX_CLUSTER_HEADER: "*"}
"""The headers by which servers know `nodestate.client`. Its real connections add them to each
request."""


@dataclass
class _Connection:
    """The connection of one request; `fin_s` is when the agent's FIN reaches the server."""

    has_arrived: bool = False
    fin_s: float = math.inf


class HttpPorts:
    """The HTTP ports of the simulated servers, which pass requests through the real middleware.

    So permissions are checked, and errors are answered, as on a real port.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self._middleware: dict[SimulatedServer, Any] = {}

    def addresses(self) -> dict[str, str]:
        """Return the name of the server at each address."""
        return {
            "http://"
            + next((x.http for x in one.servers if x.name == name), one.http): name
            for name, one in self.cluster.configs.items()
        }

    async def answer(
        self, server: SimulatedServer, request: Request, is_gone: Callable[[], bool]
    ) -> Reply:
        reply = await self._handle(server, request, is_gone)
        body = reply.body.plain
        if isinstance(reply, StreamReply):
            body = b"".join([piece async for piece in reply.pieces])
        lines = (line.partition(": ") for line in reply.headers.decode().splitlines())
        return Reply(reply.status, CIMultiDict([line[::2] for line in lines]), body)

    async def upgrade(
        self, server: SimulatedServer, request: Request, end: End
    ) -> None:
        """Serve a WebSocket until it closes; if the route refuses, send the HTTP status instead."""
        reply = await self._handle(server, request, lambda: False, socket=end)
        if isinstance(reply, UpgradeReply):
            await reply.run()
        else:
            end.leaving.put_nowait(Message(reply.status))

    async def _handle(
        self,
        server: SimulatedServer,
        request: Request,
        is_gone: Callable[[], bool],
        **more: End,
    ) -> Any:
        middleware = self._middleware.get(server) or self._open(server)
        query, body = urlencode(request.parameters, doseq=True), request.body or b""
        assert isinstance(body, bytes)
        _, place = middleware._find(request.path)  # noqa: SLF001  the lab uses internals
        call: Any = DirectCall(
            server,
            place.id_text,
            query,
            request.path,
            request.method,
            body,
            is_gone=is_gone,
        )
        call.request.headers = CIMultiDict({**CLIENT_HEADERS, **request.headers})
        route = place.resource.by_method[request.method]
        vars(call.request).update(more)
        return await middleware._answer(call, route)  # noqa: SLF001  as above

    def _open(self, server: SimulatedServer) -> Any:
        def blame(_: object, route: Any, error: Exception) -> None:
            self.cluster.judge.blame(NO_SURPRISE, f"{route.name} raised {error!r}")

        server.services.agents = router = new_router(server)
        server.spawner.spawn(router.signs.run(server.services), name="signs of life")
        self._middleware[server] = Middleware(server.services)
        self._middleware[server]._log_defect = blame  # noqa: SLF001  as above
        return self._middleware[server]


class Uplink:
    """One simulated machine's network connections to the servers.

    `partitions` holds the partitions that currently affect the machine. `on_reply` is called with
    the address, the request, its reply, and the time at which the request was sent. `on_counted` is
    called with the time at which the agent answered a ping, if that answer restarted the node's
    heartbeat TTL.
    """

    def __init__(
        self, ports: HttpPorts, rng: random.Random, struck: Counter[str]
    ) -> None:
        self.partitions: list[Partition] = []
        self.everywhere: dict[str, str] = {}
        self.on_reply: Callable[[str, Request, Reply, float], None] = lambda *_: None
        self.on_counted: Callable[[float], None] = lambda _: None
        self.on_socket: Callable[[], None] = lambda: None
        self._power_loss_count = 0
        self._sockets: list[End] = []
        self._under_way: dict[asyncio.Task[Reply], bool] = {}
        """The requests in flight, each mapped to whether it is a blocking query."""
        self._ports = ports
        self._rng = rng
        self._struck = struck

    def link(
        self, address: str, join_secret: Callable[[], str], clock: Clock, ids: IdSource
    ) -> HttpLink:
        connections: Any = self
        calls = Transport(connections, [address], ONCE, clock=clock, ids=ids)
        client: Any = SimpleNamespace(
            addresses=[address],
            agents=Agents(calls),
            nodes=Nodes(calls),
            _calls=calls,
            stay_with=lambda _: None,
        )
        return HttpLink(client, join_secret)

    def close_idle(self) -> None:
        """Do nothing: each request here has a connection of its own."""

    async def send(self, address: str, request: Request) -> Reply:
        cluster = self._ports.cluster
        sent_s = cluster.loop.time()
        connection, power_loss_count = _Connection(), self._power_loss_count
        # A request that has left still arrives when its agent has given up or ended.
        asking = asyncio.create_task(
            self._ask(address, request, connection), context=Context()
        )
        self._under_way[asking] = bool(request.wait_s) or "wait" in request.parameters
        asking.add_done_callback(self._under_way.pop, context=Context())
        try:
            async with asyncio.timeout(request.timeout_s + request.wait_s):
                reply = await asyncio.shield(asking)
        except TimeoutError, ConnectionError, OutcomeUnknownError:
            is_open = request.repeat is not Repeat.HARMLESS
            failure = OutcomeUnknownError if is_open else UnreachableError
            raise failure(f"no answer from {address}") from None
        finally:
            # An agent that gives up a write closes the connection. The FIN counts only where it is
            # sure to arrive: from a machine with power, and either on a sound link, or together
            # with a request that the network still holds.
            is_link_sound = not self.faults(self._ports.addresses().get(address, ""))
            if (
                request.method != "GET"
                and power_loss_count == self._power_loss_count
                and (is_link_sound or not connection.has_arrived)
            ):
                connection.fin_s = cluster.loop.time() + cluster.network.delay_s_max
        self.on_reply(address, request, reply, sent_s)
        return reply

    async def _ask(
        self, address: str, request: Request, connection: _Connection
    ) -> Reply:
        server = await self._reach(address)
        connection.has_arrived = True
        loop = self._ports.cluster.loop
        answering = self._ports.answer(
            server, request, lambda: loop.time() >= connection.fin_s
        )
        reply = await ask_blocking(server, answering)
        await self._travel(server.server_id, "refused", "unanswered")
        return reply

    async def _reach(self, address: str) -> SimulatedServer:
        name = self._ports.addresses().get(address, "")
        is_held_up = "silent" in self.faults(name)
        power_loss_count = self._power_loss_count
        await self._travel(name, "refused")
        if is_held_up and power_loss_count != self._power_loss_count:
            raise ConnectionResetError  # a machine without power retransmits nothing
        server = self._ports.cluster.running(self._ports.addresses().get(address, ""))
        if server is None:
            raise UnreachableError(f"no connection to {address}")
        return server

    def hang_up(self, *, has_power_loss: bool = False) -> None:
        """Cancel the blocking queries of an agent that has ended, and close its WebSockets.

        After a power loss the WebSockets are not closed, so the servers are not told.
        """
        if has_power_loss:
            self._power_loss_count += 1
        for asking, is_blocking in self._under_way.items():
            if is_blocking:
                asking.cancel()
        for end in () if has_power_loss else self._sockets:
            end.hang_up()
        self._sockets = []

    async def socket(self, address: str, request: Request) -> End:
        """Open a WebSocket to a server, and return the agent's end.

        The socket carries only pings and disks: the lab calls an agent's allocations directly.
        """
        near, far, status = AgentEnd(self.on_counted), End(), None
        name = self._ports.addresses().get(address, "")

        async def serve() -> None:
            with suppress(ConnectionError, OutcomeUnknownError, UnreachableError):
                server = await self._reach(address)
                await ask_blocking(server, self._ports.upgrade(server, request, far))
            far.hang_up()

        self._sockets = [near, *(one for one in self._sockets if not one.is_closed)]
        carry(near, far, partial(self._travel, name, "refused"))
        carry(far, near, partial(self._travel, name, "refused", "unanswered"))
        self._ports.cluster.loop.create_task(serve(), context=Context())
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(request.timeout_s):
                    status = (await near.receive()).data
        finally:
            if status != HTTPStatus.SWITCHING_PROTOCOLS:
                near.hang_up()
        if status == HTTPStatus.SWITCHING_PROTOCOLS:
            self._struck["sockets opened"] += 1
            self.on_socket()
            return near
        if isinstance(status, int):
            raise ResponseError(status, f"no WebSocket at {address}")
        raise UnreachableError(f"no answer from {address}")

    def faults(self, server: str) -> list[str]:
        """Return the kinds of partition that keep the machine from a server."""
        return [x.how for x in self.partitions if not x.servers or server in x.servers]

    async def _travel(self, server: str, *breaking: str) -> None:
        await asyncio.sleep(
            self._rng.random() * self._ports.cluster.network.delay_s_max
        )
        if "silent" in self.faults(server):
            is_whole = any(not one.servers for one in self.partitions)
            whom = "a partition" if is_whole else "one server's link"
            self._struck[f"messages held up by {whom}"] += 1
        while "silent" in self.faults(server):  # noqa: ASYNC110  TCP retransmits too
            await asyncio.sleep(RETRANSMIT_S)
        if any(one in breaking for one in self.faults(server)):
            self._struck["messages lost in a partition"] += 1
            raise ConnectionResetError
