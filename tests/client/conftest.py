"""Fixtures for the client's tests: a scripted server, and a client that does not retry."""

import pytest

from nodestate.client import ONCE, Client
from tests.scripted_server import raw_server, scripted_server
from tests.server.api.conftest import (
    site,  # noqa: F401  a fixture
    skip,  # noqa: F401  a fixture
)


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
    """Run a server that closes each connection on its first request, without an answer.

    Yields its URL and the list of the HTTP methods that it received.
    """
    asked = []

    async def hang_up(reader, writer):
        asked.append((await reader.readline()).split()[0])

    async with raw_server(hang_up) as address:
        yield f"http://{address}", asked
