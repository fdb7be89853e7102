"""No acknowledged write is lost, whichever processes are killed, and no index goes back."""

import shutil
from contextlib import suppress

import aiohttp
import pytest

from tests.cluster.asking import asking
from tests.cluster.running import QUICK
from tests.waiting import soon

pytestmark = pytest.mark.slow

LEADER_KILLS = 3


async def test_no_acknowledged_write_is_lost(make_cluster):
    async with make_cluster(**QUICK) as cluster, asking(cluster) as asked:
        for _ in range(LEADER_KILLS):
            await asked.go_on()
            await kill_leader(cluster, asked)
        await asked.go_on()
        cluster.destroy()
        cluster.start_all()
        await cluster.wait_for_leader()
        await asked.go_on()


async def test_a_server_that_restarts_alone_serves_no_outdated_or_empty_state(
    make_cluster,
):
    async with make_cluster() as cluster:
        leader, stopped, emptied = await cluster.roles()
        await cluster.register(leader, 5)
        await cluster.settle()
        before = await cluster.read(leader, "/v1/nodes?stale")
        cluster.processes[stopped.name].stop()
        cluster.destroy()
        shutil.rmtree(emptied.data_dir)

        answers = []
        for files in (leader, stopped, emptied):
            cluster.processes[files.name].start()
            answers.append(await first_answer(cluster, files, "/v1/nodes?stale"))
            cluster.destroy()

    assert len(before.json) == 5
    assert answers[:2] == [before, before]
    assert answers[2].status == 503
    assert b"has not caught up with a leader" in answers[2].body


async def first_answer(cluster, files, path):
    async def ask():
        with suppress(aiohttp.ClientConnectionError):
            return await cluster.get(files, path)

    return await soon(ask)


async def kill_leader(cluster, asked):
    """Kill whoever leads, see the others go on, and start it again."""
    leader = await cluster.wait_for_leader()
    cluster.processes[leader.name].kill()
    await cluster.wait_for_leader(cluster.running)
    await asked.go_on()
    cluster.processes[leader.name].start()
    await cluster.wait_for_leader()
