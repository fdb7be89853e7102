"""Whom to ask again, and what is said of a write of which nobody knows what became."""

import asyncio
import contextlib
import itertools

import pytest

from nodestate.client import Client, Retries
from nodestate.client.transport import Calls, Fate, Repeat, Reply, Request, judge
from nodestate.errors import (
    NodestateError,
    OutcomeUnknownError,
    ResponseError,
    UnreachableError,
)
from tests.fakes import FakeClock, SequentialIds
from tests.scripted_server import NODE_ID, Answer, scripted_server

NONE = {"X-Nodestate-Outcome": "none"}
UNKNOWN = {"X-Nodestate-Outcome": "unknown"}
REPLAYED = {"Idempotency-Replayed": "true"}

DONE = Reply(200, {}, b"done")
BUSY = Reply(503, NONE, b"No cluster leader")
REFUSED = Reply(409, NONE, b"node is draining")
REMEMBERED = Reply(409, NONE | REPLAYED, b"node is draining")
LOST = Reply(504, UNKNOWN, b"outcome unknown")
PROXY = Reply(502, {}, b"bad gateway")
SILENCE = OutcomeUnknownError("no answer")
GONE = UnreachableError("no connection")

READ = Request(method="GET", path="/v1/nodes", repeat=Repeat.HARMLESS)
WRITE = Request(method="POST", path="/v1/nodes", repeat=Repeat.KEYED)
ONLY_ONCE = Request(method="POST", path="/v1/operator/raft/peer")


@pytest.mark.parametrize(
    ("request_", "result", "fate", "fate_in_doubt"),
    [
        (READ, DONE, Fate.ANSWERED, None),
        (READ, BUSY, Fate.NOT_DONE, None),
        (READ, PROXY, Fate.NOT_DONE, None),
        (READ, Reply(404, {}, b"node not found"), Fate.ANSWERED, None),
        (READ, GONE, Fate.NOT_DONE, None),
        (WRITE, DONE, Fate.ANSWERED, Fate.ANSWERED),
        (WRITE, GONE, Fate.NOT_DONE, Fate.NOT_DONE),
        (WRITE, BUSY, Fate.NOT_DONE, Fate.NOT_DONE),
        # That this attempt was refused says nothing of the one before.
        (WRITE, REFUSED, Fate.ANSWERED, Fate.NOT_DONE),
        (WRITE, REMEMBERED, Fate.ANSWERED, Fate.ANSWERED),
        (WRITE, LOST, Fate.IN_DOUBT, Fate.IN_DOUBT),
        (WRITE, PROXY, Fate.IN_DOUBT, Fate.IN_DOUBT),
        (WRITE, SILENCE, Fate.IN_DOUBT, Fate.IN_DOUBT),
    ],
)
def test_what_has_become_of_a_request(request_, result, fate, fate_in_doubt):
    assert judge(request_, result, in_doubt=False) is fate
    if fate_in_doubt is not None:
        assert judge(request_, result, in_doubt=True) is fate_in_doubt


class FakeConnections:
    """Answers in order; the last answer stays."""

    def __init__(self, clock, *results):
        self.clock = clock
        self.results = list(results)
        self.asked = []
        self.at_s = []

    async def send(self, address, request):
        self.asked.append((address, request.headers.get("Idempotency-Key", "")))
        self.at_s.append(self.clock.monotonic_s())
        result = self.results.pop(0) if len(self.results) > 1 else self.results[0]
        if isinstance(result, NodestateError):
            raise result
        return result


class World:
    """A sender with servers `a`, `b` and so on, whose time passes by itself."""

    def __init__(self, *results, servers="ab", **retries):
        self.clock = FakeClock()
        self.connections = FakeConnections(self.clock, *results)
        self.calls = Calls(
            self.connections,
            servers,
            Retries(**retries),
            clock=self.clock,
            ids=SequentialIds(),
        )

    async def send(self, request):
        """Return the answer, or the error."""
        task = asyncio.create_task(self.calls.send(request))
        while not task.done():
            await self.clock.step(0.05)
        with contextlib.suppress(NodestateError):
            return task.result()
        return task.exception()

    @property
    def servers_asked(self):
        return "".join(address for address, _ in self.connections.asked)

    @property
    def keys(self):
        return {key for _, key in self.connections.asked}


async def test_a_read_goes_to_the_next_server_at_once_and_stays_there():
    world = World(GONE, DONE)

    assert await world.send(READ) is DONE
    assert await world.send(READ) is DONE

    assert world.servers_asked == "abb"
    assert world.connections.at_s[0] == world.connections.at_s[1]


async def test_a_write_that_was_not_done_is_tried_elsewhere():
    world = World(BUSY, GONE, DONE)

    assert await world.send(WRITE) is DONE

    assert world.servers_asked == "aba"


async def test_a_write_in_doubt_is_asked_for_again_under_its_key():
    world = World(SILENCE, DONE)

    assert await world.send(WRITE) is DONE

    assert world.servers_asked == "ab"
    assert len(world.keys) == 1
    assert "" not in world.keys


async def test_a_refusal_after_doubt_counts_once_the_server_remembers_it():
    world = World(SILENCE, REFUSED, REMEMBERED)

    refused = await world.send(WRITE)

    assert isinstance(refused, ResponseError)
    assert refused.status == 409
    assert world.servers_asked == "aba"


async def test_what_is_still_unknown_is_said_with_the_key_to_find_out():
    world = World(LOST, BUSY, rounds=3)

    unknown = await world.send(WRITE)

    assert isinstance(unknown, OutcomeUnknownError)
    assert "504" in str(unknown)
    assert world.keys == {unknown.idempotency_key}
    assert world.servers_asked == "ababab"


async def test_a_write_that_has_no_key_is_not_repeated_in_doubt():
    world = World(SILENCE, DONE)

    assert isinstance(await world.send(ONLY_ONCE), OutcomeUnknownError)

    assert world.servers_asked == "a"


async def test_what_is_sent_once_has_a_key_to_find_out_with_too():
    world = World(SILENCE, servers="a", rounds=1)

    unknown = await world.send(WRITE)

    assert isinstance(unknown, OutcomeUnknownError)
    assert unknown.idempotency_key
    assert world.keys == {unknown.idempotency_key}


async def test_pauses_grow_and_the_deadline_ends_them():
    world = World(BUSY, servers="a", rounds=100, deadline_s=10.0)

    assert isinstance(await world.send(READ), ResponseError)

    times = world.connections.at_s
    pauses = [after - before for before, after in itertools.pairwise(times)]
    assert pauses == sorted(pauses)
    assert 5 <= len(times) <= 12
    assert times[-1] - times[0] <= 10.0


async def test_a_stream_begins_at_a_server_that_has_one():
    async with scripted_server() as without, scripted_server() as having:
        without.on("/v1/operator/snapshot", Answer("No cluster leader", 503))
        having.on("/v1/operator/snapshot", Answer(b"x"))
        async with Client([without.address, having.address]) as client:
            pieces = []
            with pytest.raises(ResponseError, match="no digest"):
                await client.operator.save_snapshot(pieces.append)

    assert pieces == [b"x"]


async def test_an_agreed_refusal_is_not_repeated():
    async with scripted_server() as script:
        script.on(f"/v1/node/{NODE_ID}/drain", Answer("node not found", 404))
        async with Client([script.address] * 2) as client:
            with pytest.raises(ResponseError, match="node not found"):
                await client.nodes.drain(NODE_ID, None)

    assert len(script.asked) == 1
