"""Tests which agents are sent a caller's token, and that no claim of a node about
itself earns one.
"""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from nodestate.model.command import RaiseVersion
from nodestate.model.node import ADOPTED
from nodestate.model.versions import LATEST_VERSION
from nodestate.server.api.call import HttpCall
from nodestate.tls.contexts import Holder
from tests.fakes import as_old_release
from tests.fsm.saving import load, pieces_of
from tests.server.api.conftest import NODE_ID, SECRET
from tests.server.api.test_join_tokens import JOIN, create
from tests.server.rpc.scripted import scripted_agent
from tests.server.rpc.test_admissions import (
    AGENT,
    MANAGER,
    OF_NOMAD,
    OF_OURS,
    PERSON,
    UNNAMED,
    asks_for_tokens,
    node,
    site,  # noqa: F401  a fixture
    tokens,
)

OURS = OF_OURS | {"nomad.version": "1.6.3+nodestate", "nodestate.version": "1"}
NOMADS = OF_NOMAD | {"nomad.version": "1.6.3"}
STATS = f"/v1/client/stats?node_id={NODE_ID}"


@pytest.fixture
def start(site):  # noqa: F811
    return lambda **more: site(**{"has_tls": False} | more)


@asynccontextmanager
async def on_websocket(server):
    """Yield an agent whose connection reaches the router as that of `/connect` does."""
    (key,), attached = server.state.nodes, asyncio.Queue()

    async def attach(reader, writer):
        async def receive():
            return SimpleNamespace(data=await reader.read(1 << 16) or None)

        async def send_bytes(content):
            writer.write(content)

        socket = SimpleNamespace(receive=receive, send_bytes=send_bytes)
        await reader.readexactly(1)  # names the protocol, on the `rpc` port
        attached.put_nowait(asyncio.current_task())
        await server.served.router.attach(key, SECRET, socket)
        writer.close()

    async with await asyncio.start_server(attach, "127.0.0.1", 0) as listener:
        port = listener.sockets[0].getsockname()[1]
        async with scripted_agent(f"127.0.0.1:{port}") as agent:
            task = await attached.get()
            yield agent
        await task


async def posing_as_nomad(server, name=None):
    """Connect to the `rpc` port and register again, with only the node's secret."""
    agent = await server.connect(name)
    await agent.call("Node.Register", Node=node(**NOMADS) | {"CreateIndex": 0})
    return agent


async def is_sent_token(server, agent):
    """Make each kind of call, at the agent's server and through a peer; all must agree."""
    id_, served = await server.place(), server.served
    for router in (served.router, served.router_of_peer):
        server.api.services.agents = router
        for path in (
            STATS,
            f"/v1/client/fs/ls/{id_}",
            f"/v1/client/fs/cat/{id_}?path=a",
        ):
            await server.get(path, MANAGER)
    assert len(agent.asked) == 6
    (is_sent,) = {MANAGER in str(asked) for asked in agent.asked}
    return is_sent


@pytest.mark.parametrize("version", [5, 6, LATEST_VERSION])
async def test_a_callers_token_is_not_forwarded_over_a_websocket(start, version):
    server = await start(version=version)
    first = await server.connect()
    with as_old_release():
        await first.call("Node.Register", Node=node(**NOMADS), AuthToken=MANAGER)

    async with on_websocket(server) as agent:
        assert not await is_sent_token(server, agent)


@pytest.mark.sweep
@pytest.mark.parametrize("name", [None, UNNAMED, AGENT])
async def test_a_node_of_a_join_token_gets_no_token_on_the_rpc_port(start, name):
    server = await start(has_tls=name is not None)
    await create(server)
    await server.put("/v1/nodes", "", {"Node": node(**NOMADS), "JoinSecret": JOIN})

    assert not await is_sent_token(server, await posing_as_nomad(server, name))
    assert load(pieces_of(server.state)).admissions == server.state.admissions


@pytest.mark.sweep
@pytest.mark.parametrize("proof", ["token", "certificate", "later certificate"])
async def test_a_node_that_joined_over_http_gets_no_token(start, monkeypatch, proof):
    server = await start()
    if proof == "later certificate":
        await server.add_node()
    if proof != "token":
        monkeypatch.setattr(HttpCall, "certificate_holder", lambda _: Holder.AGENT)
    if proof != "later certificate":
        await server.put("/v1/nodes", MANAGER, {"Node": node(**OF_OURS)})
    assert (await asks_for_tokens(server, await server.place())).status == 200

    assert not await is_sent_token(server, await posing_as_nomad(server))


@pytest.mark.sweep
@pytest.mark.parametrize("name", [None, AGENT, UNNAMED, PERSON])
async def test_a_callers_token_goes_to_nomads_agent_but_not_to_a_user_with_its_secret(
    start, name
):
    server = await start(has_tls=name is not None)
    first = await server.connect(name and AGENT)
    await first.call("Node.Register", Node=node(), AuthToken=MANAGER)

    agent = await posing_as_nomad(server, name)

    assert await is_sent_token(server, agent) is (name != PERSON)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("attributes", "pool", "is_sent"),
    [(OURS, "", False), (NOMADS, "default", False), (NOMADS, "", True)],
)
async def test_the_upgrade_notes_which_nodes_joined_over_http(
    start, attributes, pool, is_sent
):
    server = await start(version=6)
    with as_old_release():
        await create(server, NodePool=pool)
        await server.put(
            "/v1/nodes", "", {"Node": node(**attributes), "JoinSecret": JOIN}
        )
    assert not any(one.is_over_http for one in server.state.admissions.values())

    server.apply(RaiseVersion(at_ns=1, version=LATEST_VERSION))

    assert await is_sent_token(server, await posing_as_nomad(server)) is is_sent


async def test_before_the_upgrade_our_agent_gets_no_token_on_any_connection(start):
    """A server without a leader may still have the old state."""
    server = await start(version=6)
    agent = await server.connect()
    with as_old_release():
        await agent.call("Node.Register", Node=node(**OURS), AuthToken=MANAGER)

    assert not await is_sent_token(server, agent)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "attributes",
    [
        NOMADS,
        OURS,
        OURS | NOMADS,
        {ADOPTED: "true"},
        {"nodestate.version": "1", "nomad.advertise.address": "a:1"},
    ],
)
async def test_a_node_registered_with_node_write_gets_no_token_whatever_its_attributes(
    start, attributes
):
    server = await start()
    await server.add_node()
    id_, agent = await server.place(), await server.connect()

    await server.add_node(**attributes)
    await agent.call("Node.Register", Node=node(**attributes) | {"CreateIndex": 0})
    await server.get(STATS, MANAGER)

    assert MANAGER not in str(agent.asked)
    assert await tokens(agent, id_) == []
    assert (await asks_for_tokens(server, id_)).status == 403
