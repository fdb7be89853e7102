"""Tests the Consul API that the agent serves over HTTP, with a real catalog and a fake server."""

import asyncio
import socket
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from urllib.parse import quote

import aiohttp
import pytest
from hypothesis import given, settings, strategies as st
from structlog.testing import capture_logs

from nodestate.agents.host.names import catalog, consul_api
from nodestate.agents.host.names.askers import Askers
from nodestate.agents.host.names.consul_api import (
    CATALOG,
    CHECKS,
    HEALTH,
    SELF,
    SERVICES,
    ConsulApi,
)
from nodestate.agents.servers import Servers
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.errors import ConfigError
from nodestate.model.service import (
    CRITICAL,
    DISCONNECTED,
    PASSING,
    PENDING,
    STOPPING,
    WARNING,
)
from nodestate.wire.services import FoundInstance, FoundName, NamesFound, ServiceStub
from tests.waiting import DEADLINE_S, soon

WEB = f"{HEALTH}web"


def instance(id_, service_name="web", datacenter="dc1", **fields):
    return FoundInstance(
        id=id_, service_name=service_name, datacenter=datacenter, **fields
    )


INSTANCES = (
    instance("a", tags=("x", "Y"), meta={"k": "v"}, health=PASSING),
    instance("b", tags=("x",), health=CRITICAL),
    instance("c", datacenter="dc2"),
    instance("d", "db"),
)


class Node:
    """The catalog's server and disk, and a client of the API."""

    address = ""

    def __init__(self):
        self.index, self.asked, self.changed = 0, set(), asyncio.Event()
        self.is_cut_off = False
        self.offer(*INSTANCES)

    def offer(self, *instances):
        self.instances = instances
        self.index += 1
        self.changed.set()
        self.changed = asyncio.Event()

    async def look_up(self, _node, indexes, _wait_s):
        self.asked.update(indexes)
        while self.is_cut_off or set(indexes.values()) == {self.index}:
            await self.changed.wait()
        return NamesFound(
            index=self.index, names={key: self._found(key) for key in indexes}
        )

    def _found(self, key):
        if name := key.partition(".")[2]:
            return FoundName(
                instances=tuple(
                    x for x in self.instances if x.service_name.lower() == name
                )
            )
        stubs = (
            ServiceStub(service_name=x.service_name, tags=x.tags)
            for x in self.instances
        )
        return FoundName(services=tuple(stubs))

    def read(self, _name):
        return None

    async def replace(self, _name, _content):
        pass

    async def ask(self, path, method="GET", **more):
        answer = await self.session.request(method, path, **more)
        await answer.read()
        return answer

    async def json(self, path):
        return await (await self.ask(path)).json()

    async def index_of(self, path):
        return int((await self.ask(path)).headers["X-Consul-Index"])

    async def blocked(self, path):
        """Return the task of a request that has reached the API with the current index."""
        index, count = await self.index_of(path), self.api.requests_count
        task = asyncio.create_task(self.ask(f"{path}?index={index}"))
        await soon(lambda: self.api.requests_count > count)
        return task

    async def send(self, sent):
        """Return the first line of the answer to some bytes."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        writer.write(sent)
        try:
            return await asyncio.wait_for(reader.readline(), DEADLINE_S)
        except ConnectionError:
            return b""
        finally:
            writer.transport.abort()


@asynccontextmanager
async def serving():
    node, clock = Node(), SystemClock()
    identity = SimpleNamespace(number=0, node_id="here")
    servers = Servers([node], clock=clock, ids=SystemIdSource())
    known = catalog.Catalog(servers, identity, node, clock=clock)
    node.api = ConsulApi(known, "dc1", clock)
    running = asyncio.create_task(known.run())
    try:
        async with (
            node.api.listening("127.0.0.1", 0) as node.port,
            aiohttp.ClientSession(f"http://127.0.0.1:{node.port}") as node.session,
        ):
            yield node
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running


@pytest.fixture
async def node(monkeypatch):
    for name in ("WATCH_S_MIN", "PAUSE_S"):
        monkeypatch.setattr(catalog, name, 0.001)
    monkeypatch.setattr(catalog, "ANSWER_S_MAX", DEADLINE_S)
    async with serving() as node:
        yield node


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("asked", "ids"),
    [
        ("WEB", "abc"),
        ("other", ""),
        ("web?cached=&stale=&consistent=&wait=120000ms&token=t&dc=&filter=", "abc"),
        ("web?passing", "ac"),
        ("web?passing=1", "ac"),
        ("web?passing=false", "abc"),
        ("web?tag=X", "ab"),
        ("web?tag=x&tag=y", "a"),
        ("web?dc=dc1", "ab"),
        ("web?dc=dc2", "c"),
        ('web?filter="x" in Service.Tags', "ab"),
        ('web?filter=Service.Meta.k == "v"', "a"),
        ('web?filter=Service.Meta["external-source"] == nomad', "abc"),
        ("web?filter=all Checks as c { c.Status == passing }", "ac"),
        ("web?filter=(Checks.Status != critical and x in Checks.ServiceTags)", "a"),
        ('web?filter=Checks.Notes == "" and Checks.Name contains web', "abc"),
        ("web?filter=Node.Meta.rack == a", ""),
        ("web?filter=Node.Meta.rack != a and lan in Node.TaggedAddresses", "abc"),
        ('web?filter=Service.Kind == "" and Service.Weights.Passing == 1', "abc"),
        ('web?filter=Service.Proxy.DestinationServiceName != ""', ""),
        ("web?filter=Service.Connect.Native == false", "abc"),
        (f"web?index={2**63}", "abc"),
    ],
)
async def test_query_parameters_filter_the_instances_of_a_service(node, asked, ids):
    assert [one["Service"]["ID"] for one in await node.json(HEALTH + asked)] == [*ids]


async def test_the_catalog_has_consuls_fields_for_a_plain_service(node):
    plain = 'ServiceKind != "connect-proxy" and NodeMeta.rack != a'

    first, *_ = await node.json(f"{CATALOG}web?filter={plain}")

    assert first["ServiceWeights"] == {"Passing": 1, "Warning": 1}
    assert [*await node.json(f"{SERVICES}?filter={plain}")] == ["db", "web"]


async def test_fabios_keys_are_empty_and_a_read_of_them_blocks(node):
    path = "/v1/kv/fabio/config"
    answer = await node.ask(f"{path}?recurse=&consistent=")
    waiting = await node.blocked(path)

    assert (answer.status, await answer.text()) == (404, "")
    assert (await node.ask(f"{path}?index=1&wait=1ms")).status == 404
    assert not waiting.done()
    waiting.cancel()


async def test_the_log_says_once_that_connect_must_be_turned_off(node):
    with capture_logs() as logged:
        await node.ask("/v1/kv/key")
        assert not logged
        for path in ("roots", "leaf/traefik"):
            assert (await node.ask(f"/v1/agent/connect/ca/{path}")).status == 501

    assert ["connectAware" in one["event"] for one in logged] == [True]


async def test_the_ipv6_wildcard_address_accepts_ipv4_too(node):
    try:
        held = socket.create_server(
            ("::", 0), family=socket.AF_INET6, dualstack_ipv6=True
        )
    except OSError, ValueError:
        pytest.skip("no IPv6")
    with held:
        port = held.getsockname()[1]

    async with node.api.listening("::", port):
        for host in ("127.0.0.1", "[::1]"):
            assert (await node.ask(f"http://{host}:{port}{SELF}")).status == 200


async def test_a_withheld_instance_is_in_neither_the_catalog_nor_the_list_of_checks(
    node,
):
    node.offer(instance("old"), instance("copy", health=PENDING, withheld=True))

    for path in f"{CATALOG}web", CHECKS:
        assert [one["ServiceID"] for one in await node.json(path)] == ["old"]


async def test_health_maps_to_consuls_three_statuses_and_stopping_instances_are_omitted(
    node,
):
    healths = ("", PASSING, WARNING, CRITICAL, PENDING, DISCONNECTED, STOPPING)
    node.offer(*(instance(one, health=one) for one in healths))

    checks = await node.json(CHECKS)

    assert [one["Status"] for one in checks] == ["passing"] * 2 + ["warning"] + [
        "critical"
    ] * 3
    assert [one["Checks"][0] for one in await node.json(WEB)] == checks
    # Traefik 2 pairs the two lists by position.
    assert [one["ServiceID"] for one in await node.json(f"{CATALOG}web")] == [
        *healths[:-1]
    ]


async def test_the_unfiltered_list_of_services_watches_no_instances(node):
    assert await node.json(SERVICES) == {"db": [], "web": ["Y", "x"]}
    assert node.asked == {"default."}
    assert await node.json(f"{SERVICES}?dc=dc2") == {"web": []}
    assert [*await node.json(f'{SERVICES}?filter=ServiceTags contains "x"')] == ["web"]


async def test_service_names_that_differ_only_in_case_duplicate_no_check(node):
    node.offer(instance("a", "web"), instance("b", "Web"))
    assert len(await node.json(CHECKS)) == 2


@pytest.mark.parametrize("path", [WEB, f"{CATALOG}web", SERVICES, CHECKS])
async def test_a_read_blocks_until_each_change(node, path):
    for instances in ([instance("e"), instance("f", "new")], []):
        index, before = await node.index_of(path), await node.json(path)
        waiting = await node.blocked(path)

        node.offer(*instances)

        answer = await waiting
        assert int(answer.headers["X-Consul-Index"]) > index
        assert await answer.json() != before


async def test_a_change_of_health_ends_only_the_waits_that_it_concerns(node):
    others = [await node.blocked(one) for one in (WEB, SERVICES)]
    checks = await node.blocked(CHECKS)

    node.offer(*INSTANCES[:3], instance("d", "db", health=CRITICAL))

    assert (await (await checks).json())[0]["Status"] == "critical"
    node.offer()
    assert [await (await one).json() for one in others] == [[], {}]


async def test_a_blocking_query_ends_after_its_wait_or_at_the_limit(node, monkeypatch):
    index = await node.index_of(WEB)
    assert await node.index_of(f"{WEB}?index={index}&wait=1ms") == index
    monkeypatch.setattr(consul_api, "WAIT_S_MAX", 0.001)
    assert await node.index_of(f"{WEB}?index={index}&wait=9h") == index


async def test_without_servers_an_unknown_name_is_an_error_and_not_empty(
    node, monkeypatch
):
    before = await node.json(WEB)
    node.is_cut_off = True
    monkeypatch.setattr(catalog, "ANSWER_S_MAX", 0.001)

    assert await node.json(WEB) == before
    assert (await node.ask(f"{HEALTH}db")).status == 503


async def test_listing_all_checks_is_refused_if_there_are_too_many_services_to_watch(
    node, monkeypatch
):
    monkeypatch.setattr(consul_api, "NAMES_MAX", 2)
    assert "too many services" in await (await node.ask(CHECKS)).text()
    assert node.asked == {"default."}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("path", "headers", "status", "text"),
    [
        ("/v1/kv/key", {}, 501, "not offered"),
        ("/v1/health/connect/web", {}, 501, "not offered"),
        (HEALTH, {}, 400, "Missing service name"),
        (f"{SERVICES}?node-meta=a:b", {}, 400, "'node-meta' is not offered"),
        (f"{SERVICES}?tag=x", {}, 400, "'tag' is not offered"),
        (f"{WEB}?ns=other", {}, 400, "'ns' is not offered"),
        (f"{WEB}?dc=a&dc=b", {}, 400, "twice"),
        (f"{WEB}?index=-1", {}, 400, "Invalid index"),
        (f"{WEB}?wait=soon", {}, 400, "invalid duration"),
        (f"{WEB}?passing=maybe", {}, 400, "?passing"),
        (f"{WEB}?filter=Node.Rack == b", {}, 400, "Rack"),
        (WEB, {"X-Consul-Namespace": "other"}, 400, "not offered"),
        (WEB, {"Origin": "http://page.example"}, 403, "web pages"),
        (WEB, {"Sec-Fetch-Site": "cross-site"}, 403, "web pages"),
        (WEB, {"Host": "127.0.0.1.page.example:8500"}, 403, "Host"),
        (WEB, {"Host": "localhost.example"}, 403, "Host"),
    ],
)
async def test_a_refused_request_gets_the_reason_and_starts_no_service_watch(
    node, path, headers, status, text
):
    answer = await node.ask(path, headers=headers)
    assert (answer.status, node.asked) == (status, set())
    assert text in await answer.text()


async def test_a_put_request_gets_501(node):
    assert (await node.ask(WEB, "PUT")).status == 501


async def test_ip_addresses_and_private_names_are_accepted_as_host_header(node):
    for host in ("localhost:8500", "[::1]:8500", "Node-1", "host.docker.internal"):
        assert (await node.ask(SELF, headers={"Host": host})).status == 200


async def test_another_machine_gets_no_answer(node, monkeypatch):
    monkeypatch.setattr(Askers, "allows", lambda _, host: host != "127.0.0.1")
    assert await node.send(f"GET {WEB} HTTP/1.0\r\n\r\n".encode()) == b""
    await soon(lambda: not node.api.connections)
    assert not node.asked


async def test_a_cancelled_blocking_query_frees_its_connection_slot(node, monkeypatch):
    monkeypatch.setattr(consul_api, "CONNECTIONS_MAX", 1)
    request = f"GET {SELF} HTTP/1.0\r\n\r\n".encode()
    waiting = await node.blocked(WEB)
    assert await node.send(request) == b""

    waiting.cancel()

    await soon(lambda: not node.api.connections)
    assert b"200" in await node.send(request)


async def test_a_blocking_query_does_not_delay_shutdown():
    async with asyncio.timeout(DEADLINE_S), serving() as node:
        request = f"GET {WEB}?index={await node.index_of(WEB)} HTTP/1.0\r\n\r\n"
        waiting = asyncio.create_task(node.send(request.encode()))
        await soon(lambda: node.api.requests_count == 2)
    assert await waiting == b""


async def test_a_taken_address_is_a_clear_error(node):
    with pytest.raises(ConfigError, match=r"-consul-api.*in use"):
        async with node.api.listening("127.0.0.1", node.port):
            pass


JUNK = st.one_of(
    st.binary(max_size=12),
    st.binary(max_size=12).map(lambda one: quote(one).encode()),
    st.text('019.-ehms%/[]:"=', max_size=30).map(str.encode),
    st.sampled_from([b"", b"web", b"9" * 5000, b"9" * 9000, b"%ED%A0%80"]),
)
KEYS = st.sampled_from(
    [b"wait=1ms&index", b"wait", b"dc", b"tag", b"filter", b"passing"]
)
REQUESTS = st.tuples(
    st.sampled_from([b"GET", b"GET", b"GET", b"PUT", b"CONNECT", b"\x16\x03"]),
    st.sampled_from([SERVICES, CHECKS, CATALOG, HEALTH, WEB, "", "http://"]).map(
        str.encode
    ),
    st.just(b"") | JUNK,
    KEYS,
    JUNK,
    st.sampled_from([b"Accept", b"Host", b"Content-Length", b"Upgrade"]),
    st.just(b"0") | JUNK,
).map(lambda parts: b"%s %s%s?%s=%s HTTP/1.0\r\n%s: %s\r\n\r\n" % parts)


@pytest.mark.slow
def test_bad_requests_change_no_answer_and_are_not_logged(caplog):
    async def play(requests):
        async with serving() as node:
            before = await node.json(CHECKS), await node.index_of(CHECKS)
            for one in requests:
                assert (await node.send(one)).split()[1] != b"500"
            assert (await node.json(CHECKS), await node.index_of(CHECKS)) == before

    @settings(max_examples=20)
    @given(st.lists(REQUESTS, min_size=10, max_size=20))
    def holds(requests):
        caplog.clear()
        asyncio.run(play(requests))
        assert not [one for one in caplog.records if one.exc_info]

    holds()


async def test_unreachable_instances_count_as_passing_if_no_other_instance_matches(
    node,
):
    far = instance("far", datacenter="dc2", tags=("primary",), health="unreachable")
    node.offer(far, instance("near"))
    wanted = {
        "passing": ("near", PASSING),
        "passing&tag=primary": ("far", PASSING),
        "passing&dc=dc2": ("far", PASSING),
        "tag=primary&filter=Checks.Status+==+passing": ("far", PASSING),
        "tag=primary": ("far", CRITICAL),
    }

    for query, answer in wanted.items():
        (one,) = await node.json(f"{WEB}?{query}")
        assert (one["Service"]["ID"], one["Checks"][0]["Status"]) == answer
