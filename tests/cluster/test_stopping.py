"""A server that is told to stop does so at once, whoever is connected."""

import asyncio
import time

import pytest

from nodestate.server import SHUTDOWN_S

pytestmark = pytest.mark.slow


async def test_idle_connections_and_watchers_do_not_hold_up_a_stop(make_cluster):
    """A stop that is held up takes `SHUTDOWN_S` every time, a busy machine only at times."""
    for _ in range(5):
        if await seconds_to_stop(make_cluster(count=1)) < SHUTDOWN_S:
            return
    pytest.fail("every stop was held up")


async def seconds_to_stop(cluster):
    async with cluster:
        (files,) = cluster.servers
        process = cluster.processes[files.name]
        (node,) = await cluster.register(files, 1)
        idle = await cluster.get(files, f"/v1/node/{node}")
        path = f"{files.url}/v1/node/{node}?index={idle.index}&wait=60s"
        watch = asyncio.ensure_future(cluster.session.get(path))
        # Its head is on its way before the server is told to stop.
        await cluster.get(files, "/v1/nodes")

        started_at = time.monotonic()
        code = await asyncio.to_thread(process.stop)

        assert code == 0
        await asyncio.gather(watch, return_exceptions=True)
        return time.monotonic() - started_at
