"""A server that is told to stop answers its watchers, and ends in good order.

That no connection holds up a stop is tested in `tests/server/api`, where the stop's time limit is an
argument.
"""

import asyncio

import pytest

from tests.waiting import read_soon

pytestmark = pytest.mark.slow


async def test_a_stop_answers_a_watcher_and_exits_with_0(make_cluster):
    async with make_cluster(count=1) as cluster:
        (files,) = cluster.servers
        (node,) = await cluster.register(files, 1)
        before = await cluster.get(files, f"/v1/node/{node}")
        path = f"/v1/node/{node}?index={before.index}&wait=10m"
        watch = asyncio.create_task(cluster.get(files, path))
        await read_soon(
            lambda: cluster.get(files, "/v1/metrics?format=prometheus"),
            lambda metrics: b"\nnodestate_api_waiters 1" in metrics.body,
        )

        code = await asyncio.to_thread(cluster.processes[files.name].stop)

        assert (code, await watch) == (0, before)
