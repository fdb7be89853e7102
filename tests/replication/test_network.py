"""Tests the connections between servers on real sockets, and their TLS without sockets."""

import asyncio
import errno
import socket
import ssl
from unittest.mock import AsyncMock

import pytest
from hypothesis import given, settings, strategies as st
from structlog.testing import capture_logs

from nodestate.config.settings import ServerConfig
from nodestate.errors import ConfigError, PeerRefusedError
from nodestate.formats.secret import Secret, new_cluster_key
from nodestate.local.processes import take_free_ports
from nodestate.replication.network import (
    ADDRESSES_MAX,
    Complaints,
    SystemNetwork,
    TlsStream,
)
from nodestate.system.resolving import NameResolver
from nodestate.tls.contexts import PeerTls
from tests.fakes import settle

LOOPBACK = "127.0.0.1"
DEADLINE_S = 60.0


class Recorder:
    """A handler that keeps what it is told, and lets a test wait for it."""

    def __init__(self):
        self.connection = None
        self.received = bytearray()
        self.lost_count = 0
        self.changed = asyncio.Event()

    def on_made(self, connection):
        self.connection = connection
        self.changed.set()

    def on_bytes(self, data):
        self.received += data
        self.changed.set()

    def on_lost(self):
        self.lost_count += 1
        self.changed.set()

    async def until(self, length=0, lost_count=0):
        async with asyncio.timeout(DEADLINE_S):
            while (
                self.connection is None
                or len(self.received) < length
                or self.lost_count < lost_count
            ):
                self.changed.clear()
                await self.changed.wait()


async def connected():
    network, accepted, dialled = SystemNetwork(), Recorder(), Recorder()
    listener = await network.listen(LOOPBACK, 0, lambda: accepted)
    connection = await network.connect(
        LOOPBACK, listener.port(), dialled, deadline_s=DEADLINE_S
    )
    await accepted.until()
    await listener.close()
    return accepted, dialled, connection


async def test_bytes_go_both_ways_in_order():
    accepted, dialled, connection = await connected()
    assert accepted.connection is not None
    large = bytes(range(256)) * 8192

    connection.write(large)
    connection.write(b"end")
    accepted.connection.write(b"answer")
    await accepted.until(len(large) + 3)
    await dialled.until(6)

    assert accepted.received == large + b"end"
    assert dialled.received == b"answer"
    assert connection.buffered_bytes() == 0
    assert accepted.connection.remote_host() == LOOPBACK
    connection.abort()
    await accepted.until(lost_count=1)


async def test_closing_a_connection_sends_its_buffered_bytes_first():
    accepted, dialled, connection = await connected()
    large = bytes(4 << 20)

    connection.write(large)
    connection.close()
    connection.write(b"ignored")
    await accepted.until(len(large), lost_count=1)
    await dialled.until(lost_count=1)

    assert len(accepted.received) == len(large)
    assert (accepted.lost_count, dialled.lost_count) == (1, 1)


async def test_aborting_is_heard_on_both_sides_once():
    accepted, dialled, connection = await connected()

    connection.abort()
    connection.abort()
    await accepted.until(lost_count=1)
    await dialled.until(lost_count=1)

    assert (accepted.lost_count, dialled.lost_count) == (1, 1)


async def test_small_writes_are_not_held_back():
    accepted, _, connection = await connected()
    transport = connection._transport  # the real one's
    raw = transport.get_extra_info("socket")

    assert raw.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) == 1
    assert raw.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
    connection.abort()
    await accepted.until(lost_count=1)


async def test_a_refused_connection_is_an_os_error():
    network = SystemNetwork()
    (port,) = take_free_ports(1)

    with pytest.raises(OSError, match=str(port)):
        await network.connect(LOOPBACK, port, Recorder(), deadline_s=DEADLINE_S)


async def test_dialling_a_malformed_host_name_raises_os_error():
    """The loop has another error for it, which ended whoever dialled."""
    with pytest.raises(OSError, match="no host name"):
        await SystemNetwork().connect("10.0.0..4", 1, Recorder(), deadline_s=DEADLINE_S)


async def test_a_port_in_use_is_an_error_with_the_address():
    network = SystemNetwork()
    listener = await network.listen(LOOPBACK, 0, Recorder)

    with pytest.raises(ConfigError, match=f"{LOOPBACK}:{listener.port()}"):
        await network.listen(LOOPBACK, listener.port(), Recorder)

    await listener.close()


@pytest.mark.parametrize("host", ["0.0.0.0", "10.0.0.1", "::", "server1.example"])
async def test_without_tls_peers_listen_on_loopback_only(host):
    with pytest.raises(ConfigError, match="loopback"):
        await SystemNetwork().listen(host, 0, Recorder)


# Complaints about strangers


class Counted:
    def __init__(self):
        self.times = 0

    def add(self):
        self.times += 1


def test_the_1st_10th_and_100th_complaint_about_an_address_are_logged():
    counted = Counted()
    complaints = Complaints(counted.add)

    with capture_logs() as lines:
        for number in range(120):
            complaints.note("10.0.0.1", f"noise {number}")
        complaints.note("10.0.0.2", "noise")

    assert [(line["remote"], line["count"]) for line in lines] == [
        ("10.0.0.1", 1),
        ("10.0.0.1", 10),
        ("10.0.0.1", 100),
        ("10.0.0.2", 1),
    ]
    assert lines[1]["reason"] == "noise 9"
    assert counted.times == 121


def test_complaints_are_counted_for_a_bounded_number_of_addresses():
    counted = Counted()
    complaints = Complaints(counted.add)

    with capture_logs() as lines:
        for number in range(3 * ADDRESSES_MAX):
            complaints.note(f"host{number}", "noise")

    assert len(complaints._counts) == ADDRESSES_MAX + 1
    assert counted.times == 3 * ADDRESSES_MAX
    assert [line["remote"] for line in lines[ADDRESSES_MAX:]] == ["others"] * 3


# TLS without sockets: what arrives is what was sent, or nothing is


KEY = new_cluster_key()
ONE = PeerTls(ServerConfig(name="server1", cluster_keys=Secret(KEY)))
TWO = PeerTls(ServerConfig(name="server2", cluster_keys=Secret(KEY)))
EU = PeerTls(ServerConfig(name="server2", region="eu", cluster_keys=Secret(KEY)))


def pair():
    """Two ends that know each other: the one that accepted, the one that dialled."""
    accepted = TlsStream(ONE, is_accepting=True)
    dialled = TlsStream(TWO, is_accepting=False)
    assert accepted.start() == b""
    to_accepted = dialled.start()
    while to_accepted:
        assert accepted.feed(to_accepted) == b""
        assert dialled.feed(accepted.take_outgoing()) == b""
        to_accepted = dialled.take_outgoing()
    return accepted, dialled


def test_both_ends_of_a_tls_stream_know_the_peers_name():
    accepted, dialled = pair()

    assert (accepted.peer_name, dialled.peer_name) == ("server2", "server1")


@pytest.mark.sweep
@settings(max_examples=30, deadline=None)
@given(
    messages=st.lists(st.binary(max_size=100_000), max_size=4),
    cut=st.integers(1, 50_000),
)
def test_tls_messages_arrive_in_order_however_the_bytes_are_split(messages, cut):
    accepted, dialled = pair()
    sealed = b"".join(dialled.seal(message) for message in messages)

    received = b"".join(
        accepted.feed(sealed[start : start + cut])
        for start in range(0, len(sealed), cut)
    )

    assert received == b"".join(messages)
    assert not accepted.has_ended


def test_tls_records_do_not_contain_the_plaintext():
    _, dialled = pair()

    assert b"secret" not in dialled.seal(b"secret" * 100)


@pytest.mark.slow
@pytest.mark.sweep
@settings(max_examples=60, deadline=None)
@given(data=st.data())
def test_nothing_is_delivered_after_a_changed_byte_in_a_tls_stream(data):
    accepted, dialled = pair()
    sealed = dialled.seal(b"before" * 5000) + dialled.seal(b"after")
    at = data.draw(st.integers(0, len(sealed) - 1))
    bit = 1 << data.draw(st.integers(0, 7))

    changed = sealed[:at] + bytes([sealed[at] ^ bit]) + sealed[at + 1 :]
    try:
        received = accepted.feed(changed)
    except PeerRefusedError:
        received = b""
        assert accepted.has_ended
        assert accepted.take_outgoing()  # the other side is told
        with pytest.raises(PeerRefusedError):
            accepted.feed(dialled.seal(b"more"))
    # A length that was made larger only keeps the rest waiting.
    assert (b"before" * 5000 + b"after").startswith(received)
    assert b"after" not in received


def tampered(name, sent):
    one, two, three = sent
    return {
        "repeated": [one, one, two, three],
        "dropped": [one, three],
        "swapped": [two, one, three],
        "repeated later": [one, two, three, one],
        "cut": [one, two[:-1], three],
        "none at first": [two, three],
        "made longer": [one, two[:3] + b"\xff\xff" + two[5:], three],
        "plain": [one, b"\x17\x03\x03\x00\x05hello", three],
        "another version": [one, b"\x17\x02\x00" + two[3:], three],
    }[name]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "delivered"),
    [
        ("repeated", b"1"),
        ("dropped", b"1"),
        ("swapped", b""),
        ("repeated later", b"123"),
        ("cut", b"1"),
        ("none at first", b""),
        ("made longer", b"1"),
        ("plain", b"1"),
        ("another version", b"1"),
    ],
)
def test_tls_records_out_of_sequence_are_refused(name, delivered):
    accepted, dialled = pair()
    sent = [dialled.seal(text) for text in (b"1", b"2", b"3")]
    received = []

    with pytest.raises(PeerRefusedError, match="TLS: "):
        received.extend(map(accepted.feed, tampered(name, sent)))

    assert accepted.has_ended
    assert b"".join(received) == delivered


def test_a_replayed_tls_handshake_is_refused():
    accepted = TlsStream(ONE, is_accepting=True)
    dialled = TlsStream(TWO, is_accepting=False)
    recorded = [dialled.start()]
    accepted.feed(recorded[0])
    dialled.feed(accepted.take_outgoing())
    recorded += [dialled.take_outgoing(), dialled.seal(b"take a vote")]
    assert accepted.feed(recorded[1]) + accepted.feed(recorded[2]) == b"take a vote"

    again = TlsStream(ONE, is_accepting=True)
    again.feed(recorded[0])
    with pytest.raises(PeerRefusedError):
        again.feed(recorded[1])

    assert again.peer_name == ""


@pytest.mark.parametrize("is_accepting", [True, False])
def test_a_tls_record_reflected_to_its_sender_is_refused(is_accepting):
    accepted, dialled = pair()
    end = accepted if is_accepting else dialled

    with pytest.raises(PeerRefusedError, match=r"TLS: .*(bad record mac|record layer)"):
        end.feed(end.seal(b"reflected"))


def test_a_reflected_client_hello_is_refused():
    dialled = TlsStream(TWO, is_accepting=False)

    with pytest.raises(PeerRefusedError, match="unexpected message"):
        dialled.feed(dialled.start())


@pytest.mark.parametrize(
    "noise",
    [
        b"\x00\x00\x00\x20" + b"\x94\x01\x01\xa7server2" * 3,
        b"GET / HTTP/1.1\r\nHost: peer\r\n\r\n",
        b"\x16\x03\x01\xff\xff" + bytes(70_000),
        b"\xff" * 100,
        bytes(100),
    ],
)
def test_bytes_that_are_no_tls_are_refused(noise):
    accepted = TlsStream(ONE, is_accepting=True)

    with pytest.raises(PeerRefusedError, match="TLS: "):
        accepted.feed(noise)

    assert accepted.peer_name == ""


def test_a_server_of_another_region_is_refused_by_either_end():
    accepted = TlsStream(ONE, is_accepting=True)
    dialled = TlsStream(EU, is_accepting=False)
    accepted.feed(dialled.start())

    with pytest.raises(PeerRefusedError, match="another region"):
        dialled.feed(accepted.take_outgoing())
    with pytest.raises(PeerRefusedError, match="another region"):
        accepted.feed(dialled.take_outgoing())

    assert (accepted.peer_name, dialled.peer_name) == ("", "")


def test_data_before_a_tls_close_notify_is_delivered_and_later_bytes_are_refused():
    accepted, dialled = pair()
    sealed = dialled.seal(b"last")
    with pytest.raises(ssl.SSLWantReadError):
        dialled._session.unwrap()

    received = accepted.feed(sealed + dialled.take_outgoing())

    assert received == b"last"
    assert accepted.has_ended
    assert accepted.seal(b"too late") == b""
    with pytest.raises(PeerRefusedError, match="bytes after the end"):
        accepted.feed(b"more")


def test_the_answer_to_a_tls_close_notify_ends_the_stream():
    accepted, dialled = pair()
    for end in accepted, dialled:
        with pytest.raises(ssl.SSLWantReadError):
            end._session.unwrap()

    assert accepted.feed(dialled.take_outgoing()) == b""

    assert accepted.has_ended


@pytest.mark.parametrize(("one", "two"), [(None, None), (ONE, TWO)], ids=["tcp", "tls"])
async def test_a_look_up_may_take_longer_than_the_time_to_connect(
    monkeypatch, one, two
):
    loop = asyncio.get_running_loop()
    now_s = loop.time
    accepted = Recorder()
    dialled = Recorder()
    listener = await SystemNetwork(one).listen(LOOPBACK, 0, lambda: accepted)

    async def look_up_slowly(host, port, **_):
        monkeypatch.setattr(loop, "time", lambda: now_s() + DEADLINE_S + 1)
        await settle()
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (LOOPBACK, port))]

    monkeypatch.setattr(NameResolver, "look_up", staticmethod(look_up_slowly))
    try:
        connection = await SystemNetwork(two).connect(
            "srv1.test", listener.port(), dialled, deadline_s=DEADLINE_S
        )
        connection.write(b"hello")
        await accepted.until(5)
    finally:
        await listener.close()
    connection.close()
    await accepted.until(lost_count=1)

    assert accepted.received == b"hello"


@pytest.mark.parametrize("code", [errno.EADDRNOTAVAIL, errno.EADDRINUSE])
async def test_only_an_address_that_the_machine_lacks_gets_a_hint_about_nat(
    monkeypatch, code
):
    refusing = AsyncMock(side_effect=OSError(code, ""))
    monkeypatch.setattr(asyncio.get_running_loop(), "create_server", refusing)

    with pytest.raises(ConfigError) as raised:
        await SystemNetwork().listen(LOOPBACK, 0, Recorder)

    assert ("behind NAT" in str(raised.value)) is (code == errno.EADDRNOTAVAIL)
