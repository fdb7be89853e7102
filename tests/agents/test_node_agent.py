"""`nodestate node agent` as a process, and a real server with ACLs and TLS."""

import asyncio
import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from nodestate.client import Client
from nodestate.client_tls import client_context
from nodestate.testing.processes import tied_group
from tests.agents.hosts import WITH_A_CHILD, is_alive, script, take_pids, until
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.real_server import RealServer

GROUP = {
    "Name": "grp",
    "Networks": [{"DynamicPorts": [{"Label": "http"}]}],
    "EphemeralDisk": {"SizeMB": 150},
    "Tasks": [script(f"echo ${{NOMAD_ADDR_http}} >address; {WITH_A_CHILD}")],
}
JOB = {"ID": "web", "Datacenters": ["dc1"], "TaskGroups": [GROUP]}


@contextmanager
def agent(directory, **environment):
    command = [sys.executable, "-m", "nodestate", "node", "agent", "-raw-exec"]
    command += ["-data-dir", directory, "-network-interface", "lo"]
    environment["PATH"] = os.environ["PATH"]
    with subprocess.Popen(
        command, env=environment, process_group=tied_group()
    ) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="names Linux's loopback interface")
async def test_it_joins_runs_a_job_and_leaves_no_process_however_it_ends(
    tmp_path, capfd
):
    authority, data = make_authority(), tmp_path / "node"
    cert, key = write_pair(tmp_path, "server", server_pair(authority))
    ca = write_authority(tmp_path, authority)
    with RealServer(
        tmp_path / "server", acl_enabled=True, http_tls_cert=cert, http_tls_key=key
    ) as server:
        url, tls = f"https://{server.address}", client_context(ca_cert=ca)
        reach = {"NODESTATE_ADDR": url, "NODESTATE_CACERT": ca}
        async with Client(url, tls=tls) as anybody:
            token = (await anybody.acl.bootstrap()).secret_id
        async with Client(url, tls=tls, token=token) as client:
            await client.jobs.register(JOB)

            with agent(data, NODESTATE_TOKEN=token, **reach) as process:
                (task,) = await until(lambda: list(data.glob("alloc/*/web")))
                first = await take_pids(task / "pids")
                process.kill()
                await until(lambda: not any(map(is_alive, first)))

            # From now on without a token. Agent and supervisor are killed together.
            with agent(data, **reach) as process:
                second = await take_pids(task / "pids")
                second[0].suspend()
                process.kill()
                second[0].kill()

            with agent(data, **reach) as process:
                third = await take_pids(task / "pids")
                assert not any(map(is_alive, second))
                process.terminate()
                assert await asyncio.to_thread(process.wait, 30) == 0
                assert not any(map(is_alive, third))

            (node,) = await client.nodes.list()
            allocation = await client.allocations.read(task.parent.name)

    assert (node.status, node.address) == ("down", "127.0.0.1")
    port = allocation.resources.networks[0].dynamic_ports[0].value
    assert (task / "address").read_text() == f"127.0.0.1:{port}\n"
    log = capfd.readouterr().err
    assert "node registered" in log
    assert token not in log
    assert "Traceback" not in log
