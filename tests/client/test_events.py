"""Tests the client's event stream when servers break it off, end it, or lack the wanted events."""

import asyncio
import gc
import json
from contextlib import AsyncExitStack, asynccontextmanager
from urllib.parse import parse_qs, urlsplit

import pytest

from nodestate.client import Client, Retries
from nodestate.errors import ResponseError, UnreachableError
from nodestate.model.node import Node
from nodestate.wire.events import GapShown
from tests.scripted_server import raw_server

AT_ONCE = Retries(rounds=2, deadline_s=5)


def line(index, *keys, **more):
    events = [
        {
            "Topic": "Node",
            "Type": "NodeDrain",
            "Key": key,
            "Index": index,
            "Payload": {"Node": {"ID": key, "Events": [], "Drain": True}},
        }
        for key in keys
    ]
    return {"Index": index, "Events": events, **more}


def gap(wanted, following):
    told = {"WantedIndex": wanted, "NextIndex": following}
    return {"Index": following - 1, "Events": [], "Gap": told}


class Server:
    """Sends one list of lines after the other, one for each stream; then it hangs."""

    def __init__(self, *streams):
        self.streams = list(streams)
        self.queries = []
        self.asked = asyncio.Event()
        self.address = ""

    async def answer(self, reader, writer):
        method, target, *_ = (await reader.readuntil(b"\r\n\r\n")).decode().split()
        self.queries.append(parse_qs(urlsplit(target).query))
        self.asked.set()
        if method == "HEAD":
            writer.write(b"HTTP/1.1 200 OK\r\nX-Nomad-Index: 42\r\n\r\n")
        elif not self.streams:
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n{}\n")
            await reader.read()
        elif isinstance(stream := self.streams.pop(0), int):
            writer.write(b"HTTP/1.1 %d No\r\nContent-Length: 2\r\n\r\nno" % stream)
        else:
            body = b"".join(json.dumps(one).encode() + b"\n" for one in stream)
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n" + body)

    def indexes(self):
        return [int(query["index"][0]) for query in self.queries]


@asynccontextmanager
async def serving(*servers):
    async with AsyncExitStack() as stack:
        for server in servers:
            address = await stack.enter_async_context(raw_server(server.answer))
            server.address = f"http://{address}"
        async with Client([one.address for one in servers], retries=AT_ONCE) as client:
            yield client


async def take(stream, count):
    async with asyncio.timeout(10):
        return [await anext(stream) for _ in range(count)]


async def test_entries_come_with_their_records():
    server = Server([{}, line(7, "n1", "n2"), {}, line(9, "n1")])
    async with serving(server) as client:
        first, second = await take(client.events.stream("Node", "Job:web"), 2)

    assert (first.index, second.index) == (7, 9)
    assert [event.key for event in first.events] == ["n1", "n2"]
    assert first.events[1].record(Node).id == "n2"
    assert server.queries[0] == {"topic": ["Node", "Job:web"], "index": ["0"]}


async def test_a_broken_stream_resumes_on_another_server():
    one = Server([{}, line(7, "n1"), line(8, "n1")])
    other = Server([{}, line(9, "n1")])
    async with serving(one, other) as client:
        stream = client.events.stream(index=5)
        found = await take(stream, 3)

    assert [one.index for one in found] == [7, 8, 9]
    assert sorted(one.indexes() + other.indexes())[:2] == [5, 9]
    assert stream.next_index == 10


async def test_a_server_that_ends_the_stream_is_asked_last():
    one = Server([{}, line(7, "n1"), {"Index": 7, "Events": [], "Error": "stopping"}])
    other = Server([{}, line(8, "n1")])
    async with serving(one, other) as client:
        found = await take(client.events.stream(), 2)

    assert [happened.index for happened in found] == [7, 8]
    assert (one.indexes(), other.indexes()) == ([0], [8])


async def test_events_that_one_server_lacks_are_fetched_from_another_server():
    one = Server([gap(5, 20), line(20, "n1")])
    other = Server([{}, line(5, "n1"), line(20, "n1")])
    async with serving(one, other) as client:
        found = await take(client.events.stream(index=5), 2)

    assert [happened.index for happened in found] == [5, 20]
    assert not any(happened.gap for happened in found)


async def test_each_gap_is_looked_for_on_the_other_server():
    one = Server([gap(5, 20)], [line(6, "n1")])
    other = Server([line(5, "n1"), gap(6, 20)])

    async with serving(one, other) as client:
        found = await take(client.events.stream(index=5), 2)

    assert [happened.index for happened in found] == [5, 6]


async def test_a_gap_is_reported_if_no_server_has_the_events():
    one, other = Server([gap(5, 20)]), Server([gap(5, 12), line(13, "n1")])
    async with serving(one, other) as client:
        told, happened = await take(client.events.stream(index=5), 2)

    assert told.gap == GapShown(wanted_index=5, next_index=12)
    assert told.events == ()
    assert happened.index == 13


async def test_a_refusal_is_raised_and_the_stream_can_be_resumed():
    server = Server([{}, line(7, "n1")], 403, [{}, line(8, "n1")])
    async with serving(server) as client:
        stream = client.events.stream()
        await take(stream, 1)
        with pytest.raises(ResponseError, match="403"):
            await take(stream, 1)
        (found,) = await take(stream, 1)

    assert found.index == 8
    assert server.indexes() == [0, 8, 8]


async def test_an_empty_stream_is_an_error_also_after_one_that_had_lines():
    async with serving(Server([line(7, "n1")], [], [line(8, "n1")])) as client:
        with pytest.raises(UnreachableError, match="before it began"):
            await take(client.events.stream(), 2)


async def test_a_cancelled_wait_loses_nothing():
    server = Server()
    async with serving(server) as client:
        stream = client.events.stream(index=3)
        waiting = asyncio.ensure_future(anext(stream))
        # Or this request, arriving late, would take the lines of the next.
        await asyncio.wait_for(server.asked.wait(), 10)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(waiting, 0.05)
        server.streams.append([{}, line(4, "n1")])
        (found,) = await take(stream, 1)
        await stream.close()

    assert found.index == 4


@pytest.mark.parametrize("body", [[], [{"Index": "x"}]])
async def test_a_body_that_is_no_event_stream_is_an_error(body):
    async with serving(Server(body, body)) as client:
        with pytest.raises((UnreachableError, ResponseError)):
            await take(client.events.stream(), 1)


async def test_last_index_returns_the_servers_current_index():
    async with serving(Server()) as client:
        assert await client.events.last_index() == 42


async def test_breaking_out_of_a_loop_over_events_closes_the_connection():
    hung_up = asyncio.Event()

    async def tell_one(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        told = json.dumps(line(7, "n1")).encode()
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n" + told + b"\n")
        await reader.read()
        hung_up.set()

    gc.disable()
    try:
        async with raw_server(tell_one) as address, Client(address) as client:
            async for _ in client.events.stream():
                break
            await asyncio.wait_for(hung_up.wait(), 10)
    finally:
        gc.enable()


@pytest.mark.parametrize("is_kept", [True, False])
def test_an_unfinished_stream_logs_nothing_when_the_event_loop_ends(caplog, is_kept):
    async def hear_one():
        async with serving(Server([{}, line(7, "n1"), line(8, "n1")])) as client:
            stream = client.events.stream()
            kept = stream if is_kept else None
            await take(stream, 1)
            del stream
        return kept

    asyncio.run(hear_one())

    assert caplog.messages == []


@pytest.mark.parametrize(
    ("cluster", "is_gap"), [("f7476465", True), ("unnamed", False)]
)
async def test_a_position_of_nodestate_gives_a_gap_in_nomad(cluster, is_gap):
    """Like Nomad, the scripted server names no cluster."""
    async with serving(Server([line(7, "a")])) as client:
        stream = client.events.stream("Node", after=f"5@{cluster}")
        entry = await anext(stream)
        await stream.close()

    assert (bool(entry.gap), entry.position.endswith("@unnamed")) == (is_gap, True)


async def test_a_read_from_a_server_that_names_no_cluster_has_a_position():
    async with serving(Server()) as client:
        assert await client.events.position() == "42@unnamed"


async def test_the_empty_position_of_a_later_page_is_refused():
    async with serving(Server()) as client:
        with pytest.raises(ValueError, match="first page"):
            client.events.stream("Node", after="")
        with pytest.raises(ValueError, match="first page"):
            client.history.list(after="")
