"""Asking a server whether it can become a member."""

import asyncio

import pytest

from nodestate.errors import PeerRefusedError
from nodestate.ports import ServerAddress
from nodestate.raft.messages import (
    PROTOCOL_VERSION,
    Hello,
    Refusal,
    Welcome,
    encode_frame,
)
from nodestate.replication.formation import NOT_FORMED, NOT_MEMBER
from nodestate.replication.transport import OF_ANOTHER_CLUSTER, SAME_NAME, knock
from tests.fakes import FakeClock, settle
from tests.replication.networks import HOST, MemoryConnection, MemoryNetwork, Stranger

HELLO = Hello(PROTOCOL_VERSION, "server1", "i1", None)
PORT = 4


class Asked(Stranger):
    """A server that gives one answer to whoever knocks; none for `None`."""

    def __init__(self, answer):
        super().__init__()
        self.answer = answer

    def on_bytes(self, data):
        super().on_bytes(data)
        if self.answer is not None:
            self.say(encode_frame(self.answer))


def begin(network, clock):
    server = ServerAddress("server4", f"{HOST}:{PORT}", "")
    return asyncio.create_task(
        knock(server, HELLO, network=network, clock=clock, deadline_s=1.0)
    )


async def ask(network, clock):
    asking = begin(network, clock)
    await settle()
    await clock.step(1.0)
    return await asking


@pytest.mark.parametrize(
    ("answer", "objection"),
    [
        (Welcome("server4", "i4", None), ""),
        (Refusal(NOT_FORMED), ""),
        (Refusal(NOT_MEMBER), ""),
        (None, ""),
        # The servers that it has in its settings may know it, if the leader does not.
        (Refusal("server 'server1' is not configured here"), ""),
        (Refusal("server 'server1' is in cluster a"), OF_ANOTHER_CLUSTER),
        (Refusal(SAME_NAME), "it says that it is 'server1'"),
        (Welcome("server5", "i5", None), "it says that it is 'server5'"),
    ],
)
async def test_what_a_server_answers_says_whether_it_can_be_a_member(answer, objection):
    network, asked = MemoryNetwork(), Asked(answer)
    network.accepts[PORT] = lambda: asked

    assert await ask(network, FakeClock()) == objection

    assert asked.received == encode_frame(HELLO)
    assert asked.was_lost


async def test_what_is_no_server_cannot_be_a_member():
    network, asked = MemoryNetwork(), Stranger()
    network.accepts[PORT] = lambda: asked
    asking = begin(network, FakeClock())
    await settle()

    asked.say(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    assert "not its peer port (frame of" in await asking


async def test_another_servers_certificate_is_an_objection(monkeypatch):
    network = MemoryNetwork()

    async def connect_to_another(host, port, handler, *, deadline_s):
        """Have the one that answers show its certificate first, as TLS does."""
        connection = MemoryConnection(handler)
        connection.certified_name = "server5"
        handler.on_made(connection)
        return connection

    monkeypatch.setattr(network, "connect", connect_to_another)

    assert "its certificate is that of 'server5'" in await ask(network, FakeClock())


async def test_who_is_refused_by_tls_cannot_be_a_member(monkeypatch):
    network = MemoryNetwork()

    async def refuse(*_, **__):
        raise PeerRefusedError("TLS: bad certificate")

    monkeypatch.setattr(network, "connect", refuse)

    assert await ask(network, FakeClock()) == "TLS: bad certificate"


async def test_whoever_stops_waiting_hangs_up():
    network, silent = MemoryNetwork(), Stranger()
    network.accepts[PORT] = lambda: silent
    asking = begin(network, FakeClock())
    await settle()
    assert not silent.was_lost

    asking.cancel()
    await settle()

    assert silent.was_lost


async def test_a_server_that_is_not_there_may_still_come():
    assert await ask(MemoryNetwork(), FakeClock()) == ""
