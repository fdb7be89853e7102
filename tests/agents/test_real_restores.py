"""A real server and a real agent, when a restore undoes the updates of a sticky job."""

import pytest

from tests.agents.hosts import agent, script
from tests.agents.joined import cluster, job
from tests.waiting import read_soon, soon


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["service", "system"])
async def test_a_sticky_disk_follows_restores_back_and_forward(tmp_path, kind):
    async def until_started(version):
        await soon(
            lambda: ledger.exists() and ledger.read_text().endswith(f"{version}\n")
        )
        await read_soon(
            lambda: client.jobs.allocations("db"),
            lambda found: (
                (version, "running") in [(x.version, x.client_status) for x in found]
            ),
        )

    ledger = tmp_path / "ledger"
    group = {"EphemeralDisk": {"SizeMB": 10, "Sticky": True}}
    async with cluster(tmp_path) as (client, joining):
        with agent(tmp_path / "agent", **joining):
            for version in range(3):
                task = script(
                    f"trap 'sleep 2; printf . >>local/f; exit' INT; printf {version} >>local/f;"
                    f"echo $(cat local/f) >>{ledger}; sleep 300 & wait"
                )
                await client.jobs.register(
                    job("db", task, group=dict(group), Type=kind)
                )
                await until_started(version)
                with (tmp_path / f"{version}.snap").open("wb") as file:
                    await client.operator.save_snapshot(file.write)
            for version in (0, 2):
                await client.operator.restore_snapshot(tmp_path / f"{version}.snap")
                await until_started(version)

    assert ledger.read_text().split() == ["0", "0.1", "0.1.2", "0.1.2.0", "0.1.2.0.2"]
