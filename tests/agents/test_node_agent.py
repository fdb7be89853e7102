"""`nodestate node agent` as a process, and a real server with ACLs and TLS."""

import asyncio
import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from nodestate.client import Client, SyncClient
from nodestate.client_tls import client_context
from nodestate.local.processes import tied_group
from tests.agents.hosts import WITH_A_CHILD, is_alive, script, take_pids, until
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.real_server import RealServer
from tests.rpc import box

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


def nomads_commands(directory):
    authority, data = make_authority(), directory / "node"
    cert, key = write_pair(directory, "server", server_pair(authority))
    ca = write_authority(directory, authority)
    settings = {"acl_enabled": True, "http_tls_cert": cert, "http_tls_key": key}
    task = script("trap 'echo hup' HUP; echo hello; while :; do sleep 1 & wait; done")
    with RealServer(directory / "server", **settings) as server:
        url, tls = f"https://{server.address}", client_context(ca_cert=ca)
        with SyncClient(url, tls=tls) as anybody:
            token = anybody.acl.bootstrap().secret_id

        def nomad(line):
            noun, verb, *rest = line.split()
            return box.nomad(url, noun, verb, f"-ca-cert={ca}", *rest, token=token)

        with (
            SyncClient(url, tls=tls, token=token) as client,
            agent(data, NODESTATE_TOKEN=token, NODESTATE_ADDR=url, NODESTATE_CACERT=ca),
        ):
            client.jobs.register({**JOB, "TaskGroups": [{**GROUP, "Tasks": [task]}]})
            (one,) = box.until(lambda: client.jobs.allocations("web"))
            box.until(lambda: b"".join(client.tasks.logs(one.id, "web")))

            assert nomad("alloc logs -job web") == "hello\n"
            nomad(f"alloc signal -s SIGHUP {one.id}")
            box.until(lambda: nomad(f"alloc logs -tail -n 1 {one.id}") == "hup\n")
            assert "web.stdout.0" in nomad(f"alloc fs {one.id} alloc/logs")
            assert "hello" in nomad(f"alloc fs {one.id} alloc/logs/web.stdout.0")
            assert "Memory Stats" in nomad(f"alloc status -stats {one.id}")
            assert "CPU Stats" in nomad(f"node status -stats {one.node_id}")
            nomad(f"alloc restart {one.id}")
            box.until(lambda: nomad(f"alloc logs {one.id}").count("hello") == 2)


@pytest.mark.story
def test_nomads_commands_look_into_it_over_tls_with_acls(tmp_path):
    box.play_in_box(nomads_commands, tmp_path)
