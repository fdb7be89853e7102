"""Tests that a malformed HTTP chunk raises an error in the answer's reader, no matter when the
reader asks for more.
"""

import asyncio
import gzip
from contextlib import asynccontextmanager

import pytest
from aiohttp import client_proto, http_parser

from nodestate.agents.host.drivers.docker.engine import Engine, EngineError
from nodestate.client import ONCE, Client
from nodestate.errors import UnreachableError
from tests.scripted_server import raw_server

FIRST_CHUNK = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi"
"""Without its closing line end, which wakes a waiting reader but gives it nothing to read."""
BUSY_TURNS = range(6)
"""The reader returns before the chunk is parsed, while the connection closes, and after that."""


@pytest.fixture(autouse=True, params=["HttpResponseParser", "HttpResponseParserPy"])
def parser(request, monkeypatch):
    """Where aiohttp has no compiled parser, it uses one that raises other errors."""
    chosen = getattr(http_parser, request.param)
    monkeypatch.setattr(client_proto, "HttpResponseParser", chosen)


@asynccontextmanager
async def serving_one_chunk(first=FIRST_CHUNK):
    """Yield the address, and a function that sends more and lets turns of the loop pass."""
    writers = []

    async def answer(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(first)
        writers.append(writer)
        await reader.read()

    async def send(more, turns):
        writers[0].write(more)
        for _ in range(turns):
            await asyncio.sleep(0)

    async with raw_server(answer) as address, asyncio.timeout(30):
        yield address, send


@pytest.mark.sweep
@pytest.mark.parametrize("line_end", [b"\r\n", b""])
@pytest.mark.parametrize("turns", BUSY_TURNS)
async def test_a_bad_chunk_ends_a_stream_of_the_client(turns, line_end):
    async with (
        serving_one_chunk() as (address, send),
        Client(address, retries=ONCE) as client,
    ):
        pieces = client.tasks.read_file("id", "file")
        assert await anext(pieces) == b"hi"

        await send(line_end + b"no size\r\n", turns)

        with pytest.raises(UnreachableError, match="GET http://127"):
            await anext(pieces)


@pytest.mark.sweep
@pytest.mark.parametrize("turns", BUSY_TURNS)
async def test_a_bad_chunk_ends_the_output_of_a_container(turns):
    async with serving_one_chunk() as (address, send):
        output = Engine(f"tcp://{address}").output("id", 0, follow=True)
        await anext(output)

        await send(b"\r\nno size\r\n", turns)

        with pytest.raises(EngineError, match="no whole answer"):
            await anext(output)


async def test_a_chunk_that_is_no_gzip_ends_the_output_of_a_container():
    packed = gzip.compress(b"hi")[:-8]  # without its checksum
    more = b"\r\nContent-Encoding: gzip\r\n\r\n%x\r\n%b" % (len(packed), packed)
    head, _, _ = FIRST_CHUNK.partition(b"\r\n\r\n")
    async with serving_one_chunk(head + more) as (address, send):
        output = Engine(f"tcp://{address}").output("id", 0, follow=True)
        await anext(output)

        await send(b"\r\n8\r\nno check\r\n", 0)

        with pytest.raises(EngineError, match="no whole answer"):
            await anext(output)


async def test_bad_bytes_after_the_last_chunk_do_not_spoil_the_answer():
    async with serving_one_chunk() as (address, send), Client(address) as client:
        pieces = client.tasks.read_file("id", "file")
        await anext(pieces)

        await send(b"\r\n1\r\n!\r\n0\r\n\r\nno HTTP\r\n\r\n", max(BUSY_TURNS))

        assert [piece async for piece in pieces] == [b"!"]


async def test_a_non_http_answer_raises_unreachable_and_logs_nothing(caplog):
    async def answer(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"no HTTP\r\n\r\n")

    async with raw_server(answer) as address, Client(address, retries=ONCE) as client:
        with pytest.raises(UnreachableError, match="Bad status line"):
            await client.status.peers()

    assert not caplog.records
