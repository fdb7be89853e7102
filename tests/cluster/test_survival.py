"""No acknowledged write is lost, whichever processes are killed, and no index goes back."""

import pytest

from tests.cluster.asking import asking
from tests.cluster.running import QUICK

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


async def kill_leader(cluster, asked):
    """Kill whoever leads, see the others go on, and start it again."""
    leader = await cluster.wait_for_leader()
    cluster.processes[leader.name].kill()
    await cluster.wait_for_leader(cluster.running)
    await asked.go_on()
    cluster.processes[leader.name].start()
    await cluster.wait_for_leader()
