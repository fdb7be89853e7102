"""Tests the client with several servers behind one address: a DNS name, or a load balancer."""

import asyncio
import socket
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import pytest
from aiohttp import web

from nodestate.agents.links import HttpLink
from nodestate.client import ONCE, Client, servers
from nodestate.client.client import transport_of
from nodestate.client.messages import Repeat, Request
from nodestate.client_tls import client_context
from nodestate.config.settings import ServerConfig
from nodestate.errors import OutcomeUnknownError, ResponseError, UnreachableError
from nodestate.tls.contexts import http_context
from nodestate.wire.nodes import CLUSTER_HEADER, PROBE_HEADER
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2")
A, B, C, NOBODY = (f"127.0.0.{n}" for n in range(1, 5))


class Site:
    """Servers at A, B and C. Every name has the addresses `ips`."""

    def __init__(self):
        self.ips = [A, B, C]
        self.frozen = set()
        self.status = 200
        self.headers = {}
        self.asked = []
        self.port = 0

    def getaddrinfo(self, _, port, *__, **___):
        if not self.ips:
            raise socket.gaierror(socket.EAI_AGAIN, "no name server")
        return [
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", (x, port)) for x in self.ips
        ]

    async def handle(self, request):
        ip = request.transport.get_extra_info("sockname")[0]
        if PROBE_HEADER not in request.headers:
            peer = request.transport.get_extra_info("peername")
            self.asked.append(
                SimpleNamespace(ip=ip, peer=peer, headers=request.headers)
            )
        if ip in self.frozen:
            await asyncio.Event().wait()
        return web.json_response([ip], status=self.status, headers=self.headers)

    @asynccontextmanager
    async def client(self, server_tls=None, **options):
        runner = web.ServerRunner(web.Server(self.handle, handler_cancellation=True))
        await runner.setup()
        async with AsyncExitStack() as opened:
            opened.push_async_callback(runner.cleanup)
            for ip in (A, B, C):
                await web.TCPSite(runner, ip, self.port, ssl_context=server_tls).start()
                self.port = runner.addresses[0][1]
            address = f"{'https' if server_tls else 'http'}://api.test:{self.port}"
            yield await opened.enter_async_context(
                Client(address, retries=ONCE, **options)
            )


@pytest.fixture
def site(monkeypatch):
    site = Site()
    monkeypatch.setattr(socket, "getaddrinfo", site.getaddrinfo)
    monkeypatch.setattr(servers, "STAGGER_S", 0.01)
    return site


async def test_a_write_skips_the_frozen_ip_addresses_of_a_host_name(site):
    site.frozen = {A, B}
    async with site.client() as client:
        await transport_of(client).change("/v1/x", repeat=Repeat.NEVER)

    (asked,) = site.asked
    assert (asked.ip, asked.headers["Host"]) == (C, f"api.test:{site.port}")


@pytest.mark.slow
async def test_a_certificate_is_checked_against_the_name(site, tmp_path):
    authority = make_authority()
    pair = server_pair(authority, dns_names=["api.test"])  # and for the address A
    certificate, key = write_pair(tmp_path, "http", pair)
    context = http_context(ServerConfig(http_tls_cert=certificate, http_tls_key=key))
    tls = client_context(ca_cert=write_authority(tmp_path, authority))
    site.ips = [NOBODY, B]
    async with site.client(context, tls=tls) as client:
        assert await client.status.peers() == [B]
        calls = transport_of(client)
        assert await calls.connections.probe(calls.address)
        site.ips = [A, B]
        async with Client(
            f"https://other.test:{site.port}", tls=tls, retries=ONCE
        ) as other:
            with pytest.raises(UnreachableError, match="TLS"):
                await other.status.peers()


async def test_the_client_follows_dns_changes_and_keeps_its_servers_when_dns_fails(
    site, monkeypatch
):
    monkeypatch.setattr(servers, "REFRESH_WAIT_S_MAX", DEADLINE_S)
    monkeypatch.setattr(servers, "LOOK_UP_EVERY_S", 0)
    async with site.client() as client:
        for ips, wanted in [([A], A), ([NOBODY, B], B), ([C, B], B), ([], B)]:
            site.ips = ips
            assert await client.status.peers() == [wanted]
        lookups = transport_of(client).tasks
        assert not any(one.exception() for one in lookups if one.done())


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1", "[::1]"])
async def test_a_host_that_names_one_machine_counts_as_one_server(site, host):
    assert await servers.servers_at(f"http://{host}:1") == [f"http://{host}:1"]


async def test_a_write_in_doubt_goes_to_each_given_address_in_order(site):
    site.status = 504
    async with site.client():
        addresses = [f"http://{ip}:{site.port}" for ip in (A, B, C)]
        async with Client(addresses, retries=ONCE) as client:
            with pytest.raises(OutcomeUnknownError):
                await transport_of(client).change("/v1/x")

    assert [one.ip for one in site.asked] == [A, B, C]


@pytest.mark.parametrize(("headers", "count"), [({}, 1), ({CLUSTER_HEADER: "ours"}, 3)])
async def test_a_write_in_doubt_is_repeated_only_if_the_server_honours_idempotency_keys(
    site, headers, count
):
    site.status, site.headers = 504, headers
    async with site.client() as client:
        with pytest.raises(OutcomeUnknownError):
            await transport_of(client).change("/v1/x")

    keys = [one.headers["Idempotency-Key"] for one in site.asked]
    assert keys == keys[:1] * count


async def test_a_dead_address_does_not_hide_a_live_servers_error_response(site):
    site.ips, site.status = [A, NOBODY], 503
    async with site.client() as client:
        with pytest.raises(ResponseError) as raised:
            await client.status.peers()

    assert (raised.value.address,) == client.addresses


@pytest.mark.parametrize("way", ["send", "stream"])
async def test_no_idle_connection_is_used_after_a_silence(site, way):
    site.ips = [A]
    hasty = Request(method="GET", path="/", repeat=Repeat.HARMLESS, timeout_s=0.01)
    async with site.client() as client:
        await asyncio.gather(*(client.status.peers() for _ in range(3)))
        old_peers = {one.peer for one in site.asked}
        site.frozen = {A}
        with pytest.raises(UnreachableError):
            await getattr(transport_of(client), way)(hasty)
        site.frozen = set()
        await client.status.peers()

    assert site.asked[-1].peer not in old_peers


async def test_an_agent_has_a_lasting_link_for_each_address(site):
    site.status = 503
    async with site.client() as client:
        link = HttpLink(client)
        parts = await link.split()
        assert [one._nodes._calls.address[-9:] for one in parts] == [A, B, C]
        assert not link.is_new_address
        link.stay_with("ours")
        for part in parts:
            with pytest.raises(ResponseError):
                await part.probe(SimpleNamespace(node_id="n", secret_id="s"))
        for ips, wanted in [([C, B], parts[1:]), ([], parts[1:]), ([A], [link])]:
            site.ips = ips
            assert await link.split() == wanted

    asked = [(one.ip, one.headers[CLUSTER_HEADER]) for one in site.asked]
    assert asked == [(A, "ours"), (B, "ours"), (C, "ours")]
