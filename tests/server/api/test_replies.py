"""Tests how response bodies are shared, compressed and sent in slices, also to slow readers."""

import asyncio
import gzip
from contextlib import AsyncExitStack, suppress

import pytest

from nodestate.fsm.state import NODES, State
from nodestate.model.node import HostVolume, Node, NodeKey
from nodestate.server.api import connections, replies
from nodestate.server.api.replies import Body, Unsent, accepts_gzip
from tests.build import node_body
from tests.server.api.conftest import NODE_ID, read_answer, request_bytes


@pytest.mark.parametrize(
    ("text", "is_accepted"),
    [
        ("gzip", True),
        ("GZIP", True),
        ("deflate, gzip", True),
        ("gzip;q=0.001", True),
        ("gzip ; q=1", True),
        ("gzip;q=0", False),
        ("gzip; q=0.000", False),
        ("gzip;q=x", False),
        ("x-gzip", False),
        ("*", False),
        ("identity", False),
        ("", False),
    ],
)
def test_gzip_must_be_named_with_a_weight_above_zero(text, is_accepted):
    assert accepts_gzip(text) is is_accepted


@pytest.mark.parametrize("length", [1, 100, replies.GZIP_INLINE_BYTES_MAX + 1])
async def test_a_body_is_compressed_once(length):
    body = Body(b"x" * length)

    first, *others = await asyncio.gather(*(body.gzipped() for _ in range(10)))

    assert gzip.decompress(first) == body.plain
    assert all(other is first for other in others)
    assert await body.gzipped() is first


async def test_a_canceled_reader_does_not_cancel_the_shared_gzip_compression():
    body = Body(b"x" * (1 << 20))
    leaving = asyncio.create_task(body.gzipped())
    staying = asyncio.create_task(body.gzipped())
    await asyncio.sleep(0)

    leaving.cancel()

    assert gzip.decompress(await staying) == body.plain


async def large_list(api):
    """Register so many nodes that their list is several slices long."""
    for start in range(0, 500, 100):
        nodes = [
            node_body(f"{number:08x}{NODE_ID[8:]}", StatusDescription="x" * 1500)
            for number in range(start, start + 100)
        ]
        assert (await api.put("/v1/nodes", {"Nodes": nodes})).status == 200
    body = (await api.get("/v1/nodes")).body
    assert len(body) > 2 * replies.WRITE_SLICE_BYTES
    return body


@pytest.mark.slow
async def test_a_large_list_arrives_whole_and_leaves_the_connection_usable(api):
    body = await large_list(api)

    async with api.connected() as (reader, writer):
        for _ in range(2):
            writer.write(request_bytes("GET", "/v1/nodes"))
        assert [(await read_answer(reader)).body for _ in range(2)] == [body] * 2
        writer.write(request_bytes("HEAD", "/v1/nodes"))
        head = await read_answer(reader, is_head=True)
        assert int(head.headers["content-length"]) == len(body)
        writer.write(
            request_bytes("GET", "/v1/nodes", headers={"Accept-Encoding": "gzip"})
        )
        assert gzip.decompress((await read_answer(reader)).body) == body


@pytest.mark.slow
async def test_a_client_that_reads_nothing_is_cut_off(api, monkeypatch):
    await large_list(api)
    monkeypatch.setattr(connections, "WRITE_S_MAX", 0.05)
    requests = request_bytes("GET", "/v1/nodes") * 30

    _, writer = await asyncio.open_connection("127.0.0.1", api.port, limit=1024)
    writer.write(requests)

    await api.until(lambda: api.gauge("nodestate_api_connections") == 0)
    writer.close()
    assert (await api.get("/v1/regions")).status == 200


class Reader(asyncio.Transport):
    """Takes nothing, and remembers that it was let go."""

    is_gone = False

    def abort(self):
        self.is_gone = True


def test_a_body_shared_by_many_readers_counts_once_as_unsent():
    unsent, readers = Unsent(100), [Reader() for _ in range(20)]
    for reader in readers:
        unsent.add("list", 60, reader)

    assert unsent.byte_count == 60
    for reader in readers:
        unsent.remove("list", reader)
    assert unsent.byte_count == 0
    assert not any(reader.is_gone for reader in readers)


def test_over_the_unsent_limit_readers_of_the_least_recently_requested_body_are_dropped():
    unsent, readers = Unsent(100), [Reader() for _ in range(4)]
    unsent.add("asked again", 40, readers[1])
    unsent.add("old", 60, readers[0])
    unsent.add("asked again", 40, readers[2])

    unsent.add("new", 50, readers[3])

    assert [reader.is_gone for reader in readers] == [True, False, False, False]
    assert unsent.byte_count == 90
    unsent.remove("old", readers[0])
    assert unsent.byte_count == 90


def test_a_single_answer_over_the_unsent_limit_is_still_sent():
    unsent, reader = Unsent(100), Reader()

    unsent.add("list", 1000, reader)
    unsent.add("its buffer", 10, reader)

    assert not reader.is_gone


def put_large_nodes(api):
    """Have nodes whose list is larger than what sockets take: 12 MiB."""
    state = api.replica.state()
    for number in range(12):
        id_ = f"{number:032x}"
        volumes = {"a": HostVolume(path="x" * (1 << 20))}
        state.put_at(State.nodes, NodeKey(id_), Node(id=id_, host_volumes=volumes))
    state.indexes[NODES] += 1


async def ask_and_take_nothing(api, stack, path):
    reader, writer = await stack.enter_async_context(api.connected(limit=1024))
    writer.write(request_bytes("GET", path))
    assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
    return reader, writer


@pytest.mark.slow
async def test_stalled_readers_of_one_list_hold_its_bytes_only_once(api):
    put_large_nodes(api)

    async with AsyncExitStack() as stack:
        for _ in range(5):
            await ask_and_take_nothing(api, stack, "/v1/nodes?resources=true")
        assert 12 << 20 < api.gauge("nodestate_api_unsent_bytes") < 20 << 20

    await api.until(lambda: api.gauge("nodestate_api_unsent_bytes") == 0)


@pytest.mark.slow
async def test_a_stalled_reader_is_dropped_at_unsent_bytes_max(make_api):
    api = await make_api(unsent_bytes_max=16 << 20)
    put_large_nodes(api)

    async with AsyncExitStack() as stack:
        slow, _ = await ask_and_take_nothing(api, stack, "/v1/nodes?resources=true")
        await ask_and_take_nothing(api, stack, "/v1/nodes?resources=true&prefix=00")

        with suppress(ConnectionResetError):
            assert len(await slow.read()) < 12 << 20
        assert api.gauge("nodestate_api_connections") == 1
