"""Helpers for tests of how a listener paces its TLS handshakes."""

import asyncio
import contextlib
import itertools
import select
import ssl

from tests.waiting import DEADLINE_S


def client_hello():
    sent = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    session = context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname="localhost")
    with contextlib.suppress(ssl.SSLWantReadError):
        session.do_handshake()
    return sent.read()


async def answers_per_iteration(clients, rest_of_hello):
    """Send the bytes on all sockets at once; return how many got an answer in each iteration."""
    answered = select.poll()
    for client in clients:
        client.sendall(rest_of_hello)
        answered.register(client, select.POLLIN)

    counts = [0]
    async with asyncio.timeout(DEADLINE_S):
        while counts[-1] < len(clients):
            await asyncio.sleep(0)
            counts.append(len(answered.poll(0)))

    assert {client.recv(1) for client in clients} == {b"\x16"}
    return [after - before for before, after in itertools.pairwise(counts)]
