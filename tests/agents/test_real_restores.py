"""Tests sticky disks on a real server and a real agent, when a restore undoes
updates of the job.
"""

import asyncio
import shutil
import sys

import pytest

from nodestate.client import Client
from tests.agents.hosts import agent, script
from tests.agents.joined import cluster, job
from tests.real_server import running_server
from tests.waiting import read_soon, soon


async def until_started(client, ledger, version):
    await soon(lambda: ledger.exists() and ledger.read_text().endswith(f"{version}\n"))
    await read_soon(
        lambda: client.jobs.allocations("db"),
        lambda found: (
            (version, "running") in [(x.version, x.client_status) for x in found]
        ),
    )


async def run_three_versions(client, ledger, kind="service"):
    """Save a snapshot of each. On its disk, a run notes its version, and a dot when it ends."""
    for version in range(3):
        task = script(
            f"trap 'sleep 2; printf . >>local/f; exit' INT; printf {version} >>local/f;"
            f"echo $(cat local/f) >>{ledger}; sleep 300 & wait"
        )
        group = {"EphemeralDisk": {"SizeMB": 10, "Sticky": True}}
        await client.jobs.register(job("db", task, group=group, Type=kind))
        await until_started(client, ledger, version)
        with ledger.with_name(f"{version}.snap").open("wb") as file:
            await client.operator.save_snapshot(file.write)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["service", "system"])
async def test_a_sticky_disk_follows_restores_back_and_forward(tmp_path, kind):
    ledger = tmp_path / "ledger"
    async with cluster(tmp_path) as (client, joining):
        with agent(tmp_path / "agent", **joining):
            await run_three_versions(client, ledger, kind)
            for version in (0, 2):
                await client.operator.restore_snapshot(tmp_path / f"{version}.snap")
                await until_started(client, ledger, version)

    assert ledger.read_text().split() == ["0", "0.1", "0.1.2", "0.1.2.0", "0.1.2.0.2"]


@pytest.mark.slow
async def test_a_sticky_disk_outlasts_a_recovery_into_a_new_cluster(tmp_path):
    ledger = tmp_path / "ledger"
    place = tmp_path / "server"
    with (
        running_server(place) as old,
        agent(tmp_path / "agent", f"-address=http://{old.address}"),
    ):
        async with Client(old.address) as client:
            await run_three_versions(client, ledger)
        old.stop()
        shutil.rmtree(place / "data")
        words = (
            "operator",
            "import",
            "-config",
            place / "server.toml",
            tmp_path / "0.snap",
        )
        importing = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "nodestate", *words
        )
        assert await importing.wait() == 0
        with running_server(place, http=old.address):
            async with Client(old.address) as client:
                await until_started(client, ledger, 0)

    assert ledger.read_text().split() == ["0", "0.1", "0.1.2", "0.1.2.0"]
