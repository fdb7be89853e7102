"""Fixtures that run a server's HTTP and RPC ports over fakes, with a peer that has no agents."""

import asyncio
import ssl
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial

import pytest

from nodestate.interfaces import ServerAddress
from nodestate.rpc.connection import MemoryBudget
from nodestate.server.rpc.listener import RpcListener
from nodestate.server.rpc.router import Router
from nodestate.server.rpc.server import RpcServer
from nodestate.server.rpc.tunnels import Tunnels
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.fakes import FakeLeadership, settle
from tests.server.api.conftest import NODE_ID, SECRET, Api, node_body, running_api
from tests.server.api.working import DRIVERS, ROOM, schedule, submit
from tests.server.rpc.docker import play_with_docker  # noqa: F401  a fixture
from tests.server.rpc.scripted import scripted_agent


class Spawner:
    def __init__(self):
        self.tasks = []

    def spawn(self, coroutine, *, name):
        self.tasks.append(asyncio.create_task(coroutine, name=name))

    async def end(self):
        await settle()
        for task in self.tasks:
            task.cancel()
        ends = await asyncio.gather(*self.tasks, return_exceptions=True)
        assert [end for end in ends if isinstance(end, Exception)] == []


@dataclass
class Served:
    api: Api
    address: str
    router: Router
    router_of_peer: Router
    stack: AsyncExitStack

    async def connect(self, *arguments, **more):
        return await self.stack.enter_async_context(
            scripted_agent(self.address, *arguments, **more)
        )

    async def join(self, node_id=NODE_ID, secret=SECRET, *, tls=None, **fields):
        agent = await self.connect(node_id, secret, tls=tls)
        fields = {"NodeResources": ROOM} | fields
        node = node_body(node_id, SecretID=secret, Drivers=DRIVERS, **fields)
        agent.registered = await agent.client.call("Node.Register", {"Node": node})
        return agent

    async def place(self, **fields):
        await submit(self.api, **fields)
        schedule(self.api)
        (id_,) = self.api.replica.state().allocations
        return id_

    @asynccontextmanager
    async def raw(self):
        reader, writer = await asyncio.open_connection(*self.address.split(":"))
        try:
            yield reader, writer
        finally:
            writer.transport.abort()

    def dropped_for(self):
        return [line["reason"] for line in self.api.logs if "reason" in line]


async def start_serving(stack, **settings):
    api = await stack.enter_async_context(running_api(rpc="127.0.0.1:0", **settings))
    spawner, addresses = Spawner(), {}
    stack.push_async_callback(spawner.end)
    peer = FakeLeadership()
    peer.server_id = "server2"
    peer.addresses = (*peer.addresses, ServerAddress("server2", "", ""))
    here, there = (
        Tunnels(
            lambda _, body, __: here.answer(body),
            clock=api.clock,
            ids=api.ids,
            spawner=spawner,
        )
        for _ in range(2)
    )
    budget = MemoryBudget(api.services.config.rpc_buffered_bytes_max)
    router = api.services.agents = Router(
        api.replica, api.leadership, here, addresses, budget
    )
    rpc = RpcServer(api.services, router)
    spawner.spawn(rpc.watch_freshness(), name="freshness")
    listener = RpcListener(rpc, api.services, spawner)
    address = addresses["server1"] = listener.start()
    return Served(
        api,
        address,
        router,
        Router(api.replica, peer, there, addresses, budget),
        stack,
    )


@pytest.fixture
async def serve():
    async with AsyncExitStack() as stack:
        yield partial(start_serving, stack)


@pytest.fixture
async def served(serve):
    return await serve()


async def start_with_tls(stack, directory, **settings):
    """Start a server with TLS; `served.context()` is an agent's context."""
    authority = make_authority()
    ca = write_authority(directory, authority)
    own = server_pair(authority, dns_names=("server.global.nomad",))
    cert, key = write_pair(directory, "own", own)
    served = await start_serving(
        stack, rpc_tls_cert=cert, rpc_tls_key=key, rpc_tls_ca=ca, **settings
    )

    def context(issuer=authority, name="agent", **more):
        made = ssl.create_default_context(cafile=ca)
        if issuer is not None:
            pair = server_pair(issuer, name, **more)
            made.load_cert_chain(*write_pair(directory, "agent", pair))
        return made

    served.context = context
    return served


@pytest.fixture
async def with_tls(tmp_path):
    async with AsyncExitStack() as stack:
        yield partial(start_with_tls, stack, tmp_path)
