"""Tests a real agent's node conditions on a real server with ACLs, with a disk
that really fills.
"""

import asyncio
import errno
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.agents.assigned import SECOND
from tests.agents.hosts import WITH_A_CHILD, agent, script, take_pids
from tests.agents.joined import cluster, job
from tests.history.test_short_disk import OWN_MOUNTS
from tests.local.running import is_alive
from tests.waiting import read_soon, soon

pytestmark = pytest.mark.skipif(
    sys.platform != "linux", reason="names Linux's loopback interface"
)
COUNT = 3
ON_SMALL_DISK = 'mount -t tmpfs -o size=64m tmpfs "$0" && exec "$@"'


def healthy(allocations):
    return [
        one
        for one in allocations
        if (one.desired_status, one.client_status) == ("run", "running")
        and one.deployment_status
        and one.deployment_status.healthy
    ]


def fill(path):
    with path.open("wb", 0) as file:
        for _ in range(65):
            file.write(bytes(1 << 20))


@pytest.mark.slow
async def test_a_hung_check_ends_with_its_agent_and_the_next_reports_recovery(tmp_path):
    data = tmp_path / "node"
    hung = f"-check=hung=cd {tmp_path}; {WITH_A_CHILD}", "-check-timeout=hung=1h"
    async with cluster(tmp_path) as (client, joining):
        failing = "-check=gpu=echo fell off; exit 2", "-check-count=gpu=1"
        with agent(data, *hung, *failing, "-check-timeout=gpu=1h", **joining):
            processes = await take_pids(tmp_path / "pids")
            (node,) = await client.nodes.list()
            known = await read_soon(lambda: client.nodes.conditions(node.id), bool)
            assert [(x.name, x.message) for x in known.values()] == [
                ("gpu", "fell off")
            ]
        await soon(lambda: not any(map(is_alive, processes)))

        del joining["NODESTATE_TOKEN"]
        passing = "-check=gpu=true", "-check-count=gpu=1", "-check-timeout=gpu=1h"
        with agent(data, *hung, *passing, **joining) as process:
            processes = await take_pids(tmp_path / "pids")
            await read_soon(
                lambda: client.nodes.conditions(node.id), lambda x: x["gpu"].healthy
            )
            process.terminate()
            assert await asyncio.to_thread(process.wait, 60) == 0
            await soon(lambda: not any(map(is_alive, processes)))


@pytest.mark.release
async def test_a_node_whose_disk_fills_is_drained_repaired_and_opened(tmp_path):
    data, disks = tmp_path / "small", tmp_path / "disks"
    data.mkdir()
    disks.mkdir()
    inside = (*OWN_MOUNTS, "sh", "-c", ON_SMALL_DISK, data)
    if not shutil.which("unshare") or await asyncio.to_thread(
        subprocess.call, [*inside, "true"]
    ):
        pytest.skip("needs a mount namespace")
    timing = {"MaxParallel": 1, "MinHealthyTime": SECOND // 2}
    blocks = {"Migrate": timing, "Update": timing | {"MaxParallel": COUNT}}
    web = job("web", script("exec sleep 300"), COUNT, group=blocks)
    repair = job(
        "repair",
        script(f"rm {disks}/$NOMAD_META_node_name/ballast"),
        Type="batch",
        ParameterizedJob={"MetaRequired": ["node_name"]},
    )
    rule = {"Condition": "disk", "Action": "drain", "Dispatch": {"JobID": "repair"}}
    small = "-name=small", "-check-interval=disk=200ms"

    async with cluster(tmp_path) as (client, joining):

        def instances():
            return client.jobs.allocations("web")

        await client.jobs.register(web)
        await client.jobs.register(repair)
        await client.node_rules.put("disk", rule | {"RecoverAfter": SECOND})
        with agent(data, *small, inside=inside, **joining) as process:
            await read_soon(instances, lambda all_: len(healthy(all_)) == COUNT)
            (node,) = await client.nodes.list()
            # Where the repair job finds the disk, as it would a machine by its name.
            (disks / "small").symlink_to(Path(f"/proc/{process.pid}/root{data}"))
            with agent(tmp_path / "large", "-name=large", **joining):
                await read_soon(
                    client.nodes.list, lambda x: [n.status for n in x] == ["ready"] * 2
                )

                with pytest.raises(OSError, match=f"Errno {errno.ENOSPC}"):
                    fill(disks / "small/ballast")

                opened = await read_soon(
                    lambda: client.nodes.read(node.id),
                    lambda x: x.last_drain and x.scheduling_eligibility == "eligible",
                )
                moved = await read_soon(instances, lambda x: len(healthy(x)) == COUNT)
                assert not (disks / "small/ballast").exists()
                (child,) = await client.jobs.list(prefix="repair/")
                (fixer,) = await client.jobs.allocations(child.id)

    assert opened.last_drain.status == "complete"
    assert {name: one.healthy for name, one in opened.conditions.items()} == {
        "disk": True
    }
    assert {one.node_name for one in healthy(moved)} == {"large"}
    runs = [one.task_states["web"] for one in moved]
    ends = [one.finished_at.ns for one in runs if one.state == "dead"]
    assert (len(runs), len(ends)) == (2 * COUNT, COUNT)
    assert max(ends) < fixer.create_time
    for at_ns in ends:
        started_count = sum(one.started_at.ns <= at_ns for one in runs)
        assert started_count - sum(end <= at_ns for end in ends) >= COUNT - 1
