"""Tests the limit on a client's simultaneous TLS handshakes, which a simulated fleet sets."""

import asyncio

import pytest

from nodestate.client import ONCE, Client, connections
from nodestate.client.client import limit_handshakes
from nodestate.errors import UnreachableError


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "expected"), [(2, 2), (0, 5)])
async def test_calls_beyond_the_limit_wait_and_then_fail_as_not_sent(
    limit, expected, monkeypatch
):
    monkeypatch.setattr(connections, "CONNECTION_WAIT_S", 1.0)
    writers = []
    counts = []

    async def stay_silent(reader, writer):
        writers.append(writer)
        await reader.read()
        counts.append(len(writers))
        writer.close()

    async with await asyncio.start_server(stay_silent, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        client = Client(f"https://127.0.0.1:{port}", retries=ONCE)
        limit_handshakes(client, limit)
        async with client:
            calls = [client.nodes.purge(f"node{number}") for number in range(5)]
            errors = await asyncio.gather(*calls, return_exceptions=True)
        while len(counts) < len(writers):  # noqa: ASYNC110  the handlers end in a moment
            await asyncio.sleep(0)

    assert counts[0] == expected
    assert {type(one) for one in errors} == {UnreachableError}
