"""A scripted server, and a client that asks it once."""

import asyncio

import pytest

from nodestate.client import ONCE, Client
from tests.api.conftest import skip  # noqa: F401  a fixture
from tests.scripted_server import scripted_server


@pytest.fixture
async def scripted():
    async with scripted_server() as script:
        yield script


@pytest.fixture
async def client(scripted):
    async with Client(scripted.address, token="secret", retries=ONCE) as client:
        yield client


@pytest.fixture
async def hanging_up():
    """Serve nothing: end each connection once a request has come."""
    asked = []

    async def hang_up(reader, writer):
        asked.append((await reader.readline()).split()[0])
        writer.close()

    server = await asyncio.start_server(hang_up, "127.0.0.1", 0)
    yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", asked
    server.close()
    await server.wait_closed()
