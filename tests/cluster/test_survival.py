"""No acknowledged write is lost, whichever processes are killed, and no index goes back."""

import pytest

from tests.cluster.asking import asking

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("processes")]

LEADER_KILLS = 3


async def test_no_acknowledged_write_is_lost(make_cluster):
    async with make_cluster() as cluster, asking(cluster) as asked:
        for _ in range(LEADER_KILLS):
            await asked.go_on()
            await kill_leader(cluster, asked)
        await asked.go_on()
        await kill_all(cluster)
        await asked.go_on()


async def kill_leader(cluster, asked):
    """Kill whoever leads, see the others go on, and start it again."""
    leader = await cluster.wait_for_leader()
    cluster.processes[leader.name].kill()
    await cluster.wait_for_leader(cluster.running)
    await asked.go_on()
    cluster.processes[leader.name].start()
    await cluster.wait_for_leader()


async def kill_all(cluster):
    """Kill all servers in the middle of what they do, and start them again."""
    for process in cluster.processes.values():
        process.kill()
    cluster.start_all()
    await cluster.wait_for_leader()
