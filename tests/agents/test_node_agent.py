"""Tests `nodestate node agent` as a process, against a real server with ACLs and TLS."""

import asyncio
import os
import socket
import ssl
import sys
from contextlib import asynccontextmanager

import pytest
from aiohttp import web

from nodestate.client import Client, SyncClient
from nodestate.client_tls import client_context
from tests.agents.hosts import WITH_A_CHILD, agent, script, take_pids
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.cli.conftest import run_at
from tests.cli.test_joining import OTHER, OURS, SECRET, TOKEN, pem_of
from tests.local.running import is_alive
from tests.real_server import RealServer
from tests.server.rpc import box
from tests.waiting import soon, until

GROUP = {
    "Name": "grp",
    "Networks": [{"DynamicPorts": [{"Label": "http"}]}],
    "EphemeralDisk": {"SizeMB": 150},
    "Tasks": [script(f"echo ${{NOMAD_ADDR_http}} >address; {WITH_A_CHILD}")],
}
JOB = {"ID": "web", "Datacenters": ["dc1"], "TaskGroups": [GROUP]}


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="names Linux's loopback interface")
async def test_the_agent_joins_runs_a_job_and_leaves_no_process_however_it_ends(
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

            async def on_node(line):
                line += f" -self -data-dir {data}"
                return (await run_at("", line, environment={"NOMAD_ADDR": ""})).out

            closed = ("-start-ineligible", "-max-allocs=50")
            with agent(data, *closed, NODESTATE_TOKEN=token, **reach) as process:
                await soon((data / "servers.json").exists)
                assert "= ineligible" in await on_node("node status")
                await on_node(f"node eligibility -enable -token {token}")
                # The node's secret goes to no server that is not verified.
                assert not await on_node("node status -tls-skip-verify")
                (task,) = await soon(lambda: list(data.glob("alloc/*/web")))
                first = await take_pids(task / "pids")
                process.kill()
                await soon(lambda: not any(map(is_alive, first)))

            # From now on without a token. Agent and supervisor are killed together.
            with agent(data, *closed, **reach) as process:
                second = await take_pids(task / "pids")
                shown = await on_node("node status")
                assert "= eligible" in shown
                assert " 1/50" in shown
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


@asynccontextmanager
async def serving(directory, signer, shown):
    """An HTTPS server that shows a CA and refuses all else; yields its URL and requests."""
    heard = []

    async def answer(request):
        heard.append(f"{request.path} {dict(request.headers)} {await request.text()}")
        if request.path == "/v1/status/ca":
            return web.json_response({"Certificate": shown})
        return web.Response(status=403, text="the join token has expired")

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*write_pair(directory, "server", server_pair(signer)))
    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start()
    try:
        yield f"https://127.0.0.1:{runner.addresses[0][1]}", heard
    finally:
        await runner.cleanup()


@pytest.mark.slow
@pytest.mark.parametrize(
    "shown",
    [pem_of(OTHER), pem_of(OURS) + pem_of(OTHER), "", pem_of(OURS)],
    ids=["its own", "both", "none", "ours"],
)
async def test_a_server_of_another_ca_is_sent_no_secret(tmp_path, capfd, shown):
    data, said = tmp_path / "node", []
    unsafe = {
        "NOMAD_SKIP_VERIFY": "1",
        "NODESTATE_CACERT": write_authority(tmp_path, OTHER),
    }
    async with serving(tmp_path, OTHER, shown) as (url, heard):
        with agent(
            data, "-join", TOKEN, NODESTATE_ADDR=url, NOMAD_TOKEN=SECRET, **unsafe
        ) as process:
            if shown == pem_of(OURS):  # anybody can show it, but not sign with it
                await soon(
                    lambda: said.append(capfd.readouterr().err) or "TLS:" in said[-1]
                )
            else:
                assert await asyncio.to_thread(process.wait, 30) == 1
                assert "The token was not sent" in capfd.readouterr().err
                assert not (data / "ca.pem").exists()

    assert [one.split()[0] for one in heard] == ["/v1/status/ca"]
    assert SECRET not in str(heard)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="names Linux's loopback interface")
async def test_a_join_token_alone_admits_a_machine_and_is_needed_only_once(
    tmp_path, capfd
):
    data, file = tmp_path / "node", tmp_path / "token"
    cert, key = write_pair(tmp_path, "server", server_pair(OURS))
    ca = write_authority(tmp_path, OURS)
    settings = {"http_tls_cert": cert, "http_tls_key": key, "http_tls_client_ca": ca}
    tls, logs = client_context(ca_cert=ca), []

    def has_said(text):
        logs.append(capfd.readouterr().err)
        return text in logs[-1]

    async def registers(url, *flags, **environment):
        with agent(data, *flags, NODESTATE_ADDR=url, **environment) as process:
            await soon(lambda: has_said("node registered"))
            process.terminate()
            assert await asyncio.to_thread(process.wait, 30) == 0

    with RealServer(tmp_path / "server", acl_enabled=True, **settings) as server:
        url = f"https://{server.address}"
        async with Client(url, tls=tls) as anybody:
            admin = (await anybody.acl.bootstrap()).secret_id
        async with Client(url, tls=tls, token=admin) as client:
            # The CA is read with the certificate, not for each request.
            await asyncio.to_thread(os.rename, ca, tmp_path / "away")
            text, _ = await client.join_tokens.create(node_pool="gpu")
            (tmp_path / "away").rename(ca)
        file.write_text(f"{text.reveal()}\n")
        await registers(url, "-join-file", file)
        server.kill()
        logs.append(server.log())

    with RealServer(tmp_path / "server", acl_enabled=True, **settings) as server:
        url = f"https://{server.address}"
        await registers(url, NODESTATE_JOIN_TOKEN=text.reveal())
        await registers(url)
        with agent(
            tmp_path / "second", "-join", text.reveal(), NODESTATE_ADDR=url
        ) as process:
            assert await asyncio.to_thread(process.wait, 30) == 1
        async with Client(url, tls=tls, token=admin) as client:
            assert [one.node_pool for one in await client.nodes.list()] == ["gpu"]
            assert [one.used for one in await client.join_tokens.list()] == [1]

            (node,) = await client.nodes.list()
            await client.nodes.purge(node.id)
            file.unlink()
            with agent(data, "-join-file", file, NODESTATE_ADDR=url) as process:
                await soon(lambda: has_said("needs a new join token") or process.poll())
                assert process.poll() is None
                file.write_text((await client.join_tokens.create())[0].reveal())
                await soon(client.nodes.list)
        logs += [server.log(), capfd.readouterr().err]

    assert "the join token is used up" in str(logs)
    assert text.secret.reveal() not in str(logs)


@pytest.mark.slow
async def test_a_joining_agent_waits_for_its_servers_until_it_is_stopped(
    tmp_path, capfd
):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"https://127.0.0.1:{closed.getsockname()[1]}"
        with agent(tmp_path, "-join", TOKEN, NODESTATE_ADDR=url) as process:
            await soon(lambda: "request failed" in capfd.readouterr().err)
            process.terminate()
            assert await asyncio.to_thread(process.wait, 30) == 0


@pytest.mark.slow
async def test_an_agent_that_cannot_save_the_ca_does_not_send_its_join_token(
    tmp_path, capfd
):
    (tmp_path / "ca.new").mkdir()
    async with serving(tmp_path, OURS, pem_of(OURS)) as (url, heard):
        with agent(tmp_path, "-join", TOKEN, NODESTATE_ADDR=url) as process:
            assert await asyncio.to_thread(process.wait, 30) == 1

    assert f"{tmp_path}/ca.pem: " in capfd.readouterr().err
    assert not (tmp_path / "ca.pem").exists()
    assert SECRET not in str(heard)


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
            (one,) = until(lambda: client.jobs.allocations("web"))
            until(lambda: b"".join(client.tasks.logs(one.id, "web")))

            assert nomad("alloc logs -job web") == "hello\n"
            nomad(f"alloc signal -s SIGHUP {one.id}")
            until(lambda: nomad(f"alloc logs -tail -n 1 {one.id}") == "hup\n")
            assert "web.stdout.0" in nomad(f"alloc fs {one.id} alloc/logs")
            assert "hello" in nomad(f"alloc fs {one.id} alloc/logs/web.stdout.0")
            assert "Memory Stats" in nomad(f"alloc status -stats {one.id}")
            assert "CPU Stats" in nomad(f"node status -stats {one.node_id}")
            nomad(f"alloc restart {one.id}")
            until(lambda: nomad(f"alloc logs {one.id}").count("hello") == 2)


@pytest.mark.slow
def test_nomads_cli_inspects_our_agents_tasks_over_tls_with_acls(tmp_path):
    box.play_in_box(nomads_commands, tmp_path)
