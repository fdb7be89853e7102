"""Tests dialling, handshakes and messages between servers, on a network in memory."""

import asyncio
from functools import partial
from itertools import pairwise

import pytest
import pytest_asyncio
from msgspec.structs import replace

from nodestate.config.settings import ServerConfig
from nodestate.errors import FrameError, PeerRefusedError
from nodestate.interfaces import ServerAddress
from nodestate.local.processes import take_free_ports
from nodestate.model.versions import OLDEST_LIVE_VERSION
from nodestate.raft.messages import (
    FRAME_BYTES_MAX,
    PROTOCOL_VERSION,
    Hello,
    HelloRefusal,
    Proposal,
    RequestVote,
    Welcome,
    answer_reader,
    encode_frame,
)
from nodestate.replication.formation import NOT_FORMED, NOT_MEMBER
from nodestate.replication.network import SystemNetwork
from nodestate.replication.transport import (
    BACKOFF_S_MAX,
    BACKOFF_S_MIN,
    HALF_OPEN_MAX,
    HANDSHAKE_ANSWER_S_MAX,
    HANDSHAKE_S_MAX,
    OF_ANOTHER_CLUSTER,
    PEERS_MAX,
    SAME_NAME,
    WRITE_BUFFER_BYTES_MAX,
    Incoming,
    Outgoing,
    PeerTransport,
    try_handshake,
)
from tests.fakes import FakeClock, FakeMetrics, SequentialIds, settle
from tests.replication.networks import (
    HOST,
    Greeter,
    Inbox,
    MemoryConnection,
    MemoryNetwork,
    Stranger,
    TaskList,
)

PORTS = {"server1": 1, "server2": 2, "server3": 3}
REFUSED = "nodestate_replication_connections_refused_total"


class Server:
    """A transport with everything it was given."""

    def __init__(self, network, server_id, *peer_ids):
        self.server_id = server_id
        self.clock = FakeClock()
        self.greeter = Greeter(server_id)
        self.inbox = Inbox()
        self.tasks = TaskList()
        self.metrics = FakeMetrics()
        self.transport = PeerTransport(
            server_id=server_id,
            peers={peer_id: (HOST, PORTS[peer_id]) for peer_id in peer_ids},
            listen=(HOST, PORTS[server_id]),
            network=network,
            clock=self.clock,
            ids=SequentialIds(),
            spawner=self.tasks,
            handshake=self.greeter,
            receiver=self.inbox,
            metrics=self.metrics,
        )

    def refused_count(self):
        return self.metrics.counters[REFUSED].counts.get("", 0)


@pytest.fixture
def network():
    return MemoryNetwork()


@pytest_asyncio.fixture
async def pair(network):
    """Two servers that are connected."""
    one = Server(network, "server1", "server1", "server2")
    two = Server(network, "server2", "server1", "server2")
    await two.transport.start()
    await one.transport.start()
    for _ in range(3):
        await one.clock.step(1)
        await two.clock.step(1)
    yield one, two
    await close(one, two)


@pytest_asyncio.fixture
async def lone(network):
    """A server whose peers are not there."""
    server = Server(network, "server1", "server1", "server2", "server3")
    await server.transport.start()
    await settle()
    yield server
    await close(server)


async def close(*servers):
    for server in servers:
        await server.transport.close()
        await server.tasks.end()


def vote(term):
    return RequestVote(term, 0, 0)


def hello_of(server_id, protocol=PROTOCOL_VERSION):
    return encode_frame(Hello(protocol, server_id, "incarnation", None))


async def stranger(network, *said, certified_name=None):
    """Dial server1, perhaps with a server's certificate, and say something."""
    caller = Stranger()
    await network.connect(HOST, PORTS["server1"], caller, deadline_s=1)
    accepted = network.connections[-1].other
    accepted.certified_name = certified_name
    for data in said:
        caller.say(data)
    await settle()
    return caller


async def test_messages_reach_the_peer_in_order_and_with_their_sender(pair):
    one, two = pair

    assert one.transport.is_connected("server2")
    for term in range(1, 4):
        assert one.transport.send("server2", vote(term))
    assert two.transport.send("server1", vote(9))
    await settle()

    assert two.inbox.messages == [("server1", vote(term)) for term in (1, 2, 3)]
    assert one.inbox.messages == [("server2", vote(9))]
    assert one.inbox.changes == [("connected", "server2")]


def hello_of_one():
    return encode_frame(Greeter("server1").hello("server2"))


async def test_nothing_is_sent_to_a_peer_that_is_not_there(lone):
    assert not lone.transport.is_connected("server2")
    assert not lone.transport.send("server2", vote(1))
    assert lone.inbox.changes == []


async def test_a_message_too_large_is_an_error_and_sends_nothing(pair):
    one, two = pair

    with pytest.raises(FrameError):
        one.transport.send("server2", Proposal(1, bytes(FRAME_BYTES_MAX)))
    await settle()

    assert two.inbox.messages == []
    assert one.transport.send("server2", vote(1))


async def test_a_peer_that_does_not_keep_up_is_sent_nothing_more(pair, network):
    one, _ = pair
    link = next(c for c in network.connections if c.writes[0] == hello_of_one())

    link.buffered = WRITE_BUFFER_BYTES_MAX
    assert one.transport.send("server2", vote(1))
    link.buffered += 1
    assert not one.transport.send("server2", vote(2))
    link.buffered = 0
    await settle()
    assert one.transport.send("server2", vote(3))


async def test_dialling_backs_off_to_a_limit(lone, network):
    def dials():
        return int(network.dials[PORTS["server2"]])

    assert dials() == 1
    await lone.clock.step(BACKOFF_S_MIN)
    assert dials() == 2
    await lone.clock.step(3)
    assert 4 <= dials() <= 8
    before = dials()
    await lone.clock.step(20 * BACKOFF_S_MAX)
    assert 20 <= dials() - before <= 40


async def test_a_connection_resets_the_back_off(lone, network):
    port, peer = PORTS["server2"], Stranger()
    await lone.clock.step(10 * BACKOFF_S_MAX)
    network.accepts[port] = lambda: peer
    while not peer.received:
        await lone.clock.step(BACKOFF_S_MAX / 4)
    peer.say(encode_frame(Welcome("server2", "x", None)))
    await settle()
    dials = network.dials[port]

    for link in list(network.connections):
        link.abort()
    await lone.clock.step(BACKOFF_S_MIN)

    assert network.dials[port] == dials + 1


async def test_a_lost_connection_is_reported_and_dialled_again(pair, network):
    one, two = pair

    for link in list(network.connections):
        link.abort()
    await settle()
    assert ("disconnected", "server2") in one.inbox.changes
    assert not one.transport.is_connected("server2")
    await one.clock.step(BACKOFF_S_MIN)

    assert one.inbox.changes[-1] == ("connected", "server2")
    assert one.transport.send("server2", vote(1))
    await settle()
    assert two.inbox.messages == [("server1", vote(1))]


async def test_a_dropped_peer_is_dialled_at_once_after_a_new_handshake(pair):
    one, two = pair
    hellos_before = len(two.greeter.hellos)

    one.transport.drop("server2")
    assert one.inbox.changes[-1] == ("disconnected", "server2")
    assert not one.transport.send("server2", vote(1))
    await settle()

    assert one.transport.is_connected("server2")
    assert len(two.greeter.hellos) == hellos_before + 1
    # The other direction introduces itself again as well.
    assert two.inbox.changes[-2:] == [
        ("disconnected", "server1"),
        ("connected", "server1"),
    ]


async def test_dropping_cuts_a_back_off_short(lone, network):
    await lone.clock.step(10)
    before = dict(network.dials)

    lone.transport.drop_all()
    await settle()

    for port in (PORTS["server2"], PORTS["server3"]):
        assert network.dials[port] == before[port] + 1
    await lone.clock.step(BACKOFF_S_MIN)
    assert network.dials[port] == before[port] + 2


async def test_an_incoming_connection_ends_the_back_off_for_dialling_that_peer(
    lone, network
):
    await lone.clock.step(10)
    before = dict(network.dials)

    await stranger(network, hello_of("server2"))

    assert network.dials[PORTS["server2"]] == before[PORTS["server2"]] + 1
    assert network.dials[PORTS["server3"]] == before[PORTS["server3"]]


async def test_a_refused_server_is_told_why_and_sends_nothing(network):
    one = Server(network, "server1", "server2")
    two = Server(network, "server2", "server1")
    two.greeter.refusal = "wrong cluster"
    await two.transport.start()
    await one.transport.start()
    await settle()
    assert network.dials[PORTS["server2"]] == 2, "once more, as the other one is there"

    assert set(one.greeter.refused) == {("server2", "wrong cluster")}
    assert not one.transport.is_connected("server2")
    assert one.inbox.changes == []
    await close(one, two)


async def test_a_dialler_that_rejects_the_welcome_stays_unconnected(network):
    one = Server(network, "server1", "server2")
    two = Server(network, "server2", "server1")
    one.greeter.dislike = "it has forgotten its votes"
    await two.transport.start()
    await one.transport.start()
    await settle()

    assert not one.transport.is_connected("server2")
    assert one.inbox.changes == []
    await close(one, two)


async def test_another_server_at_the_address_of_a_peer_is_not_used(network):
    one = Server(network, "server1", "server2")
    two = Server(network, "server2", "server1")
    two.greeter.server_id = "server3"
    await two.transport.start()
    await one.transport.start()
    await settle()

    assert not one.transport.is_connected("server2")
    await close(one, two)


async def test_a_new_connection_silences_the_old_one_of_the_same_peer(lone, network):
    old = await stranger(network, hello_of("server2"))
    old.say(encode_frame(vote(1)))
    await settle()

    new = await stranger(network, hello_of("server2"))
    old.say(encode_frame(vote(2)))
    new.say(encode_frame(vote(3)))
    await settle()

    assert lone.inbox.messages == [("server2", vote(1)), ("server2", vote(3))]
    assert old.was_lost
    assert not new.was_lost


ORIGINAL = Hello(PROTOCOL_VERSION, "server2", "incarnation", None, "127.0.0.1:2")
MOVED = replace(ORIGINAL, address="127.0.0.1:9", has_moved=True)


async def test_a_move_is_refused_until_the_link_from_the_old_address_ends(
    lone, network, monkeypatch
):
    original = await stranger(network, encode_frame(ORIGINAL))
    with monkeypatch.context() as patch:
        patch.delattr(Greeter, "judge_hello")  # the handshake would record the move
        copy = await stranger(network, encode_frame(MOVED))
    original.say(encode_frame(vote(1)))
    await settle()

    (refusal,) = answer_reader().feed(bytes(copy.received))
    assert "stop the copy at 127.0.0.1:9" in refusal.reason
    assert "stop the old server at 127.0.0.1:2" in refusal.reason
    assert refusal.reason.endswith(
        "nodestate operator raft add-peer -peer-id server2 -peer-address 127.0.0.1:9"
        " -peer-http HOST:PORT"
    )
    assert lone.inbox.messages == [("server2", vote(1))]

    for link in list(network.connections):
        link.abort()
    await settle()

    assert not (await stranger(network, encode_frame(MOVED))).was_lost


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param(MOVED, MOVED, id="a moved server dials again"),
        pytest.param(MOVED, ORIGINAL, id="the original dials after its copy"),
        pytest.param(ORIGINAL, replace(MOVED, incarnation="other"), id="no copy"),
    ],
)
async def test_a_second_link_that_is_no_conflicting_move_replaces_the_first(
    lone, network, first, second
):
    old = await stranger(network, encode_frame(first))

    new = await stranger(network, encode_frame(second))

    assert (old.was_lost, new.was_lost) == (True, False)


async def test_a_frame_begun_on_a_replaced_connection_is_not_delivered(lone, network):
    old = await stranger(network, hello_of("server2"))
    assert isinstance(old.connection, MemoryConnection)
    assert old.connection.other is not None
    half = encode_frame(vote(1))
    old.say(half[:5])
    await settle()
    await stranger(network, hello_of("server2"))

    # As if the loop had read this before it noticed the end of the connection.
    old.connection.other.handler.on_bytes(half[5:])

    assert lone.inbox.messages == []


async def test_dropping_a_peer_during_a_message_discards_its_later_messages(
    lone, network
):
    caller = await stranger(network, hello_of("server2"))
    lone.inbox.then = lambda: lone.transport.drop("server2")
    caller.say(encode_frame(vote(1)) + encode_frame(vote(2)))
    await settle()

    assert lone.inbox.messages == [("server2", vote(1))]


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        (hello_of("server9"), "'server9' is no server of this cluster"),
        (hello_of("server1"), SAME_NAME),
        (hello_of("server2", 7), f"protocol 7, expected {PROTOCOL_VERSION}"),
    ],
)
async def test_strangers_are_refused_with_a_reason(lone, network, hello, reason):
    caller = await stranger(network, hello)

    assert answer_reader().feed(caller.received) == [HelloRefusal(reason)]
    assert caller.was_lost
    assert lone.greeter.hellos == []
    assert lone.refused_count() == 1


@pytest.mark.parametrize("certified", ["server3", "server1", ""])
async def test_a_hello_with_another_name_than_the_certificate_is_refused(
    lone, network, certified
):
    caller = await stranger(network, certified_name=certified)

    caller.say(hello_of("server2"))
    await settle()

    reason = f"its certificate is that of {certified!r}"
    assert answer_reader().feed(caller.received) == [HelloRefusal(reason)]
    assert caller.was_lost
    assert lone.greeter.hellos == []
    assert lone.refused_count() == 1


async def test_a_hello_with_the_name_in_the_certificate_is_accepted(lone, network):
    caller = await stranger(network, certified_name="server2")

    caller.say(hello_of("server2"))
    caller.say(encode_frame(vote(1)))
    await settle()

    assert lone.inbox.messages == [("server2", vote(1))]


@pytest.mark.parametrize(
    "said",
    [
        [b"GET / HTTP/1.1\r\n\r\n"],
        [b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(64)],  # TLS
        [b"\x80\x02csystem\n"],
        [encode_frame(vote(1))],
        [encode_frame(HelloRefusal("x"))],
        [hello_of("server2") + encode_frame(vote(1))],
        [hello_of("server2") + b"\0"],
        [hello_of("server2")] * 2,
        [hello_of("server2"), b"\xff\xff\xff\xff"],
        [hello_of("server2"), b"\0\0\0\1\xc1"],
    ],
)
async def test_hostile_bytes_end_the_connection_and_nothing_else(lone, network, said):
    caller = await stranger(network, *said)

    assert caller.was_lost
    assert lone.inbox.messages == []
    assert lone.tasks.errors() == []
    assert lone.refused_count() == 1
    good = await stranger(network, hello_of("server3"), encode_frame(vote(4)))
    assert not good.was_lost


async def test_only_the_message_before_hostile_bytes_is_delivered(lone, network):
    caller = await stranger(network, hello_of("server2"))

    caller.say(encode_frame(vote(1)))
    caller.say(b"\xff" * 8 + encode_frame(vote(2)))
    await settle()

    assert lone.inbox.messages == [("server2", vote(1))]
    assert caller.was_lost


async def test_an_incomplete_hello_is_disconnected_at_the_handshake_timeout(
    lone, network
):
    caller = await stranger(network, b"\0")

    await lone.clock.step(HANDSHAKE_S_MAX)

    assert caller.was_lost
    assert lone.refused_count() == 1


async def test_a_connection_outlives_the_time_for_its_handshake(lone, network):
    caller = await stranger(network, hello_of("server2"))

    await lone.clock.step(2 * HANDSHAKE_S_MAX)

    assert not caller.was_lost


async def test_half_open_connections_have_a_limit(lone, network):
    waiting = [await stranger(network) for _ in range(HALF_OPEN_MAX)]
    assert not any(caller.was_lost for caller in waiting)

    assert (await stranger(network)).was_lost
    waiting[0].say(hello_of("server2"))
    await settle()
    assert not (await stranger(network)).was_lost


async def test_a_dialled_peer_that_sends_no_welcome_is_disconnected_at_the_timeout(
    lone, network
):
    silent = Stranger()
    network.accepts[PORTS["server2"]] = lambda: silent
    await lone.clock.step(BACKOFF_S_MAX)
    assert silent.received

    await lone.clock.step(HANDSHAKE_ANSWER_S_MAX)

    assert silent.was_lost


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 400 Bad Request\r\n",
        encode_frame(vote(1)),
        encode_frame(Welcome("server2", "x", None)) + b"\0",
    ],
)
async def test_a_hostile_answer_ends_the_attempt(lone, network, answer):
    peer = Stranger()
    network.accepts[PORTS["server2"]] = lambda: peer
    await lone.clock.step(BACKOFF_S_MAX)

    peer.say(answer)
    await settle()

    assert peer.was_lost
    assert lone.inbox.changes == []
    assert lone.inbox.messages == []


async def test_a_dialled_peer_that_sends_a_message_back_is_disconnected(lone, network):
    peer = Stranger()
    network.accepts[PORTS["server2"]] = lambda: peer
    await lone.clock.step(BACKOFF_S_MAX)
    peer.say(encode_frame(Welcome("server2", "x", None)))
    await settle()
    assert lone.inbox.changes == [("connected", "server2")]

    peer.say(encode_frame(vote(1)))
    await settle()

    assert lone.inbox.messages == []
    assert lone.inbox.changes[-1] == ("disconnected", "server2")


async def test_a_receiver_that_fails_stops_the_server(lone, network):
    lone.inbox.error = ValueError("defect")

    caller = await stranger(
        network, hello_of("server2"), encode_frame(vote(1)), encode_frame(vote(2))
    )
    await settle()

    assert [str(error) for error in lone.tasks.errors()] == ["defect"]
    assert not caller.was_lost


async def test_after_closing_nothing_is_dialled_or_accepted(pair, network):
    one, _ = pair

    await one.transport.close()
    await one.clock.step(10)
    dials = dict(network.dials)
    await one.clock.step(100)

    assert network.dials == dials
    assert all(task.done() for task in one.tasks.tasks)
    assert PORTS["server1"] not in network.accepts
    assert one.tasks.errors() == []


async def test_real_sockets_carry_the_same_conversation(network, monkeypatch):
    real = SystemNetwork()
    for name, port in zip(PORTS, take_free_ports(3), strict=True):
        monkeypatch.setitem(PORTS, name, port)
    large = Proposal(1, bytes(3 << 20))
    one = Server(real, "server1", "server2")
    two = Server(real, "server2", "server1")
    changed = asyncio.Event()
    one.inbox.then = two.inbox.then = changed.set
    await two.transport.start()
    await one.transport.start()

    async with asyncio.timeout(60):
        while not one.transport.is_connected("server2"):
            changed.clear()
            await changed.wait()
        one.transport.send("server2", large)
        while not two.inbox.messages:
            changed.clear()
            await changed.wait()

    assert two.inbox.messages == [("server1", large)]
    await close(one, two)
    await asyncio.sleep(0)


# Peers that come and go


async def test_a_peer_that_is_added_is_dialled(network):
    one = Server(network, "server1", "server1")
    two = Server(network, "server2", "server1", "server2")
    await two.transport.start()
    await one.transport.start()
    await settle()
    assert not one.transport.is_connected("server2")

    one.transport.add_peer("server2", HOST, PORTS["server2"])
    await settle()

    assert one.transport.is_connected("server2")
    await close(one, two)


async def test_a_peer_that_moved_is_dialled_elsewhere(lone, network):
    lone.transport.add_peer("server2", HOST, 77)
    await lone.clock.step(BACKOFF_S_MAX)

    assert network.dials[77] >= 1


class DeadEnds(MemoryNetwork):
    """A network on which nothing comes back, not even a refusal."""

    def __init__(self):
        super().__init__()
        self.clock = FakeClock()
        self.dialled_at_s = []

    async def connect(self, host, port, handler, *, deadline_s):
        self.dialled_at_s.append(self.clock.monotonic_s())
        await self.clock.sleep(deadline_s)
        raise TimeoutError


async def test_a_peer_that_comes_back_empty_is_called_before_it_forms_a_cluster():
    network = DeadEnds()
    server = Server(network, "server1", "server2")
    network.clock = server.clock
    await server.transport.start()

    await server.clock.step(60)

    pauses_s = [after - at for at, after in pairwise(network.dialled_at_s)]
    assert max(pauses_s) < ServerConfig().formation_wait_s
    await close(server)


async def test_a_peer_that_is_removed_is_hung_up_on_and_not_dialled_again(
    pair, network
):
    one, _ = pair
    one.transport.remove_peer("server2")
    await settle()
    dials = network.dials[PORTS["server2"]]
    for _ in range(5):
        await one.clock.step(BACKOFF_S_MAX)

    assert not one.transport.is_connected("server2")
    assert one.transport.peer_ids() == []
    assert not one.transport.send("server2", vote(1))
    assert network.dials[PORTS["server2"]] == dials
    assert ("disconnected", "server2") in one.inbox.changes


async def test_this_server_is_no_peer_of_its_own(lone):
    lone.transport.add_peer("server1", HOST, PORTS["server1"])

    assert lone.transport.peer_ids() == ["server2", "server3"]


async def test_an_unknown_server_is_dialled_at_its_announced_address(lone, network):
    hello = Hello(PROTOCOL_VERSION, "server9", "i", None, f"{HOST}:99")
    caller = await stranger(network, encode_frame(hello))
    await lone.clock.step(BACKOFF_S_MAX)

    assert answer_reader().feed(caller.received)[0] == Welcome(
        "server1", "server1-1", None
    )
    assert "server9" in lone.transport.peer_ids()
    assert network.dials[99] >= 1


async def test_the_number_of_known_peers_is_limited(lone, network):
    for number in range(PEERS_MAX + 5):
        hello = Hello(PROTOCOL_VERSION, f"s{number}", "i", None, f"{HOST}:{number}")
        await stranger(network, encode_frame(hello))

    assert len(lone.transport.peer_ids()) == PEERS_MAX


async def test_a_stranger_that_is_refused_is_not_dialled(lone, network):
    lone.greeter.refusal = "no"
    hello = Hello(PROTOCOL_VERSION, "server9", "i", None, f"{HOST}:99")
    await stranger(network, encode_frame(hello))

    assert "server9" not in lone.transport.peer_ids()


# The links alone


HELLO = Hello(PROTOCOL_VERSION, "server2", "incarnation", None)
WELCOME = Welcome("server1", "incarnation", None)


class Owner:
    """Owner of either kind of link; notes what it is told."""

    def __init__(self):
        self.has_room = True
        self.accepts = True
        self.answer = WELCOME
        self.told = []

    def take_answer(self, link, answer):
        self.told.append(answer)
        return self.accepts

    def take_end(self, link, reason):
        self.told.append(reason)

    def admit(self, link):
        return self.has_room

    def judge(self, link, hello):
        self.told.append(hello)
        return self.answer

    def deliver(self, peer_id, message):
        self.told.append((peer_id, message))

    def complain(self, link, reason):
        self.told.append(reason)

    def forget(self, link):
        self.told.append("forgotten")


def dialled(owner):
    link = Outgoing("server1", partial(Greeter("server2").hello, "server1"), owner)
    connection = MemoryConnection(link)
    link.on_made(connection)
    return link, connection


def accepted(owner, clock):
    link = Incoming(owner, clock)
    connection = MemoryConnection(link)
    connection.other = MemoryConnection(Stranger())
    link.on_made(connection)
    return link, connection


async def test_an_outgoing_link_introduces_itself_and_opens_on_a_welcome():
    owner = Owner()
    link, connection = dialled(owner)
    assert connection.writes == [encode_frame(Greeter("server2").hello("server1"))]
    assert not link.send(RequestVote(1, 0, 0))

    link.on_bytes(encode_frame(WELCOME))

    assert link.is_open()
    assert owner.told == [WELCOME]
    assert link.send(RequestVote(1, 0, 0))


async def test_an_outgoing_link_that_is_not_accepted_ends_once():
    owner = Owner()
    owner.accepts = False
    link, connection = dialled(owner)

    link.on_bytes(encode_frame(WELCOME))
    await settle()

    assert not link.is_open()
    assert connection.is_closed
    assert owner.told == [WELCOME, "was not accepted"]


async def test_an_outgoing_link_says_nothing_to_another_servers_certificate():
    owner = Owner()
    link = Outgoing("server1", partial(Greeter("server2").hello, "server1"), owner)
    connection = MemoryConnection(link)
    connection.certified_name = "server3"

    link.on_made(connection)
    await settle()

    assert connection.is_closed
    assert connection.writes == []
    assert owner.told == ["its certificate is that of 'server3'"]


async def test_an_outgoing_link_that_ended_before_it_was_made_hangs_up():
    owner = Owner()
    link = Outgoing("server1", partial(Greeter("server2").hello, "server1"), owner)
    link.end("dropped")
    connection = MemoryConnection(link)

    link.on_made(connection)
    await settle()

    assert connection.is_closed
    assert connection.writes == []
    assert owner.told == ["dropped"]


async def test_a_refused_incoming_link_hears_why_and_is_forgotten():
    owner = Owner()
    owner.answer = HelloRefusal("no")
    link, connection = accepted(owner, FakeClock())

    link.on_bytes(encode_frame(HELLO))
    link.on_bytes(encode_frame(RequestVote(1, 0, 0)))
    await settle()

    assert connection.writes == [encode_frame(HelloRefusal("no"))]
    assert connection.is_closed
    assert owner.told == [HELLO, "no", "forgotten"]


async def test_an_incoming_link_over_the_limit_is_closed_without_telling_its_owner():
    owner = Owner()
    owner.has_room = False
    link, connection = accepted(owner, FakeClock())

    link.on_bytes(encode_frame(HELLO))
    await settle()

    assert connection.is_closed
    assert owner.told == []


@pytest.mark.parametrize("half", [b"", b"\0\0"])
async def test_an_incoming_link_gives_up_on_a_slow_handshake(half):
    owner = Owner()
    clock = FakeClock()
    link, connection = accepted(owner, clock)
    link.on_bytes(half)

    await clock.step(HANDSHAKE_S_MAX)

    assert connection.is_closed
    assert owner.told == [f"no handshake within {HANDSHAKE_S_MAX} s", "forgotten"]


async def test_an_ended_incoming_link_ignores_further_bytes():
    owner = Owner()
    link, _ = accepted(owner, FakeClock())
    link.on_bytes(encode_frame(HELLO))

    link.end()
    link.end()
    link.on_bytes(encode_frame(RequestVote(1, 0, 0)))
    link.on_lost()

    assert owner.told == [HELLO, "forgotten"]


# Asking a server whether it can become a member


TRIAL_HELLO = Hello(PROTOCOL_VERSION, "server1", "i1", None)
PORT = 4


class Asked(Stranger):
    """A server that gives one answer to every hello; none for `None`."""

    def __init__(self, answer):
        super().__init__()
        self.answer = answer

    def on_bytes(self, data):
        super().on_bytes(data)
        if self.answer is not None:
            self.say(encode_frame(self.answer))


def begin(network, clock):
    server = ServerAddress("server4", f"{HOST}:{PORT}", "")

    async def objection():
        answer = await try_handshake(
            server, TRIAL_HELLO, network=network, clock=clock, deadline_s=1.0
        )
        return answer.objection

    return asyncio.create_task(objection())


async def ask(network, clock):
    asking = begin(network, clock)
    await settle()
    await clock.step(1.0)
    return await asking


@pytest.mark.parametrize(
    ("answer", "objection"),
    [
        (Welcome("server4", "i4", None, OLDEST_LIVE_VERSION), ""),
        (
            Welcome("server4", "i4", None, 11, "", "0.11.0"),
            f"it runs release 0.11.0, which lacks state version {OLDEST_LIVE_VERSION}: upgrade it",
        ),
        (HelloRefusal(NOT_FORMED), ""),
        (HelloRefusal(NOT_MEMBER), ""),
        (None, ""),
        # The servers that it has in its settings may know it, if the leader does not.
        (HelloRefusal("server 'server1' is not configured here"), ""),
        (HelloRefusal("server 'server1' is in cluster a"), OF_ANOTHER_CLUSTER),
        (HelloRefusal(SAME_NAME), "it says that it is 'server1'"),
        (Welcome("server5", "i5", None), "it says that it is 'server5'"),
    ],
)
async def test_the_answer_to_a_trial_hello_decides_whether_a_server_can_be_added(
    answer, objection
):
    network, asked = MemoryNetwork(), Asked(answer)
    network.accepts[PORT] = lambda: asked

    assert await ask(network, FakeClock()) == objection

    assert asked.received == encode_frame(TRIAL_HELLO)
    assert asked.was_lost


async def test_a_trial_hello_objects_to_a_port_that_answers_with_http():
    network, asked = MemoryNetwork(), Stranger()
    network.accepts[PORT] = lambda: asked
    asking = begin(network, FakeClock())
    await settle()

    asked.say(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    assert "not its peer port (frame of" in await asking


async def test_a_trial_hello_objects_to_another_servers_certificate(monkeypatch):
    network = MemoryNetwork()

    async def connect_to_another(host, port, handler, *, deadline_s):
        """Have the one that answers show its certificate first, as TLS does."""
        connection = MemoryConnection(handler)
        connection.certified_name = "server5"
        handler.on_made(connection)
        return connection

    monkeypatch.setattr(network, "connect", connect_to_another)

    assert "its certificate is that of 'server5'" in await ask(network, FakeClock())


async def test_a_trial_hello_objects_when_the_tls_handshake_is_refused(monkeypatch):
    network = MemoryNetwork()

    async def refuse(*_, **__):
        raise PeerRefusedError("TLS: bad certificate")

    monkeypatch.setattr(network, "connect", refuse)

    assert await ask(network, FakeClock()) == "TLS: bad certificate"


async def test_a_cancelled_trial_hello_closes_its_connection():
    network, silent = MemoryNetwork(), Stranger()
    network.accepts[PORT] = lambda: silent
    asking = begin(network, FakeClock())
    await settle()
    assert not silent.was_lost

    asking.cancel()
    await settle()

    assert silent.was_lost


async def test_a_trial_hello_has_no_objection_when_nothing_listens():
    assert await ask(MemoryNetwork(), FakeClock()) == ""
