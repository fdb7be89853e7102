"""HTTP between real agents and simulated servers: the real client and routes, no sockets."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from contextvars import Context
from types import SimpleNamespace
from typing import Any, Final
from urllib.parse import urlencode

from multidict import CIMultiDict

from cluster.checkers.raft import NO_SURPRISE
from cluster.simulation.sender import DirectCall, ask_blocking
from cluster.simulation.servers import SimulatedCluster, SimulatedServer
from nodestate.agents.links import HttpLink
from nodestate.api.middleware import Middleware
from nodestate.api.replies import StreamReply
from nodestate.client.nodes import Agents, Nodes
from nodestate.client.transport import ONCE, Repeat, Reply, Request, Transport
from nodestate.clock import Clock, IdSource
from nodestate.errors import OutcomeUnknownError, UnreachableError

RETRANSMIT_S: Final = 0.5


class HttpPorts:
    """The servers' HTTP ports, with permissions and errors as the real ports have them."""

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

    async def answer(self, server: SimulatedServer, request: Request) -> Reply:
        middleware = self._middleware.get(server) or self._open(server)
        query, body = urlencode(request.parameters, doseq=True), request.body or b""
        assert isinstance(body, bytes)
        _, place = middleware._find(request.path)  # noqa: SLF001  the lab is inside
        call: Any = DirectCall(
            server, place.id_text, query, request.path, request.method, body
        )
        call.request.headers = CIMultiDict(request.headers)
        route = place.resource.by_method[request.method]
        reply = await middleware._answer(call, route)  # noqa: SLF001  as above
        body = reply.body.plain
        if isinstance(reply, StreamReply):
            body = b"".join([piece async for piece in reply.pieces])
        lines = (line.partition(": ") for line in reply.headers.decode().splitlines())
        return Reply(reply.status, CIMultiDict([line[::2] for line in lines]), body)

    def _open(self, server: SimulatedServer) -> Any:
        def blame(_: object, route: Any, error: Exception) -> None:
            self.cluster.judge.blame(NO_SURPRISE, f"{route.name} raised {error!r}")

        self._middleware[server] = Middleware(server.services)
        self._middleware[server]._log_defect = blame  # noqa: SLF001  as above
        return self._middleware[server]


class Uplink:
    """A machine's connections to the servers; `partitions` has the kinds that are active."""

    def __init__(
        self, ports: HttpPorts, rng: random.Random, struck: Counter[str]
    ) -> None:
        self.partitions: list[str] = []
        self.everywhere: dict[str, str] = {}
        self.on_reply: Callable[[str, Request, Reply], None] = lambda *_: None
        self._under_way: dict[asyncio.Task[Reply], bool] = {}
        """Says of each request whether it is a blocking query."""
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
            stay_with=lambda _: None,
        )
        return HttpLink(client, join_secret)

    async def send(self, address: str, request: Request) -> Reply:
        # A request that has left still arrives when its agent has given up or ended.
        asking = asyncio.create_task(self._ask(address, request), context=Context())
        self._under_way[asking] = bool(request.wait_s) or "wait" in request.parameters
        asking.add_done_callback(self._under_way.pop, context=Context())
        try:
            async with asyncio.timeout(request.timeout_s + request.wait_s):
                reply = await asyncio.shield(asking)
        except (TimeoutError, ConnectionError, OutcomeUnknownError):
            is_open = request.repeat is not Repeat.HARMLESS
            failure = OutcomeUnknownError if is_open else UnreachableError
            raise failure(f"no answer from {address}") from None
        self.on_reply(address, request, reply)
        return reply

    async def _ask(self, address: str, request: Request) -> Reply:
        await self._travel("refused")
        server = self._ports.cluster.running(self._ports.addresses().get(address, ""))
        if server is None:
            raise UnreachableError(f"no connection to {address}")
        reply = await ask_blocking(server, self._ports.answer(server, request))
        await self._travel("refused", "unanswered")
        return reply

    def hang_up(self) -> None:
        """End the blocking queries of an agent that has ended."""
        for asking, is_blocking in self._under_way.items():
            if is_blocking:
                asking.cancel()

    async def socket(self, *_: object) -> None:
        """Never connect: the lab calls an agent's allocations directly."""
        await asyncio.Event().wait()

    async def _travel(self, *breaking: str) -> None:
        await asyncio.sleep(
            self._rng.random() * self._ports.cluster.network.delay_s_max
        )
        self._struck["messages held up by a partition"] += "silent" in self.partitions
        while "silent" in self.partitions:  # noqa: ASYNC110  as TCP does
            await asyncio.sleep(RETRANSMIT_S)
        if any(one in self.partitions for one in breaking):
            self._struck["messages lost in a partition"] += 1
            raise ConnectionResetError
