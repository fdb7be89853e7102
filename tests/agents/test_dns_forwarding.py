"""Tests to which resolvers the node's DNS server forwards queries outside its own zone, and
whose answer it uses.
"""

import asyncio
import os
import socket
import sys
from contextlib import ExitStack
from functools import partial
from ipaddress import ip_interface

import pytest
from dns import asyncquery, flags, message, rcode, rrset

from nodestate.agents.host.names import askers, dns, forwarding
from nodestate.agents.host.names.askers import Askers
from nodestate.agents.host.names.forwarding import Choice
from nodestate.clock import SystemClock
from tests.agents.resolver import ADDRESS, resolving
from tests.agents.test_dns import HOST, forwarded, from_bridge, node, texts  # noqa: F401  fixtures
from tests.systems import require_second_loopback_address
from tests.waiting import DEADLINE_S, soon

# ruff: noqa: F811  the fixtures
STUB = "127.0.0.53"
NEVER_S = 10 * DEADLINE_S
needs_linux = pytest.mark.skipif(
    sys.platform != "linux", reason="needs 127.0.0.2, or the sockets in /proc/net"
)


def write(path, *hosts):
    path.write_text("# Büro\n" + "".join(f"nameserver {one}\n" for one in hosts))


DOCKER = ["10.1.0.1"]
MACHINE = ["10.2.0.1"]
UPLINKS = ["10.3.0.1"]


@pytest.mark.parametrize(
    ("name", "interface", "of_docker", "of_machine", "uplinks", "expected"),
    [
        ("db.test", "lo", [], MACHINE, UPLINKS, Choice(MACHINE)),
        ("nas", "lo", [], [STUB], UPLINKS, Choice([STUB])),
        ("nas", "br-0123456789ab", [], [STUB], UPLINKS, Choice([STUB])),
        ("db.test", "lo", DOCKER, MACHINE, UPLINKS, Choice(DOCKER)),
        ("nas", "docker0", DOCKER, [STUB], UPLINKS, Choice(DOCKER)),
        ("nas", "docker0", [], MACHINE, UPLINKS, Choice(MACHINE)),
        ("nas", "docker0", [], [STUB, *MACHINE], UPLINKS, Choice([STUB, *MACHINE])),
        ("db.test", "docker0", [], [STUB], UPLINKS, Choice([STUB], UPLINKS)),
        ("nas", "docker0", [], [STUB], UPLINKS, Choice(UPLINKS)),
        ("nas", "docker0", [], [], UPLINKS, Choice(UPLINKS)),
        ("nas", "docker0", [], [STUB], [], Choice([STUB], [])),
    ],
)
def test_the_resolvers_depend_on_the_asker_and_the_name(
    name, interface, of_docker, of_machine, uplinks, expected
):
    query = message.make_query(name, "A").to_wire()
    choice = forwarding.choose_resolvers(
        query, interface, of_docker=of_docker, of_machine=of_machine, uplinks=uplinks
    )
    assert choice == expected


@pytest.mark.parametrize(
    ("domains", "expected"),
    [
        ([], MACHINE),
        (["~consul"], MACHINE),
        (["b.test", "db", "est"], MACHINE),
        (["~consul", "test"], UPLINKS),
        (["~db.test."], UPLINKS),
        (["~."], UPLINKS),
    ],
)
def test_systemd_resolved_gets_uplinks_only_for_its_global_domains(domains, expected):
    query = message.make_query("db.TEST", "A", id=0).to_wire()
    choice = forwarding.choose_for_resolved(
        query, global_domains=domains, of_machine=MACHINE, uplinks=UPLINKS
    )
    assert choice == Choice(expected, refuses_if_unanswered=True)


class Resolver:
    """Answers only when it is told to."""

    def __init__(self, udp, host):
        self.udp, self.host = udp, host
        udp.bind((host, forwarding.PORT))
        udp.setblocking(False)

    async def hear(self):
        async with asyncio.timeout(DEADLINE_S):
            heard = await asyncio.get_running_loop().sock_recvfrom(self.udp, 512)
        self.query, self.asker = message.from_wire(heard[0]), heard[1]

    def say(self, code=rcode.NOERROR, bits=0):
        answer = message.make_response(self.query)
        answer.set_rcode(code)
        answer.flags |= bits
        if not code:
            name = self.query.question[0].name
            answer.answer.append(rrset.from_text(name, 0, "IN", "A", self.host))
        self.udp.sendto(answer.to_wire(), self.asker)

    def was_asked(self):
        try:
            return bool(self.udp.recv(512))
        except BlockingIOError:
            return False


@pytest.fixture
def pair(forwarded, monkeypatch):
    """A private resolver and a public one, whose turns end at once."""
    monkeypatch.setattr(forwarding, "TURN_S", 0)
    monkeypatch.setattr(forwarding, "SILENT_TURN_S", 0)
    monkeypatch.setattr(forwarding, "FORWARD_S_MAX", NEVER_S)
    require_second_loopback_address()
    hosts = ("127.0.0.2", "127.0.0.3")
    write(forwarding.OF_MACHINE, *hosts)
    with ExitStack() as stack:
        made = (socket.socket(type=socket.SOCK_DGRAM) for _ in hosts)
        yield list(map(Resolver, map(stack.enter_context, made), hosts, strict=True))


async def asking(node, *resolvers):
    answer = asyncio.create_task(node.ask("db.test A"))
    for one in resolvers:
        await one.hear()
    return answer


async def test_a_late_answer_is_accepted_after_the_next_resolver_was_asked(node, pair):
    private, _ = pair
    answer = await asking(node, *pair)
    private.say()
    assert texts((await answer).answer) == [private.host]


async def test_a_silent_resolver_is_not_waited_for_until_it_answers_again(
    node, pair, monkeypatch
):
    private, public = pair
    answer = await asking(node, *pair)
    public.say()
    assert texts((await answer).answer) == [public.host]
    late = private.query, private.asker

    monkeypatch.setattr(forwarding, "TURN_S", NEVER_S)
    answer = await asking(node, *pair)
    public.say(rcode.NXDOMAIN)
    assert (await answer).rcode() == rcode.NXDOMAIN

    private.query, private.asker = late
    private.say()
    await node.ask("consul A")
    answer = await asking(node, private)
    await node.ask("consul A")
    private.say()
    assert texts((await answer).answer) == [private.host]
    assert not public.was_asked()


async def test_a_resolver_that_timed_out_is_still_asked_first(node, pair, monkeypatch):
    private, public = pair
    with monkeypatch.context() as impatient:
        impatient.setattr(forwarding, "FORWARD_S_MAX", 0.01)
        assert (await (await asking(node, *pair))).rcode() == rcode.SERVFAIL
    monkeypatch.setattr(forwarding, "TURN_S", NEVER_S)

    answer = await asking(node, *pair)
    private.say()
    await answer
    answer = await asking(node, private)
    await node.ask("consul A")
    private.say()
    await answer

    assert not public.was_asked()


@needs_linux
async def test_the_node_does_not_ask_itself(node, monkeypatch):
    monkeypatch.setattr(dns, "PORT", forwarding.PORT)
    node.server._listen("127.0.0.2", forwarding.PORT)
    write(forwarding.OF_MACHINE, "127.0.0.2", HOST)
    assert (await node.ask("db.test A")).answer
    assert [*node.server._forwarder.latest] == [HOST]


async def test_a_silent_resolver_keeps_one_socket_open(node, pair):
    before = len(asyncio.all_tasks())
    for _ in range(3):
        answer = await asking(node, *pair)
        pair[1].say()
        await answer
    await soon(lambda: len(asyncio.all_tasks()) == before + 1)


@pytest.mark.parametrize(
    ("of_machine", "of_stub", "expected"),
    [
        ([STUB], [STUB], [STUB]),
        ([STUB], None, [STUB]),
        (["10.0.0.1", "10.0.0.2", "fe80::1%2"], [STUB], ["10.0.0.2", "fe80::1%2"]),
        (["10.0.0.1"], [STUB], [STUB]),
        (["10.0.0.1"], None, []),
        (["10.0.0.1"], ["10.0.0.1", "10.0.0.3"], ["10.0.0.3"]),  # DNSStubListener=no
        (["::1", "::1", "::2", "::3", "::4"], None, ["::1", "::2", "::3"]),
    ],
)
async def test_queries_go_to_the_machines_resolvers_except_the_node_itself(
    forwarded, monkeypatch, of_machine, of_stub, expected
):
    write(forwarding.OF_MACHINE, *of_machine)
    if of_stub:
        write(forwarding.OF_STUB, *of_stub)
    asked = []

    async def fail(_, host, **__):
        asked.append(host)

    monkeypatch.setattr(forwarding, "_ask", fail)
    forwarder = forwarding.Forwarder({"10.0.0.1"}, Askers(SystemClock()))
    await forwarder.forward(b"", HOST, 0, is_tcp=False)
    assert asked == expected


@pytest.mark.parametrize("by", [asyncquery.udp, asyncquery.tcp])
async def test_a_mistyped_resolver_is_passed_over(node, by):
    write(forwarding.OF_MACHINE, "10.7..1", HOST)
    assert (await node.ask("db.test A", by)).answer


DAEMON_JSON = """{
  "dns-search": ["10.9.9.9"], "ipv6": true,
  "dns" : [
    "", "10.7.0.1",
    "fd00::7", "172.17.0.1", "10.8.0.1"
  ], "bip": "172.17.0.1/16"
}"""


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("asker", "text", "expected"),
    [
        ("172.17.0.2", DAEMON_JSON, ["10.7.0.1", "fd00::7"]),
        ("172.17.0.1", DAEMON_JSON, ["10.7.0.1", "fd00::7"]),  # on the host's network
        ("10.0.0.5", DAEMON_JSON, [HOST]),
        ("127.0.0.1", DAEMON_JSON, [HOST]),
        ("172.17.0.2", '{"dns": ["172.17.0.1", "10.8.0.1"]}', [HOST]),
        ("172.17.0.2", '{"dns": ["172.17.0.2", "::1"]}', [HOST]),  # it would ask again
        ("172.17.0.2", '{"dns": ["fe80::1%eth0"]}', ["fe80::1%eth0"]),
        ("172.17.0.2", '{"dns": ["::1", "::2", "::3", "::4"]}', ["::1", "::2", "::3"]),
        ("172.17.0.2", '{"dns": [], "bip": "172.17.0.1/16"}', [HOST]),
        ("172.17.0.2", '\ufeff{"dns": ["::1"], "labels": ["Büro"]}', ["::1"]),
        ("172.17.0.2", '{"dns": [7, "::1"]}', ["::1"]),
        ("172.17.0.2", '{"dns": "::1"}', [HOST]),
        ("172.17.0.2", '{"dns": null}', [HOST]),
        ("172.17.0.2", "[]", [HOST]),
        ("172.17.0.2", "", [HOST]),
    ],
)
async def test_containers_keep_the_resolvers_of_dockers_settings(
    forwarded, monkeypatch, asker, text, expected
):
    forwarding.OF_DOCKER.write_text(text, "utf-8")
    addresses = {"docker0": "172.17.0.1/16", "eth0": "10.0.0.5/24"}
    interfaces = [(name, ip_interface(one)) for name, one in addresses.items()]
    monkeypatch.setattr(askers, "read_interfaces", lambda: interfaces)
    asked = []

    async def fail(_, host, **__):
        asked.append(host)

    monkeypatch.setattr(forwarding, "_ask", fail)
    forwarder = forwarding.Forwarder({"172.17.0.1"}, Askers(SystemClock()))
    await forwarder.forward(b"", asker, 0, is_tcp=False)
    assert asked == expected


@pytest.mark.slow
@needs_linux
@pytest.mark.parametrize("by", [asyncquery.udp, asyncquery.tcp])
async def test_queries_from_systemd_resolved_are_not_forwarded_while_it_has_its_own_uplinks(
    node, forwarded, by
):
    """Its file is this user's, so this process counts as systemd-resolved."""
    write(forwarding.OF_RESOLVED, HOST)
    write(forwarding.OF_MACHINE, STUB, HOST)
    with resolving(STUB, forwarding.PORT) as stub:
        assert (await node.ask("db.test A", by)).rcode() == rcode.REFUSED
        assert (await node.ask("web.service.consul A", by)).answer
        assert forwarded == []

        write(forwarding.OF_RESOLVED)
        assert texts((await node.ask("db.test A", by)).answer) == [ADDRESS]
        assert stub == []


@needs_linux
@pytest.mark.parametrize(
    ("domains", "is_forwarded"),
    [("~consul", False), ("b.test db", False), ("~consul Test", True), ("~.", True)],
)
async def test_systemd_resolveds_queries_in_its_global_domains_are_forwarded(
    node, forwarded, domains, is_forwarded
):
    write(forwarding.OF_RESOLVED, HOST)
    forwarding.RESOLVED_CONFIG.write_text(f"#Domains=test\nDomains={domains}\n")
    await node.ask("db.TEST A")
    assert bool(forwarded) is is_forwarded


@needs_linux
async def test_a_container_is_not_mistaken_for_systemd_resolved(node, monkeypatch):
    write(forwarding.OF_RESOLVED, HOST, "127.0.0.2")
    assert (await node.ask("db.test A", from_bridge(monkeypatch, "docker0"))).answer


@needs_linux
@pytest.mark.parametrize("named_in", ["", "RESOLVED_CONFIG", "OF_RESOLVED"])
async def test_an_asker_counts_as_systemd_resolved_only_at_a_configured_address(
    node, named_in
):
    """So containers on the host's network cost no reading of all the machine's sockets."""
    write(forwarding.OF_RESOLVED, HOST)
    if named_in:
        text = f"nameserver {HOST}\nnameserver 127.0.0.2\nDNS=::9 127.0.0.2:8600\n"
        getattr(forwarding, named_in).write_text(text)
    answer = await node.ask("db.test A", partial(asyncquery.udp, source="127.0.0.2"))
    assert (answer.rcode() == rcode.REFUSED) is bool(named_in)


@needs_linux
async def test_an_alias_is_followed_for_systemd_resolved_too(node):
    write(forwarding.OF_RESOLVED, HOST)
    assert ADDRESS in texts((await node.ask("named.service.consul A")).answer)


@pytest.mark.sweep
@needs_linux
@pytest.mark.parametrize(
    ("bridge", "first", "code", "bits", "goes_round"),
    [
        ("docker0", STUB, rcode.NOERROR, flags.AA, True),  # from /etc/hosts
        ("docker0", STUB, rcode.REFUSED, 0, True),  # .local
        ("docker0", STUB, rcode.NOERROR, 0, False),
        ("docker0", STUB, rcode.NXDOMAIN, 0, False),
        ("docker0", STUB, rcode.SERVFAIL, 0, False),  # DNSSEC or TLS has failed
        ("docker0", "127.0.0.3", rcode.NOERROR, flags.AA, False),
        ("br-0123456789ab", STUB, rcode.NOERROR, flags.AA, False),
        ("lo", STUB, rcode.REFUSED, 0, False),
    ],
)
async def test_a_docker0_query_that_the_systemd_stub_answers_locally_is_sent_to_an_uplink(
    node, forwarded, monkeypatch, bridge, first, code, bits, goes_round
):
    write(forwarding.OF_MACHINE, first)
    write(forwarding.OF_RESOLVED, HOST)
    by = from_bridge(monkeypatch, bridge)
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        resolver = Resolver(udp, first)
        asked = asyncio.create_task(node.ask("db.test A", by))
        await resolver.hear()
        resolver.say(code, bits)
        answer = await asked
    assert (texts(answer.answer) == [ADDRESS]) is goes_round
    assert bool(forwarded) is goes_round


@needs_linux
@pytest.mark.parametrize(
    ("bridge", "uplinks", "asks_stub"),
    [("docker0", [HOST], False), ("docker0", [], True), ("lo", [HOST], True)],
)
async def test_a_single_label_query_from_docker0_skips_the_systemd_stub_if_there_is_an_uplink(
    node, monkeypatch, bridge, uplinks, asks_stub
):
    write(forwarding.OF_MACHINE, STUB)
    write(forwarding.OF_RESOLVED, *uplinks)
    with resolving(STUB, forwarding.PORT) as stub:
        answer = await node.ask("my-nas A", from_bridge(monkeypatch, bridge))
    assert (answer.rcode(), bool(stub)) == (rcode.NXDOMAIN, asks_stub)


@needs_linux
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
async def test_queries_not_from_systemd_resolved_are_forwarded_to_the_systemd_stub(
    node, forwarded
):
    write(forwarding.OF_MACHINE, STUB)
    write(forwarding.OF_RESOLVED, HOST)
    os.chown(forwarding.OF_RESOLVED, 1, 1)
    with resolving(STUB, forwarding.PORT) as stub:
        for by in (asyncquery.udp, asyncquery.tcp):
            assert (await node.ask("db.test A", by)).answer
        with socket.socket(type=socket.SOCK_DGRAM) as gone:  # it may have been resolved
            query = message.make_query("gone.test", "A")
            gone.sendto(query.to_wire(), (HOST, node.port))
        await node.ask("db.test A")
    assert (stub, forwarded) == (["db.test."] * 3, [])
