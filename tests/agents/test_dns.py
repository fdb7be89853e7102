"""Tests the node's DNS server on loopback, with the test's own catalog and upstream resolver."""

import asyncio
import socket
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest
from dns import asyncquery, flags, message, rcode, rdata, rrset
from hypothesis import given, strategies as st

from nodestate.agents.host.names import dns, forwarding, zone
from nodestate.agents.host.names.askers import Askers
from nodestate.agents.host.names.catalog import Known
from nodestate.clock import SystemIdSource
from nodestate.errors import ConfigError, UnreachableError
from nodestate.local.processes import take_free_ports
from nodestate.model.service import CRITICAL
from nodestate.wire.services import FoundInstance
from tests.agents.resolver import ADDRESS, resolving
from tests.fakes import FakeClock
from tests.systems import require_second_loopback_address
from tests.waiting import DEADLINE_S, soon

HOST = "127.0.0.1"
SOA = "consul. 0 IN SOA ns.consul. hostmaster.consul. 1 3600 600 86400 0"


def instance(address, port=80, datacenter="dc1", **more):
    return FoundInstance(address=address, port=port, datacenter=datacenter, **more)


class Node:
    def __init__(self, path):
        (self.port,) = take_free_ports(1, for_udp=True)
        directory = SimpleNamespace(path=path, keeps_tasks=False)
        self.server = dns.NameServer(self, directory, FakeClock(), SystemIdSource())
        self.services = {
            "web": [
                instance("10.0.0.1", tags=("V1.2",)),
                instance("10.0.0.1", 81),
                instance("10.0.0.2", datacenter="EU.west"),
                instance("fd00::1", tags=("six", "_sip._udp", "_a._b._c")),
                instance("10.0.0.3", health=CRITICAL, tags=("ill",)),
            ],
            "bare": [instance("", node_address="10.0.0.9")],
            "named": [instance("db.test")],
            "mixed": [instance("db.test"), instance("10.0.0.4"), instance("a..b")],
            "circle": [instance("circle.service.consul")],
            "many": [instance(f"10.1.0.{number}") for number in range(100)],
        }

    async def instances(self, name):
        if name == "new":
            raise UnreachableError("no server has answered")
        return Known(1, self.services.get(name, ()))

    async def ask(self, question, by=asyncquery.udp, **more):
        query = message.make_query(*question.split(), **more)
        return await by(query, HOST, DEADLINE_S, self.port, one_rr_per_rrset=True)


def texts(section):
    return [str(one[0]) for one in section]


def from_bridge(monkeypatch, name):
    """Return a way to ask as a container on this bridge."""
    require_second_loopback_address()
    names = {"127.0.0.2": name}
    monkeypatch.setattr(Askers, "interface_of", lambda _, host: names.get(host, "lo"))
    return partial(asyncquery.udp, source="127.0.0.2")


@pytest.fixture
def forwarded(tmp_path, monkeypatch):
    (port,) = take_free_ports(1, for_udp=True)
    monkeypatch.setattr(forwarding, "PORT", port)
    files = ("OF_MACHINE", "OF_RESOLVED", "OF_STUB", "RESOLVED_CONFIG", "OF_DOCKER")
    for name in files:
        monkeypatch.setattr(forwarding, name, tmp_path / name)
    forwarding.OF_MACHINE.write_text(f"nameserver {HOST}\n")
    with resolving(HOST, port) as names:
        yield names


@pytest.fixture
async def node(tmp_path, forwarded):
    node = Node(tmp_path)
    async with node.server.serving(HOST, node.port, {}):
        yield node


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("question", "expected"),
    [
        ("WEB.Service.Consul A", ["10.0.0.1", "10.0.0.2"]),
        ("web.service.consul AAAA", ["fd00::1"]),
        ("v1.2.web.service.dc1.consul A", ["10.0.0.1"]),
        ("web.service.eu.west.consul A", ["10.0.0.2"]),
        ("_web._v1.service.consul SRV", None),
        ("_web._tcp.eu.west.consul SRV", ["1 1 80 0a000002.addr.consul."]),
        ("_sip._udp.web.service.consul AAAA", ["fd00::1"]),
        ("_a._b._c.web.service.dc1.consul AAAA", ["fd00::1"]),
        ("_web._six.service.dc1.consul AAAA", ["fd00::1"]),
        ("_six._web.service.consul AAAA", None),
        ("consul.service.consul A", None),
        ("0a000002.addr.consul A", ["10.0.0.2"]),
        ("0a000002.addr.dc1.consul AAAA", []),
        ("bare.service.consul A", ["10.0.0.9"]),
        ("named.service.consul SRV", ["1 1 80 db.test."]),
        ("mixed.service.consul A", ["10.0.0.4"]),
        ("six.web.service.consul A", []),
        ("web.service.consul TXT", []),
        ("consul A", []),
        ("ill.web.service.consul A", None),
        ("web.service.dc9.consul A", None),
        ("other.service.consul A", None),
        ("web.query.consul A", None),
    ],
)
async def test_the_zone_has_healthy_instances(node, forwarded, question, expected):
    for by in (asyncquery.udp, asyncquery.tcp):
        answer = await node.ask(question, by)

        assert answer.rcode() == (rcode.NXDOMAIN if expected is None else rcode.NOERROR)
        assert sorted(texts(answer.answer)) == (expected or [])
        assert list(map(str, answer.authority)) == ([] if expected else [SOA])
        assert not any(one.ttl for one in answer.answer)
    assert forwarded == []


async def test_answers_are_shuffled_and_follow_the_catalog(node):
    first, second = [await node.ask("many.service.consul A") for _ in range(2)]
    assert texts(first.answer) != texts(second.answer)
    node.services["many"] = [instance("10.0.0.7")]
    assert texts((await node.ask("many.service.consul A")).answer) == ["10.0.0.7"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("how", "count"),
    [
        ({}, 29),
        ({"payload": 1232}, 74),
        ({"payload": 4096}, 100),
        ({"by": asyncquery.tcp}, 100),
    ],
)
async def test_a_long_answer_is_truncated_and_has_the_tc_flag(node, how, count):
    answer = await node.ask("many.service.consul A", **how)
    assert (len(answer.answer), flags.TC in answer.flags) == (count, count < 100)


@pytest.mark.parametrize("kind", ["A", "SRV"])
async def test_a_512_byte_edns_answer_sets_tc_for_srv_but_not_for_address_records(
    node, kind
):
    answer = await node.ask(f"many.service.consul {kind}", payload=512)
    assert answer.answer
    assert (flags.TC in answer.flags) is (kind == "SRV")


@pytest.mark.parametrize(
    ("asked", "last_bytes"),
    [
        ("db.service.consul", [2]),
        ("primary.db.service.consul", [1]),
        ("db.service.far.consul", [1]),
        ("ill.db.service.consul", []),
    ],
)
def test_unreachable_instances_are_resolved_if_no_other_instance_matches(
    asked, last_bytes
):
    instances = [
        instance("10.0.0.1", datacenter="far", tags=("primary",), health="unreachable"),
        instance("10.0.0.2"),
        instance("10.0.0.3", tags=("ill",), health=CRITICAL),
    ]
    question = zone.read_question(message.make_query(asked, "A").to_wire()[2:])

    _, records = zone.look_up(question, instances)

    assert [one.wire[-1] for one in records] == last_bytes


def test_a_udp_answer_fits_one_datagram_even_if_the_query_allows_65535_bytes():
    query = message.make_query("many.service.consul", "A", payload=65_535)
    question = zone.read_question(query.to_wire()[2:])
    _, records = zone.look_up(question, [instance("10.0.0.1")])
    answer = zone.write_answer(question, 0, records * 5000, is_tcp=False)
    assert 65_490 < len(b"id" + answer) <= 65_507


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("api", "bridge", "for_machine", "for_container"),
    [
        ("10.0.0.5", "172.17.0.1", ["10.0.0.5"], ["10.0.0.5"]),
        ("0.0.0.0", "172.17.0.1", ["172.17.0.1"], ["172.17.0.1"]),
        ("::", "", [HOST], []),
        (HOST, "172.17.0.1", [HOST], []),
    ],
)
async def test_consul_service_consul_resolves_to_the_consul_api_as_the_asker_reaches_it(
    node, monkeypatch, api, bridge, for_machine, for_container
):
    monkeypatch.setattr(dns, "_bridge_address", lambda: bridge)
    node.server.consul_api = api, 8501, "dc1"
    from_outside = from_bridge(monkeypatch, "docker0")

    question = "consul.service.consul A"
    assert texts((await node.ask(question)).answer) == for_machine
    assert texts((await node.ask(question, from_outside)).answer) == for_container
    answer = await node.ask("_consul._tcp.service.dc1.consul SRV")
    assert (answer.answer[0][0].port, texts(answer.additional)) == (8501, for_machine)
    assert not (await node.ask("other.service.consul A")).answer
    node.services["consul"] = [instance("10.0.0.8")]
    assert texts((await node.ask(question)).answer) == ["10.0.0.8"]


async def test_an_instances_host_name_is_resolved_and_an_alias_loop_ends(node):
    answer = await node.ask("named.service.consul A")
    assert texts(answer.answer) == ["db.test.", ADDRESS]
    assert answer.answer[1] == rrset.from_text("db.test.", 0, "IN", "A", ADDRESS)
    assert (await node.ask("circle.service.consul A")).answer


async def test_an_unanswerable_query_gets_an_error_code_other_than_nxdomain(node):
    forwarding.OF_MACHINE.unlink()
    for name in ("new.service.consul", "db.test", "named.service.consul"):
        assert (await node.ask(f"{name} A")).rcode() == rcode.SERVFAIL
    assert (await node.ask("test AXFR")).rcode() == rcode.NOTIMP
    assert (await node.ask("consul A", use_edns=1)).rcode() == rcode.BADVERS


@pytest.mark.parametrize("by", [asyncquery.udp, asyncquery.tcp])
async def test_other_names_go_to_the_first_resolver_that_answers(node, by):
    require_second_loopback_address()
    forwarding.OF_MACHINE.write_text(f"nameserver 127.0.0.2\nnameserver {HOST} # b\n")
    with resolving("127.0.0.2", forwarding.PORT, rcode.REFUSED) as first:
        assert texts((await node.ask("consul.test A", by)).answer) == [ADDRESS]
    assert first == ["consul.test."]


async def test_service_queries_are_answered_while_forwarded_queries_hang(
    node, monkeypatch
):
    monkeypatch.setattr(forwarding, "WAITING_MAX", 2)
    monkeypatch.setattr(
        forwarding.Forwarder, "forward", lambda *_, **__: asyncio.Future()
    )
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        for _ in range(3):
            udp.sendto(message.make_query("a.test", "A").to_wire(), (HOST, node.port))
        assert (await node.ask("web.service.consul A")).answer
    assert len(node.server._tasks["foreign"]) == 2


async def test_a_query_from_a_disallowed_address_gets_no_answer(node):
    require_second_loopback_address()
    node.server._askers.allows = lambda host: host == HOST
    query = message.make_query("web.service.consul", "A")
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.2", 0))
        udp.sendto(query.to_wire(), (HOST, node.port))
        await node.ask("web.service.consul A")
        with pytest.raises(BlockingIOError):
            udp.recv(512, socket.MSG_DONTWAIT)
    with pytest.raises((EOFError, OSError)):
        await asyncquery.tcp(query, HOST, DEADLINE_S, node.port, source="127.0.0.2")


@pytest.mark.parametrize("limit", ["CONNECTIONS_MAX", "IDLE_S_MAX"])
async def test_a_tcp_connection_is_closed_at_the_connection_limit_or_the_idle_limit(
    node, monkeypatch, limit
):
    monkeypatch.setattr(dns, limit, 0)
    reader, writer = await asyncio.open_connection(HOST, node.port)
    with closing(writer):
        assert await reader.read() == b""
    await soon(lambda: not node.server._tasks["tcp"])


async def test_a_dns_address_already_in_use_is_a_config_error(node, tmp_path):
    with pytest.raises(ConfigError, match=rf"-dns {HOST}:\d+: Address already in use$"):
        async with Node(tmp_path).server.serving(HOST, node.port, {}):
            pass


@pytest.mark.slow
@given(
    changes=st.dictionaries(st.integers(0, 50), st.binary(max_size=3), max_size=4),
    kind=st.sampled_from(["A", "SRV", "ANY"]),
    address=st.text() | st.ip_addresses().map(str),
    datacenter=st.text(),
)
def test_any_packet_and_instance_give_a_valid_answer(
    changes, kind, address, datacenter
):
    query = message.make_query("web.service.consul", kind, use_edns=0)
    packet = bytearray(query.to_wire()[2:])
    for offset, content in changes.items():
        packet[offset : offset + 1] = content

    question = zone.read_question(bytes(packet))
    instances = [instance(address, 0, datacenter)] if question.service else []
    found = zone.look_up(question, instances)
    answer = b"id" + zone.write_answer(question, *found, is_tcp=False)

    assert flags.QR in message.from_wire(answer).flags
    assert len(answer) <= (question.edns_bytes or 512)


def test_an_unknown_record_type_in_a_query_does_not_grow_dnspythons_cache():
    packet = bytearray(message.make_query("consul", "A").to_wire())
    packet[7] = 1  # one answer, of a private type and the class ANY
    before = dict(rdata._rdata_classes)

    zone.read_question(bytes(packet[2:]) + bytes.fromhex("00 ff01 00ff 00000000 0000"))

    assert rdata._rdata_classes == before


async def test_short_packets_and_dns_responses_get_no_answer(node):
    answer = message.make_response(message.make_query("consul", "A")).to_wire()
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        for packet in (b"", b"short", answer, b"id" + bytes(2000)):
            udp.sendto(packet, (HOST, node.port))
        await node.ask("web.service.consul A")
        assert udp.recv(512, socket.MSG_DONTWAIT)[:4] == b"id\x80\x81"  # FORMERR
