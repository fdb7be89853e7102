"""Tests that today's agent takes up the data directory of 0.2.0, which keeps no tasks."""

import asyncio
import signal
import sys
from contextlib import ExitStack

import pytest

from nodestate import __version__
from nodestate.client import Client
from tests.agents.hosts import agent, kill_all_in, script, take_pids
from tests.local.running import is_alive
from tests.real_server import RealServer
from tests.releases import unpack_release
from tests.waiting import soon

TASK = script("echo $$ >pids; exec sleep 300")


def job(id_, kind, task):
    group = {"Name": "grp", "EphemeralDisk": {"SizeMB": 150}, "Tasks": [task]}
    return {"ID": id_, "Type": kind, "TaskGroups": [group]}


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="names Linux's loopback interface")
async def test_an_upgrade_from_0_2_0_duplicates_no_node_or_task(
    tmp_path, capfd, monkeypatch
):
    data, old = tmp_path / "node", tmp_path / "old"
    unpack_release("e2988a8", old)
    monkeypatch.chdir(tmp_path)  # `python -m` would find the checkout first
    with ExitStack() as stack:
        stack.callback(kill_all_in, data)
        server = stack.enter_context(
            RealServer(tmp_path / "server", heartbeat_grace_s=3600)
        )
        url = f"http://{server.address}"

        def start(*flags, **environment):
            return stack.enter_context(
                agent(data, *flags, NODESTATE_ADDR=url, **environment)
            )

        async def end(process, number):
            process.send_signal(number)
            await asyncio.to_thread(process.wait, 30)

        async def next_task(version):
            """Return the process of the task's next run, on the same node as ever."""
            (path,) = await soon(lambda: list(data.glob("alloc/*/web/pids")))
            (task,) = await take_pids(path)
            (listed,) = await client.nodes.list()
            node = await client.nodes.read(listed.id)
            assert node.attributes["nodestate.version"] == version
            return task

        async with Client(url) as client:
            process = start(PYTHONPATH=str(old))
            once = script(f"echo run >>{tmp_path}/runs", "once")
            await client.jobs.register(job("once", "batch", once))
            await client.jobs.register(job("web", "service", TASK))
            first = await next_task("0.2.0")
            async for listed in client.jobs.allocations("once").watch():
                if [one.client_status for one in listed] == ["complete"]:
                    break

            await end(process, signal.SIGTERM)
            start("-keep-tasks")
            second = await next_task(__version__)
            assert not is_alive(first)

            await client.jobs.stop("web")
            await soon(lambda: not is_alive(second))
            await soon(lambda: not list((data / "kept").iterdir()))

    assert (tmp_path / "runs").read_text() == "run\n"
    assert "Traceback" not in capfd.readouterr().err
