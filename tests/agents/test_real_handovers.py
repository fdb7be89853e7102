"""Tests that a real agent does not go for good before it has handed a `migrate` disk over."""

import asyncio
import sys
from functools import partial

import pytest

from nodestate.cli.install import node as install, resolved, service
from nodestate.client import Client
from tests.agents.hosts import agent, script
from tests.agents.joined import job
from tests.cli.conftest import NO_SERVER, run_command
from tests.real_server import RealServer
from tests.waiting import read_soon, soon

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        sys.platform != "linux", reason="names Linux's loopback interface"
    ),
]
TASK = script("echo start >>local/f; touch ready; exec sleep 300")
GROUP = {"EphemeralDisk": {"SizeMB": 10, "Migrate": True}}


@pytest.fixture
def server(tmp_path):
    with RealServer(tmp_path / "server") as running:
        yield running


async def run_database(client, folder):
    await client.jobs.register(job("db", TASK, group=GROUP))
    await read_soon(
        partial(client.jobs.allocations, "db"),
        lambda found: [x.client_status for x in found] == ["running"],
    )
    await soon(lambda: list(folder.glob("alloc/*/web/ready")))


async def until_two_nodes(client):
    await read_soon(client.nodes.list, lambda x: [y.status for y in x] == ["ready"] * 2)


@pytest.mark.parametrize(
    "flags", [(), pytest.param(["-drain-on-shutdown=1m"], marks=pytest.mark.release)]
)
async def test_a_shutdown_for_good_hands_the_disk_over(server, tmp_path, flags):
    url = f"http://{server.address}"
    start = partial(agent, NODESTATE_ADDR=url)
    async with Client(url) as client:
        with start(tmp_path / "a", "-reboot-wait=0", *flags) as first:
            await run_database(client, tmp_path / "a")
            with start(tmp_path / "b"):
                await until_two_nodes(client)

                first.terminate()

                assert await asyncio.to_thread(first.wait) == 0
                await soon(lambda: list(tmp_path.glob("b/alloc/*/web/ready")))
                (copied,) = tmp_path.glob("b/alloc/*/web/local/f")
                assert copied.read_text().split() == ["start", "start"]


async def test_an_uninstallation_asks_before_it_deletes_a_needed_disk(
    server, tmp_path, monkeypatch
):
    url, data, calls = f"http://{server.address}", tmp_path / "a", []
    for name in ("CONFIG", "UNIT", "VARIABLES", "CONTAINER_ORDER"):
        monkeypatch.setattr(install, name, tmp_path / name)
    monkeypatch.setattr(service, "require_systemd", lambda: None)
    monkeypatch.setattr(resolved, "configure", lambda *_, **__: None)
    for caller in (service, install):
        monkeypatch.setattr(caller, "call", lambda *words, **_: calls.append(words[0]))

    async def uninstall(*flags, address=url):
        calls.clear()
        install.CONFIG.write_text(f'data_dir = "{data}"\naddress = "{address}"')
        words = ["node", "uninstall", "-delete-data", *flags]
        ran = await asyncio.to_thread(run_command, words, typed="n\n")
        assert ("rm" in calls, bool(calls)) == (ran.code == 0, ran.code == 0)
        return ran.code, ran.err

    async with Client(url) as client:
        with agent(data, NODESTATE_ADDR=url):
            await run_database(client, data)

            code, said = await uninstall()
            assert (code, "The disk of db.grp[0]" in said) == (1, True), said
            assert await uninstall("-yes") == (0, said)
            code, said = await uninstall(address=NO_SERVER)
            assert (code, "No server says" in said) == (1, True)

            await client.jobs.stop("db")
            assert await uninstall() == (0, "")
