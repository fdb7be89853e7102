"""The manual's blocks for nginx and HAProxy, each run by the real program."""

import os
import re
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path

import aiohttp
import pytest

from nodestate.client import Client, Query
from nodestate.local.processes import take_free_ports, tied_group
from tests import build
from tests.real_server import running_server
from tests.waiting import DEADLINE_S, until

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs/operate/servers.md"
NGINX_FOLDERS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running_server(tmp_path_factory.mktemp("server")) as running:
        yield running


def block_of(program, server, port):
    """Return the manual's block, with our one server in the place of its three."""
    (block,) = re.findall(rf"(?ms)^```{program}\n(.*?)^```", PAGE.read_text("utf-8"))
    block, server_count = re.subn(r"10\.0\.0\.\d:4646", server.address, block)
    block, listener_count = re.subn(r"\*:8080", f"127.0.0.1:{port}", block)
    assert (server_count, listener_count) == (3, 1)
    return block


def as_nginx_conf(block, folder):
    """Put the block where Debian's file includes it, and all files into `folder`."""
    paths = "".join(f"{name}_temp_path {folder}/{name};" for name in NGINX_FOLDERS)
    return (
        f"daemon off; master_process off; pid {folder}/pid; events {{}}\n"
        f"http {{ access_log off; {paths}\n{block}}}"
    )


@contextmanager
def proxy(program, server, folder):
    """Run the program in front of the server, and yield its URL."""
    packages = ROOT / ".data" / program
    if not packages.exists():
        pytest.skip(f"needs {program}: run .ci/programs")
    (port,) = take_free_ports(1)
    config = folder / "config"
    text = block_of(program, server, port)
    if program == "nginx":
        text = as_nginx_conf(text, folder)
        flags = ["-e", "stderr", "-c", config]
    else:
        flags = ["-f", config]
    config.write_text(text)
    libraries = os.pathsep.join(map(str, packages.glob("usr/lib/*-linux-gnu*")))

    def is_listening():
        assert process.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(
        [packages / "usr/sbin" / program, *flags],
        env={"LD_LIBRARY_PATH": libraries},
        process_group=tied_group(),
    ) as process:
        try:
            until(is_listening)
            yield f"http://127.0.0.1:{port}"
        finally:
            process.kill()


@pytest.fixture(params=["nginx", "haproxy"])
def url(request, server, tmp_path):
    with proxy(request.param, server, tmp_path) as url:
        yield url


async def test_events_blocking_reads_and_websockets_pass(url):
    node = build.node_body(build.id_of(int(url.rpartition(":")[2])))
    timeout = aiohttp.ClientTimeout(total=DEADLINE_S)
    async with (
        Client(url) as client,
        aiohttp.ClientSession(url, timeout=timeout) as session,
        # Its headers come before there is any event.
        session.get("/v1/event/stream?topic=Node") as stream,
    ):
        await client.agents.register(node)
        while node["ID"].encode() not in await stream.content.readline():
            assert not stream.content.at_eof()

        index = (await client.nodes.read(node["ID"]).answer()).index
        waited = await client.nodes.read(node["ID"], Query(index=index, wait_s=0.2))
        assert waited.id == node["ID"]

        path = f"/v1/node/{node['ID']}/connect"
        secret = {"X-Nomad-Token": node["SecretID"]}
        async with session.ws_connect(path, headers=secret, autoping=False) as link:
            await link.ping(b"through")
            while (await link.receive(DEADLINE_S)).data != b"through":
                assert not link.closed
