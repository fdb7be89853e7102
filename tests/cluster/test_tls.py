"""Tests real servers that authenticate by TLS: strangers, and keys that are replaced under load."""

import asyncio
import contextlib
import os
import signal
import ssl
import subprocess
import sys

import aiohttp
import pytest

from nodestate.client import Client
from nodestate.client_tls import client_context
from nodestate.config.settings import ServerConfig, split_address
from nodestate.formats.secret import Secret, new_cluster_key
from nodestate.raft.messages import PROTOCOL_VERSION, Hello, encode_frame
from nodestate.tls.contexts import PeerTls
from tests.authorities import (
    make_authority,
    peer_settings,
    server_pair,
    write_authority,
    write_pair,
    write_secret,
)
from tests.cluster.asking import asking
from tests.cluster.running import log_lines
from tests.waiting import soon

pytestmark = pytest.mark.release


def reloads(cluster, files):
    return len(log_lines(cluster.processes[files.name], "certificates reloaded"))


async def reload_all(cluster):
    """Have every server read its keys and certificates again, one after another."""
    for files in cluster.servers:
        before = reloads(cluster, files)
        os.kill(cluster.processes[files.name].pid, signal.SIGHUP)
        await soon(
            lambda f=files, n=before: reloads(cluster, f) > n
        )  # mypy infers no lambda with defaults


async def restart_leader(cluster, asked):
    """Restart who leads: its connections, in both directions, begin anew."""
    leader = await cluster.wait_for_leader()
    cluster.processes[leader.name].stop()
    cluster.processes[leader.name].start()
    await cluster.wait_for_leader()
    await asked.go_on()


async def is_let_through(files, context):
    """Say whether a stranger with this context gets a word in as server9."""
    host, port = split_address(files.peer)
    heard = b""
    with contextlib.suppress(OSError):
        reader, writer = await asyncio.open_connection(
            host, port, ssl=context, server_hostname="peer"
        )
        writer.write(encode_frame(Hello(PROTOCOL_VERSION, "server9", "i", None)))
        with contextlib.suppress(OSError):
            heard = await reader.read(1 << 16)
        writer.close()
    return heard != b""


def stranger(key):
    config = ServerConfig(name="server9", cluster_keys=Secret(key))
    context = PeerTls(config).contexts.dialling
    context.verify_mode = ssl.CERT_NONE
    return context


async def test_cluster_keys_are_rotated_while_writes_go_on(make_cluster, tmp_path):
    old, new = new_cluster_key(), new_cluster_key()
    path = tmp_path / "cluster-key"

    def set_keys(*keys):
        write_secret(path, "\n".join(keys).encode())

    set_keys(old)
    running = make_cluster(cluster_key_file=str(path))
    async with running as cluster, asking(cluster) as asked:
        await asked.go_on()
        for keys in ([old, new], [new, old], [new]):
            set_keys(*keys)
            await reload_all(cluster)
            await asked.go_on()
        # Only now does each server have to prove itself with the new key.
        await restart_leader(cluster, asked)
        for files in cluster.servers:
            await check_strangers_stay_outside(cluster, files, old)
            assert await is_let_through(files, stranger(new))


async def test_cluster_keys_are_rotated_by_restarts_alone(make_cluster):
    old, new = new_cluster_key(), new_cluster_key()
    cluster = make_cluster()
    for process in cluster.processes.values():
        process.start({"NODESTATE_CLUSTER_KEYS": f"{old},{new}"})
    async with cluster, asking(cluster) as asked:
        await asked.go_on()
        for keys in (f"{new},{old}", new):
            for process in cluster.processes.values():
                process.stop()
                process.start({"NODESTATE_CLUSTER_KEYS": keys})
                await cluster.wait_for_leader()
            await asked.go_on()
        for files in cluster.servers:
            assert not await is_let_through(files, stranger(old))
            text = cluster.processes[files.name].log_text()
            assert old not in text
            assert new not in text


def configure(files, settings):
    """Add settings to one server's configuration."""
    lines = [f'{name} = "{value}"' for name, value in settings.items()]
    old = files.config_path.read_text()
    files.config_path.write_text("\n".join([*lines, old]))


def certify(files, by, *trusted):
    """Give a server a new certificate, and the authorities that it is to trust."""
    return peer_settings(
        files.directory / f"tls-{files.name}", server_pair(by, files.name), *trusted
    )


async def test_certificates_are_exchanged_while_writes_go_on(make_cluster):
    old, new = make_authority(), make_authority()
    cluster = make_cluster()
    for files in cluster.servers:
        configure(files, certify(files, old, old))
    async with cluster, asking(cluster) as asked:
        await asked.go_on()
        for by, trusted in ((old, [old, new]), (new, [old, new]), (new, [new])):
            for files in cluster.servers:
                certify(files, by, *trusted)
            await reload_all(cluster)
            await asked.go_on()

        # A certificate that cannot be used leaves the one before it in use.
        _, follower, _ = await cluster.roles()
        expired = server_pair(new, follower.name, days_ago=9)
        peer_settings(follower.directory / f"tls-{follower.name}", expired, new)
        process = cluster.processes[follower.name]
        os.kill(process.pid, signal.SIGHUP)
        (line,) = await soon(lambda: log_lines(process, "certificates not reloaded"))
        assert "peers would refuse it: certificate has expired" in line["error"]
        assert "PRIVATE" not in process.log_text()

        await restart_leader(cluster, asked)
        async with Client(follower.url) as client:
            await client.operator.transfer_leadership(server_id=follower.name)
        assert await cluster.wait_for_leader() == follower


async def test_a_reload_without_anything_to_reload_ends_no_server(make_cluster):
    async with make_cluster(count=1) as cluster:
        await reload_all(cluster)

        assert await cluster.is_serving(cluster.servers[0])


async def check_strangers_stay_outside(cluster, files, former_key):
    reader, writer = await asyncio.open_connection(*split_address(files.peer))
    writer.write(encode_frame(Hello(PROTOCOL_VERSION, "server1", "i", None)))
    assert (await reader.read())[:1] in {b"", b"\x15"}  # an alert of TLS at most
    writer.close()
    assert not await is_let_through(files, stranger(former_key))
    assert not await is_let_through(files, stranger(new_cluster_key()))
    assert not await is_let_through(files, client_context(skip_verify=True))
    assert await refused_count(cluster, files) >= 4


async def refused_count(cluster, files):
    answer = await cluster.get(files, "/v1/metrics?format=prometheus")
    name = "nodestate_replication_tls_refused_total"
    for line in answer.body.decode().splitlines():
        if line.startswith(f"{name} "):
            return float(line.split()[1])
    raise AssertionError(f"{name} is no metric")


async def test_clients_and_commands_are_served_over_tls(make_cluster, tmp_path):
    authority = make_authority()
    ca = write_authority(tmp_path, authority)
    certificate, key = write_pair(tmp_path, "http", server_pair(authority))
    client, client_key = write_pair(
        tmp_path,
        "client",
        server_pair(authority, is_server=False, dns_names=("client.global.nodestate",)),
    )
    cluster = make_cluster(
        count=1,
        http_tls_cert=certificate,
        http_tls_key=key,
        http_tls_client_ca=ca,
        http_tls_verify_client=True,
    )
    files = cluster.servers[0]
    assert files.url.startswith("https://127.0.0.1:")
    cluster.processes[files.name].start()
    context = client_context(ca_cert=ca, client_cert=client, client_key=client_key)
    connector = aiohttp.TCPConnector(ssl=context)
    async with aiohttp.ClientSession(connector=connector) as session:

        async def is_serving():
            try:
                async with session.get(f"{files.url}/v1/agent/health") as answer:
                    return answer.status == 200
            except aiohttp.ClientConnectorError:
                return False

        await soon(is_serving)
        body = {"Nodes": [{"ID": "x"}]}
        async with session.post(f"{files.url}/v1/nodes", json=body) as answer:
            assert answer.status == 200
        index = int(
            (await session.get(f"{files.url}/v1/nodes")).headers["X-Nomad-Index"]
        )
        waited = f"{files.url}/v1/nodes?index={index}&wait=50ms"
        async with session.get(waited) as answer:
            assert (answer.status, await answer.json()) == (200, [])

    process = cluster.processes[files.name]
    (line,) = await soon(lambda: log_lines(process, "server started"))
    assert line["url"] == files.url
    environment = {
        "NOMAD_ADDR": files.url,
        "NOMAD_CACERT": ca,
        "NOMAD_CLIENT_CERT": client,
        "NOMAD_CLIENT_KEY": client_key,
    }
    assert server_members({}, files.url).returncode == 1
    shown = server_members(environment)
    assert (shown.returncode, shown.stderr) == (0, "")
    assert "server1" in shown.stdout
    flags = ["-ca-cert", ca, "-client-cert", client, "-client-key", client_key]
    assert server_members({}, files.url, *flags).returncode == 0


def server_members(environment, address="", *flags):
    words = ["-m", "nodestate", "server", "members", *flags]
    words += ["-address", address] if address else []
    return subprocess.run(
        [sys.executable, *words],
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        check=False,
    )
