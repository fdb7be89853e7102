"""Tests the wait of a new TLS connection for its ClientHello, on uvloop as servers run it."""

import asyncio
import socket
import struct
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import uvloop

from nodestate.server.api.overload.hellos import SPARE_DESCRIPTORS, Hellos
from tests.fakes import FakeClock, settle

RECORD = b"\x16\x03\x01\x00\x64" + bytes(100)
WAIT_S = 10


def run(test, early=b""):
    """Give the test a connection that has sent `early`, and a function that begins its wait."""

    errors = []

    async def serve():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: errors.append(context))
        with ExitStack() as stack:
            listening = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            client = socket.create_connection(listening.getsockname())
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            stack.enter_context(client).sendall(early)
            accepted = stack.enter_context(listening.accept()[0])
            clock = FakeClock()
            hellos = Hellos(clock, WAIT_S)
            handed = asyncio.Event()
            await test(
                SimpleNamespace(
                    client=client,
                    accepted=accepted,
                    clock=clock,
                    hellos=hellos,
                    handed=handed,
                    begin=lambda: hellos.wait_for(accepted, handed.set),
                )
            )

    uvloop.run(serve())
    assert not errors


@pytest.mark.parametrize("early", [RECORD, b"G"], ids=["a whole record", "not TLS"])
def test_a_socket_with_a_whole_tls_record_or_non_tls_bytes_is_handed_over_at_once(
    early,
):
    async def test(case):
        case.accepted.recv(1, socket.MSG_PEEK)  # blocks until the bytes are there

        case.begin()

        assert case.handed.is_set()

    run(test, early)


@pytest.mark.parametrize("cut", [0, 1, 4, 5, 104])
def test_a_socket_is_handed_over_unread_once_its_tls_record_is_complete(cut):
    async def test(case):
        case.begin()
        await settle()
        assert not case.handed.is_set()

        case.client.sendall(RECORD[cut:])
        await case.handed.wait()
        await case.clock.step(WAIT_S + 1)

        assert case.accepted.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1
        assert case.accepted.recv(1000) == RECORD

    run(test, RECORD[:cut])


@pytest.mark.parametrize("cut", [0, 50])
def test_a_socket_that_is_reset_before_its_whole_tls_hello_is_closed(cut):
    async def test(case):
        no_linger = struct.pack("ii", 1, 0)
        case.client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, no_linger)
        case.client.close()

        case.begin()
        await settle()

        assert case.accepted.fileno() == -1
        assert not case.handed.is_set()

    run(test, RECORD[:cut])


def test_a_stop_hands_a_waiting_socket_over():
    async def test(case):
        case.begin()

        case.hellos.hand_all_over()

        assert case.handed.is_set()

    run(test)


@pytest.mark.parametrize(
    ("later_count", "is_closed"),
    [(SPARE_DESCRIPTORS, False), (SPARE_DESCRIPTORS + 1, True)],
)
def test_with_few_descriptors_a_socket_awaiting_its_tls_hello_is_closed_only_if_many_wait(
    monkeypatch, later_count, is_closed
):
    monkeypatch.setattr("nodestate.server.calls.sockets.most_with_clients", lambda: 0)

    async def test(case):
        case.begin()
        with ExitStack() as stack:
            for _ in range(later_count):
                later, _ = map(stack.enter_context, socket.socketpair())
                case.hellos.wait_for(later, lambda: None)
            case.hellos.hand_all_over()

        assert (case.accepted.fileno() == -1) == is_closed

    run(test)
