"""Connects simulated agents to simulated servers with the real code of Nomad's RPC, in memory."""

import asyncio
from collections.abc import Mapping
from contextvars import Context, copy_context
from typing import Any, Final, override

from cluster.simulation.servers import SimulatedCluster, SimulatedServer
from nodestate.agents.assignments import Assignment
from nodestate.agents.identities import Identity
from nodestate.agents.rpc import RpcLink
from nodestate.replication.leader_calls import TUNNELS
from nodestate.rpc.client import BUFFERED_BYTES_MAX, RpcClient
from nodestate.rpc.connection import Connection, MemoryBudget, Stream
from nodestate.server.rpc.router import Router
from nodestate.server.rpc.server import RpcServer
from nodestate.server.rpc.tunnels import Tunnels
from nodestate.wire.nodes import NodeWritten

_HOST: Final = "127.0.0.1"


class RpcPorts:
    """The RPC ports of the simulated servers; each opens when the first agent connects to it."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._ports: dict[SimulatedServer, tuple[RpcServer, MemoryBudget]] = {}

    def connect(self, name: str) -> RpcClient:
        """Return a new connection, which ends when the server is killed."""
        server = self._cluster.running(name)
        if server is None:
            raise ConnectionRefusedError(f"{name} is down")
        if server not in self._ports:
            self._ports[server] = _open_port(server)
        rpc, budget = self._ports[server]
        near = Connection(
            Stream.close, MemoryBudget(BUFFERED_BYTES_MAX), is_client=True
        )
        far = Connection(
            lambda stream: server.spawner.spawn(rpc.serve(stream), name="rpc stream"),
            budget,
        )
        inside = server.process.context.copy()
        near.connection_made(_Pipe(far, inside))
        inside.run(far.connection_made, _Pipe(near, copy_context()))
        server.process.gone.add_done_callback(lambda _: near.connection_lost(None))
        return RpcClient(near)


def new_router(server: SimulatedServer) -> Router:
    questions = server.replica.peer_requests

    async def ask(peer_id: str, body: bytes, deadline_s: float) -> bytes:
        return await questions.ask(peer_id, body, deadline_s=deadline_s, kind=TUNNELS)

    tunnels = Tunnels(ask, clock=server.clock, ids=server.ids, spawner=server.spawner)
    questions.answer_with(tunnels.answer, kind=TUNNELS)
    return Router(server.replica, server.replica, tunnels, {}, MemoryBudget(1 << 30))


def _open_port(server: SimulatedServer) -> tuple[RpcServer, MemoryBudget]:
    rpc = RpcServer(server.services, new_router(server))
    server.spawner.spawn(rpc.watch_freshness(), name="rpc freshness")
    return rpc, MemoryBudget(server.config.rpc_buffered_bytes_max)


class _Pipe(asyncio.Transport):
    """An in-memory transport for one direction of a connection.

    The receiver's callbacks run in `context`, which belongs to the receiver's simulated process.
    """

    def __init__(self, receiver: Connection, context: Context) -> None:
        super().__init__({"peername": (_HOST, 0), "sockname": (_HOST, 0)})
        self._receiver = receiver
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._is_closing = False

    @override
    def write(self, data: Any) -> None:
        receive = self._receiver.data_received
        self._loop.call_soon(receive, bytes(data), context=self._context)

    @override
    def abort(self) -> None:
        self._is_closing = True
        lose = self._receiver.connection_lost
        self._loop.call_soon(lose, None, context=self._context)

    @override
    def is_closing(self) -> bool:
        return self._is_closing

    @override
    def get_write_buffer_size(self) -> int:
        return 0


class NomadLink(RpcLink):
    """An in-memory RPC link to one server, for a simulated agent that behaves like Nomad's agent.

    The link accepts a list of allocations, or a single allocation, only if the answer's index is
    higher than the index that the agent already knows. The dictionary `heard_until_s` receives the
    time at which each node's latest heartbeat TTL expires.
    """

    def __init__(
        self, ports: RpcPorts, name: str, heard_until_s: dict[str, float]
    ) -> None:
        super().__init__(f"{name}:4647")
        self._ports = ports
        self._name = name
        self._heard_until_s = heard_until_s

    @override
    async def _connect(self) -> RpcClient:
        return self._ports.connect(self._name)

    @override
    async def heartbeat(self, node: Identity, status: str) -> NodeWritten:
        asked_at_s = asyncio.get_running_loop().time()
        written = await super().heartbeat(node, status)
        self._heard_until_s[node.node_id] = asked_at_s + written.heartbeat_ttl / 1e9
        return written

    @override
    async def assignments(
        self, node: Identity, index: int, known: Mapping[str, Assignment]
    ) -> tuple[int, list[Assignment]]:
        listed_index, listed = await super().assignments(node, index, known)
        if listed_index <= index:
            return index, list(known.values())
        return listed_index, [
            max(known.get(one.id, one), one, key=lambda it: it.alloc_modify_index)
            for one in listed
        ]
