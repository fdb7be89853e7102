"""Tests that a server without a majority ends blocking reads and streams if their
clients ask for that.
"""

import asyncio
from contextlib import asynccontextmanager

import pytest

from nodestate.client import ONCE, Client, Query
from nodestate.errors import ResponseError
from nodestate.server.api.endpoints.events import CUT_OFF
from nodestate.server.rpc.server import FRESHNESS_INTERVAL_S, RpcServer
from nodestate.wire.nodes import REQUIRE_LEADER_HEADER
from tests.server.api.conftest import NODE_ID, NODE_PATH, SECRET
from tests.server.api.guarding import told
from tests.server.api.streaming import streaming

ASKING = {REQUIRE_LEADER_HEADER: "true"}


@asynccontextmanager
async def watched(api):
    watching = asyncio.create_task(RpcServer(api.services, None).watch_freshness())
    try:
        yield
    finally:
        watching.cancel()


async def hear_no_leader_for(api, seconds):
    api.leadership.lose(None)
    api.leadership.last_contact_s = seconds
    await api.clock.step(2 * FRESHNESS_INTERVAL_S)


@pytest.mark.parametrize("mode", ["", "&stale", "&consistent"])
async def test_a_blocking_read_ends_only_with_require_leader_and_only_after_a_long_leader_loss(
    api, mode
):
    path = f"{NODE_PATH}?index={(await api.register()).index}&wait=60s{mode}"
    async with watched(api):
        asking, *others = (
            asyncio.create_task(api.get(path, headers))
            for headers in (ASKING, {REQUIRE_LEADER_HEADER: "false"}, {})
        )
        await api.until(lambda: api.services.waiting_count == 3)
        await hear_no_leader_for(api, 4.0)
        assert api.services.waiting_count == 3

        await hear_no_leader_for(api, 6.0)

        assert api.services.waiting_count == 2
        assert told(await asking) == (503, "No cluster leader")
    for one in others:
        one.cancel()
    await asyncio.wait(others)


async def test_waiting_reads_are_woken_once_for_each_loss_of_the_majority(api):
    wakes = []
    api.services.watch.wake_all = lambda: wakes.append(True)
    async with watched(api):
        for seconds in (6.0, 7.0, 0.0, 6.0):
            await hear_no_leader_for(api, seconds)

    assert len(wakes) == 2


async def test_a_require_leader_stream_ends_without_waiting_for_its_heartbeat(api):
    async with watched(api), streaming(api, "", ASKING) as stream, streaming(api):
        await hear_no_leader_for(api, 6.0)

        assert await stream.line() == {}
        assert (await stream.line())["Error"].endswith(CUT_OFF)
        await api.until(lambda: api.services.stream_count == 1)


@pytest.mark.parametrize("reader", ["assignments", "names", "templates"])
async def test_our_agents_blocking_reads_end_when_the_leader_is_lost(api, reader):
    index = (await api.register()).index
    query = Query(index=index, wait_s=60)
    async with watched(api), Client(f"127.0.0.1:{api.port}", retries=ONCE) as client:
        agents = client.agents
        read = {
            "assignments": lambda: agents.allocations(NODE_ID, SECRET, dict, query),
            "names": lambda: agents.look_up_services(
                NODE_ID, SECRET, {"default.db": index}, 60
            ),
            "templates": lambda: agents.read_as_task("", "/v1/services", {}, query),
        }[reader]
        reading = asyncio.create_task(read())
        await api.until_waiting()
        await hear_no_leader_for(api, 6.0)

        assert api.services.waiting_count == 0
        with pytest.raises(ResponseError, match="No cluster leader"):
            await reading
