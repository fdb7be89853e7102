"""Tests when `Hellos` hands a socket over, and when it closes the socket.

`test_listener.py` tests whole handshakes.
"""

import asyncio
import select
import socket
import struct

import pytest

from nodestate.api.overload.hellos import Hellos
from tests.fakes import FakeClock
from tests.waiting import DEADLINE_S, soon

WAIT_S_MAX = 10.0
RECORD = b"\x16\x03\x01\x00\x64" + bytes(100)


class Newcomer:
    """Both ends of a TCP connection, and the `Hellos` in which the server's end may wait."""

    def __init__(self, client, accepted):
        self.client = client
        self.accepted = accepted
        self.clock = FakeClock()
        self.hellos = Hellos(self.clock, WAIT_S_MAX)
        self.handed_count = 0

    def begin_wait(self, sent):
        """Let the server's end wait, after these bytes have reached it."""
        self.client.sendall(sent)
        if sent:
            self.accepted.recv(1, socket.MSG_PEEK)
        self.accepted.setblocking(False)
        self.hellos.wait_for(self.accepted, self._take)

    def _take(self):
        self.handed_count += 1

    def reset(self):
        """Reset the connection, and block until the reset has reached the server's end."""
        no_linger = struct.pack("ii", 1, 0)
        self.client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, no_linger)
        self.client.close()
        ended = select.poll()
        ended.register(self.accepted, select.POLLHUP)
        assert ended.poll(DEADLINE_S * 1000)

    def is_closed(self):
        return self.accepted.fileno() == -1


@pytest.fixture
async def newcomer():
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, one: errors.append(one))
    with (
        socket.create_server(("127.0.0.1", 0)) as listening,
        socket.create_connection(listening.getsockname()) as client,
        listening.accept()[0] as accepted,
    ):
        accepted.settimeout(DEADLINE_S)
        made = Newcomer(client, accepted)
        yield made
        made.hellos.hand_all_over()
    assert not errors


@pytest.mark.parametrize("sent", [RECORD, b"G"], ids=["a whole record", "not TLS"])
async def test_a_socket_with_nothing_to_wait_for_is_handed_over_at_once(newcomer, sent):
    newcomer.begin_wait(sent)

    assert newcomer.handed_count == 1


@pytest.mark.parametrize("sent_count", [0, 1, 4, 5, len(RECORD) - 1])
async def test_a_socket_waits_for_the_rest_of_its_first_record(newcomer, sent_count):
    newcomer.begin_wait(RECORD[:sent_count])
    await newcomer.clock.step(WAIT_S_MAX / 2)
    assert newcomer.handed_count == 0

    newcomer.client.sendall(RECORD[sent_count:])

    assert await soon(lambda: newcomer.handed_count) == 1


async def test_a_socket_that_was_handed_over_has_no_timeout_and_wakes_at_any_byte(
    newcomer,
):
    newcomer.begin_wait(RECORD[:10])
    newcomer.hellos.hand_all_over()

    await newcomer.clock.step(2 * WAIT_S_MAX)

    assert newcomer.accepted.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1


@pytest.mark.parametrize("sent_count", [0, 10])
async def test_a_socket_that_is_reset_is_closed_and_not_handed_over(
    newcomer, sent_count
):
    newcomer.begin_wait(b"")
    newcomer.client.sendall(RECORD[:sent_count])

    newcomer.reset()

    await soon(lambda: newcomer.is_closed() or newcomer.handed_count)
    assert newcomer.handed_count == 0


async def test_the_only_socket_that_waits_stays_although_descriptors_are_low(
    newcomer, monkeypatch
):
    monkeypatch.setattr("nodestate.calls.sockets.most_with_clients", lambda: 0)

    newcomer.begin_wait(b"")

    assert not newcomer.is_closed()
