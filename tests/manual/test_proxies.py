"""Tests real nginx and HAProxy with the manual's settings, and idle clients behind
nginx's defaults.
"""

import asyncio
import json
import os
import re
import socket
import subprocess
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path

import aiohttp
import pytest
from yarl import URL

from nodestate.client import Client, Query
from nodestate.config.settings import ServerConfig
from nodestate.local.processes import take_free_ports, tied_group
from nodestate.model.node import UNREACHABLE
from tests import build
from tests.agents.hosts import agent, kill_all_in, script
from tests.cli.conftest import run_at
from tests.cluster.running import QUICK, RunningCluster, kill_all
from tests.real_server import running_server
from tests.scripted_server import raw_server
from tests.waiting import DEADLINE_S, read_soon, soon, until

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/operate/servers.md"
NGINX_FOLDERS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
REST_S = 150
"""More than two of nginx's time limits."""
BARE_NGINX = """
upstream nodestate { server 10.0.0.1:4646; server 10.0.0.2:4646; server 10.0.0.3:4646; }
server {
    listen *:8080;
    location / { proxy_pass http://nodestate; proxy_set_header Host $http_host; %s }
}
"""
UPGRADE = """
proxy_http_version 1.1;
proxy_set_header Upgrade $http_upgrade;
proxy_set_header Connection $http_connection;
"""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running_server(tmp_path_factory.mktemp("server")) as running:
        yield running


def block_in_manual(program):
    (block,) = re.findall(rf"(?ms)^```{program}\n(.*?)^```", PAGE.read_text("utf-8"))
    return block


def with_addresses(block, addresses, port):
    """Put our addresses in the place of the block's three."""
    for number, address in enumerate(addresses, 1):
        block = block.replace(f"10.0.0.{number}:4646", address)
    block, listener_count = re.subn(r"\*:8080", f"127.0.0.1:{port}", block)
    assert listener_count == 1
    assert "10.0.0." not in block
    return block


def as_nginx_conf(block, folder):
    """Put the block where Debian's file includes it, and all files into `folder`."""
    paths = "".join(f"{name}_temp_path {folder}/{name};" for name in NGINX_FOLDERS)
    return (
        f"daemon off; master_process off; pid {folder}/pid; events {{}}\n"
        f"error_log {folder}/errors;\n"
        "http { log_format short '$status $uri';\n"
        f"access_log {folder}/requests short; {paths}\n{block}}}"
    )


@contextmanager
def proxy(program, block, addresses, folder):
    """Run the program in front of three addresses, and yield its URL."""
    packages = ROOT / ".data" / program
    if not packages.exists():
        pytest.skip(f"needs {program}: run .ci/programs")
    (port,) = take_free_ports(1)
    config = folder / "config"
    text = with_addresses(block, addresses, port)
    if program == "nginx":
        text = as_nginx_conf(text, folder)
        flags = ["-e", "stderr", "-c", config]
    else:
        flags = ["-f", config]
    config.write_text(text)
    libraries = os.pathsep.join(map(str, packages.glob("usr/lib/*-linux-gnu*")))

    def is_listening():
        assert process.poll() is None, (folder / "log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(
            [packages / "usr/sbin" / program, *flags],
            env={"LD_LIBRARY_PATH": libraries},
            stderr=log,
            process_group=tied_group(),
        ) as process,
    ):
        try:
            until(is_listening)
            yield f"http://127.0.0.1:{port}"
        finally:
            process.kill()


@pytest.fixture(params=["nginx", "haproxy"])
def url(request, server, tmp_path):
    block = block_in_manual(request.param)
    with proxy(request.param, block, [server.address] * 3, tmp_path) as url:
        yield url


async def test_event_streams_blocking_queries_and_websockets_pass_through_the_proxy(
    url,
):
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


@pytest.mark.release
async def test_idle_agents_and_readers_get_no_errors_behind_a_default_nginx(tmp_path):
    grace_s = ServerConfig().heartbeat_grace_s
    with ExitStack() as stack:
        running = running_server(tmp_path / "server", heartbeat_grace_s=grace_s)
        server = stack.enter_context(running)
        urls = {}
        for name, lines in [("plain", ""), ("sockets", UPGRADE)]:
            folder = tmp_path / name
            folder.mkdir()
            stack.callback(kill_all_in, folder)
            nginx = proxy("nginx", BARE_NGINX % lines, [server.address] * 3, folder)
            urls[name] = stack.enter_context(nginx)
            flags = [f"-address={urls[name]}", f"-datacenter={name}"]
            stack.enter_context(agent(folder / "node", "-only-given-servers", *flags))

        async with (
            asyncio.timeout(REST_S + 2 * DEADLINE_S),
            asyncio.TaskGroup() as group,
        ):
            for name, url in urls.items():
                group.create_task(rest_behind(url, name, tmp_path / name))

        # Our readers try again, so only nginx knows of each request that has failed.
        for name in urls:
            assert (tmp_path / name / "errors").read_text() == ""
            requests = (tmp_path / name / "requests").read_text().splitlines()
            failed = [one for one in requests if one.startswith("5")]
            assert failed == []
            is_socket_refused = any(re.match("4.*/connect", one) for one in requests)
            assert is_socket_refused == (name == "plain")


def job_with_template(name):
    """Return a job for the datacenter `name`, whose task never ends and never writes."""
    text = (
        f'{{{{ with nomadVar "nomad/jobs/{name}" }}}}{{{{ .word }}}}{{{{ end }}}}'
        '{{ range service "absent" }}{{ .Port }}{{ end }}'
    )
    template = {"EmbeddedTmpl": text, "DestPath": "local/word", "ChangeMode": "noop"}
    task = script("exec sleep 3600", Templates=[template])
    groups = [build.group_body(Tasks=[task])]
    return build.job_body(name, Datacenters=[name], TaskGroups=groups)


async def rest_behind(url, name, folder):
    """Let a node, a template, a watch and a stream rest; then each has to hear of a change."""
    variable = f"nomad/jobs/{name}"
    async with Client(url) as client:

        async def running():
            found = await client.jobs.allocations(name)
            return [one for one in found if one.client_status == "running"]

        await client.variables.put(variable, {"word": "before"})
        await client.jobs.register(job_with_template(name))
        (before,) = await soon(running)
        (rendered,) = folder.glob("node/**/local/word")
        node_id = before.node_id
        watch = client.variables.read(variable).watch()
        await anext(watch)
        index = await client.events.last_index()
        stream = client.events.stream(f"Node:{node_id}", index=index + 1)

        async def nodes_until_closed():
            nodes = []
            async for entry in stream:
                nodes += [
                    json.loads(bytes(one.payload["Node"])) for one in entry.events
                ]
                if nodes[-1]["SchedulingEligibility"] == "ineligible":
                    break
            await stream.close()
            return nodes

        async with asyncio.TaskGroup() as group:
            watched = group.create_task(anext(watch))
            streamed = group.create_task(nodes_until_closed())
            await asyncio.sleep(REST_S)
            await client.variables.put(variable, {"word": "after"})
            await client.nodes.set_eligibility(node_id, "ineligible")

        assert watched.result().items == {"word": "after"}
        for node in streamed.result():
            assert node["Status"] == "ready"
            assert UNREACHABLE not in str(node.get("Conditions"))
        await soon(lambda: rendered.read_text() == "after")
        (after,) = await running()
        assert (after.id, after.task_states) == (before.id, before.task_states)
        await client.jobs.stop(name)
        await read_soon(running, lambda found: not found)


@pytest.mark.parametrize("program", ["nginx", "haproxy"])
async def test_doctor_and_stale_reads_work_through_the_proxy_without_quorum(
    program, tmp_path
):
    cluster = RunningCluster(tmp_path, count=3, settings=QUICK)
    survivor, *others = cluster.servers
    with ExitStack() as stack:
        stack.callback(cluster.destroy)
        async with cluster:
            await cluster.register(survivor, 1)
            await cluster.settle()
            kill_all(cluster.processes[one.name] for one in others)
            health = partial(cluster.get, survivor, "/v1/agent/health")
            await read_soon(health, lambda answer: answer.status == 500)
        addresses = [one.http for one in cluster.servers]
        url = stack.enter_context(
            proxy(program, block_in_manual(program), addresses, tmp_path)
        )
        if (
            program == "haproxy"
        ):  # it takes servers for healthy until it has checked them
            await soon(lambda: "no server available" in (tmp_path / "log").read_text())

        listing = partial(run_at, url, "node status -stale -quiet")
        await read_soon(listing, lambda ran: len(ran.out.split()) == 1)
        await read_soon(
            partial(run_at, url, "doctor"), lambda ran: "CRITICAL" in ran.out
        )


async def test_nginx_leaves_a_frozen_server_although_its_clients_hang_up(
    server, tmp_path
):
    outcomes = asyncio.Queue()

    async def stay_silent(reader, _):
        outcomes.put_nowait("frozen")
        await reader.read()

    async def ask(url):
        async with aiohttp.request("GET", f"{url}/v1/nodes") as answer:
            outcomes.put_nowait(answer.status)

    seen = []
    async with raw_server(stay_silent) as frozen:
        addresses = [frozen, server.address, server.address]
        with proxy("nginx", block_in_manual("nginx"), addresses, tmp_path) as url:
            for _ in range(30):
                asking = asyncio.create_task(ask(url))
                seen.append(await outcomes.get())
                if seen[-1] == "frozen":
                    asking.cancel()
                await asyncio.wait([asking])

    assert seen.count(200) >= 28


@pytest.mark.parametrize("program", ["nginx", "haproxy"])
@pytest.mark.parametrize(
    "line",
    [
        "PUT /v1/system/gc",
        "PUT /v1/nodes/heartbeat",
        "GET /v1/nodes?filter=Drain",
        "HEAD /v1/jobs?stale&filter=Stop",
    ],
)
async def test_a_server_learns_that_a_caller_has_hung_up(program, line, tmp_path):
    arrived = asyncio.Event()
    hung_up = asyncio.Event()

    async def serve(reader, writer):
        if line.encode() not in await reader.readline():  # a health check
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            await reader.read()
            return
        arrived.set()
        with suppress(ConnectionResetError):
            await reader.read()
        hung_up.set()

    async with raw_server(serve) as busy:
        with proxy(program, block_in_manual(program), [busy] * 3, tmp_path) as url:
            port = int(url.rpartition(":")[2])
            with socket.create_connection(("127.0.0.1", port)) as client:
                client.sendall(f"{line} HTTP/1.1\r\nHost: proxy\r\n\r\n".encode())
                await soon(arrived.is_set)

            await soon(hung_up.is_set)


@asynccontextmanager
async def nginx_before_failures(folder, *, dead_count=0, loses_answer=False):
    """Yield the proxy's URL, and the line, body and key of each request that a server has read.

    The first `dead_count` servers refuse connections. With `loses_answer`, the first server that
    reads a request hangs up.
    """
    arrived = []

    async def serve(reader, writer):
        line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().splitlines()
        headers = dict(one.split(": ", 1) for one in lines if one)
        body = await reader.readexactly(int(headers.get("Content-Length", 0)))
        key = headers.get("Idempotency-Key")
        arrived.append((line.removesuffix(" HTTP/1.1"), body, key))
        if len(arrived) > 1 or not loses_answer:
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")

    dead = [f"127.0.0.1:{port}" for port in take_free_ports(dead_count)]
    async with raw_server(serve) as living:
        addresses = dead + [living] * (3 - dead_count)
        with proxy("nginx", block_in_manual("nginx"), addresses, folder) as url:
            yield url, arrived


async def status_of(url, line, **options):
    method, target = line.split()
    whole = URL(url + target, encoded=True)
    async with aiohttp.request(method, whole, **options) as answer:
        return answer.status


@pytest.mark.parametrize("dead_count", [0, 1])
@pytest.mark.parametrize(
    "line",
    [
        "PUT /v1/job/a/dispatch",
        "POST /v1/job/a/dispatch",
        "DELETE /v1/job/a",
        "PUT /v1/var/a?lock-acquire",
        # These only look like heartbeats, renewals and lists.
        "PUT /v1/node/pool/heartbeat",
        "PUT /v1/var/v1/nodes/heartbeat",
        "PUT /v1/var/a&lock-renew?namespace=lock-renew",
        "PUT /v1/job/a/dispatch?lock-renew",
        "DELETE /v1/var/a?lock-renew",
        "DELETE /v1/evaluations?filter=a",
    ],
)
async def test_nginx_repeats_no_write_that_it_has_sent(line, dead_count, tmp_path):
    failing = nginx_before_failures(tmp_path, dead_count=dead_count, loses_answer=True)
    async with failing as (url, arrived):
        status = await status_of(url, line)

    assert (status, arrived) == (502, [(line, b"", None)])


async def test_nginx_repeats_no_websocket_since_it_may_run_a_command(tmp_path):
    line = "GET /v1/client/allocation/a/exec"
    async with nginx_before_failures(tmp_path, loses_answer=True) as (url, arrived):
        status = await status_of(url, line, headers={"Upgrade": "WebSocket"})

    assert (status, len(arrived)) == (502, 1)


@pytest.mark.parametrize("method", ["PUT", "POST", "DELETE"])
@pytest.mark.parametrize("size", [2, 500_000], ids=["in memory", "in a file"])
async def test_nginx_retries_an_unsent_write_on_the_next_live_server(
    method, size, tmp_path
):
    line = f"{method} /v1/job/a%2Fb?namespace=c"
    body = b"x" * size
    async with nginx_before_failures(tmp_path, dead_count=2) as (url, arrived):
        statuses = [await status_of(url, line, data=body) for _ in range(3)]

    assert statuses == [200] * 3
    assert arrived == [(line, body, None)] * 3
    assert (tmp_path / "errors").read_text().count("Connection refused") == 2


async def test_nginx_answers_a_write_with_502_if_all_servers_are_dead(tmp_path):
    async with nginx_before_failures(tmp_path, dead_count=3) as (url, _):
        statuses = [await status_of(url, "PUT /v1/jobs") for _ in range(2)]

    assert statuses == [502, 502]


@pytest.mark.parametrize(
    "line",
    [
        "GET /v1/nodes",
        "HEAD /v1/event/stream",
        "GET /v1/nodes?filter=Drain",
        f"PUT /v1/node/{build.id_of(1)}/heartbeat",
        f"POST /v1/node/{build.id_of(1)}/heartbeat?region=global",
        "PUT /v1/nodes/heartbeat",
        "POST /v1/nodes/heartbeat",
        "PUT /v1/var/a/b?lock-renew",
        "POST /v1/var/a?namespace=b&lock-renew=&region=global",
    ],
)
async def test_nginx_repeats_reads_heartbeats_and_lock_renewals(line, tmp_path):
    async with nginx_before_failures(tmp_path, loses_answer=True) as (url, arrived):
        # Java's client offers this upgrade with each request.
        status = await status_of(url, line, data=b"{}", headers={"Upgrade": "h2c"})

    assert (status, arrived) == (200, [(line, b"{}", None)] * 2)


async def test_our_client_repeats_a_write_under_its_key_after_a_502(tmp_path):
    async with (
        nginx_before_failures(tmp_path, loses_answer=True) as (url, arrived),
        Client(url) as client,
    ):
        await client.jobs.stop("a")

    first_key, second_key = (key for _, _, key in arrived)
    assert first_key
    assert second_key == first_key
