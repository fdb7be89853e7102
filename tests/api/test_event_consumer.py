"""A stream on its way: heartbeats, gaps, and every reason for which a server ends it."""

import asyncio

import msgspec
import pytest

from nodestate.api import events, replies
from nodestate.api.events import (
    CUT_OFF,
    ENDED,
    HEARTBEAT_S,
    NOT_PERMITTED,
    STOPPING,
    TOO_SLOW,
)
from nodestate.history import Recorded, StoredEvents
from nodestate.model.event import StateRestored
from nodestate.model.text import Timestamp
from tests.api.conftest import NODE_ID
from tests.api.guarding import KINDS, guard
from tests.api.streaming import streaming
from tests.build import node_body
from tests.fsm.acls import (
    change_token,
    delete_tokens,
    new_token,
    put_policies,
    put_tokens,
    secret_of,
    uuid,
)

TOPIC = "topic=Node"


async def last_line(stream):
    """Return the line that says why a stream ends, after which there is nothing."""
    while not (line := await stream.line()).get("Error"):
        pass
    assert line["Events"] == []
    assert line["Error"].startswith(f"{ENDED}: ")
    assert await stream.is_over()
    return line


def ended(api, reason):
    """Return how many streams were ended for a reason."""
    text = api.metrics.to_prometheus()
    name = f'nodestate_api_event_streams_ended_total{{reason="{reason}"}} '
    found = [line for line in text.splitlines() if line.startswith(name)]
    return float(found[0].removeprefix(name)) if found else 0.0


async def test_heartbeats_come_every_half_minute_whatever_else_does(api):
    async with streaming(api, TOPIC) as stream:
        assert await stream.raw_line() == b"{}"
        for _ in range(2):
            await api.clock.step(HEARTBEAT_S - 1)
            await api.register()
            assert await stream.events()
            await api.clock.step(1.1)
            assert await stream.raw_line() == b"{}"


async def test_a_restored_state_is_a_gap_and_the_stream_goes_on(api):
    index = (await api.register()).index
    async with streaming(api, f"{TOPIC}&index={index}") as stream:
        await stream.events()

        api.replica.state().indexes["nodes"] = index + 5
        api.replica.history.add(index + 5, (StateRestored("r"),), 100)
        api.replica.watch.wake_all()

        gap = await stream.line()
        assert gap["Gap"] == {"WantedIndex": index + 1, "NextIndex": index + 6}


async def test_it_is_none_where_nothing_that_is_wanted_has_changed(api):
    index = (await api.register()).index
    async with streaming(api, f"{TOPIC}&index={index}") as stream:
        await stream.events()

        api.replica.history.skip_to(index + 5)
        api.replica.watch.wake_all()
        await api.clock.step(HEARTBEAT_S + 1)

        assert await stream.raw_line() == b"{}"


async def test_what_others_wanted_pushes_nobody_out(api):
    """The history has moved on, but not over anything that this one was to be sent."""
    api.replica.history._events_max = 2
    async with streaming(api, "topic=Job") as stream:
        assert await stream.raw_line() == b"{}"
        for _ in range(5):
            await api.register()
        await api.clock.step(HEARTBEAT_S + 1)

        assert await stream.raw_line() == b"{}"


async def test_one_that_was_left_behind_is_told_and_cut_off(api, monkeypatch):
    """The history has moved on over what it was still to be sent."""
    api.replica.history._events_max = 2
    async with streaming(api, TOPIC) as stream:
        assert await stream.raw_line() == b"{}"
        monkeypatch.setattr(api.replica.watch, "wake", lambda _: None)
        for _ in range(5):
            await api.register()
        api.replica.watch.wake_all()

        line = await last_line(stream)

    assert line["Error"].endswith(TOO_SLOW)
    assert ended(api, "too_slow") == 1


@pytest.mark.slow
async def test_a_reader_that_sleeps_costs_one_piece_and_is_cut_off(api, monkeypatch):
    monkeypatch.setattr(replies, "STALLED_S_MAX", 0.05)
    meta = {f"text{number}": "x" * 10_000 for number in range(4)}
    nodes = [
        node_body(f"{NODE_ID[:-4]}{number:04x}", Meta=meta) for number in range(20)
    ]
    async with streaming(api, TOPIC) as stream:
        stream.sleep()
        async with asyncio.timeout(20):
            while ended(api, "too_slow") == 0:
                assert (await api.put("/v1/nodes", {"Nodes": nodes})).status == 200
        line = await last_line(stream)

    assert line["Error"].endswith(TOO_SLOW)
    await api.until(lambda: api.gauge("nodestate_api_event_streams") == 0)


async def test_a_server_that_stops_says_so(api):
    async with streaming(api, TOPIC) as stream:
        stopping = asyncio.create_task(api.server.shutdown(timeout=1))
        line = await last_line(stream)
        await stopping

    assert line["Error"].endswith(STOPPING)


async def test_a_server_without_a_leader_ends_a_stream_unless_that_is_fine(api):
    async with streaming(api, TOPIC) as stream, streaming(api, "stale") as stale:
        api.leadership.lose(None)
        await api.clock.step(HEARTBEAT_S + 1)

        line = await last_line(stream)
        assert [await stale.raw_line() for _ in range(2)] == [b"{}", b"{}"]

    assert line["Error"].endswith(CUT_OFF)


async def test_a_client_that_goes_leaves_nothing_behind(api):
    async with streaming(api, TOPIC):
        assert api.replica.watch.waiter_count() == 1

    await api.until(lambda: api.gauge("nodestate_api_event_streams") == 0)
    assert api.replica.watch.waiter_count() == 0


async def test_what_another_version_wrote_down_is_a_gap(api):
    index = (await api.register()).index
    stored = StoredEvents(msgspec.msgpack.encode([{"a": 1}]), 1)
    broken = Recorded(index - 1, stored, len(stored.raw))
    api.replica.history._entries.appendleft(broken)

    async with streaming(api, TOPIC) as stream:
        assert await stream.raw_line() == b"{}"
        gap = await stream.line()
        assert gap["Gap"] == {"WantedIndex": index - 1, "NextIndex": index}
        assert (await stream.events())[0]["Index"] == index


# Rights that end


@pytest.fixture
async def guarded(make_api):
    return await guard(await make_api(acl_enabled=True))


@pytest.mark.parametrize(
    "change",
    [
        delete_tokens(uuid(4)),
        change_token(4, policies=()),
        put_policies(reading='namespace "default" { policy = "read" }'),
    ],
    ids=["deleted", "changed", "policy"],
)
async def test_a_stream_ends_with_the_right_to_it(guarded, change):
    headers = {"X-Nomad-Token": KINDS["read"]}
    async with streaming(guarded.api, TOPIC, headers) as stream:
        guarded.apply(change)
        line = await last_line(stream)

    assert line["Error"].endswith(NOT_PERMITTED)
    assert ended(guarded.api, "not_permitted") == 1


async def test_it_ends_when_its_token_expires(guarded):
    clock = guarded.api.clock
    expires = Timestamp(clock.now_ns() + 10 * 10**9)
    guarded.apply(
        put_tokens(new_token(9, policies=("reading",), expiration_time=expires))
    )
    async with streaming(guarded.api, TOPIC, {"X-Nomad-Token": secret_of(9)}) as stream:
        assert await stream.raw_line() == b"{}"
        await clock.step(10.1)
        line = await last_line(stream)

    assert line["Error"].endswith(NOT_PERMITTED)


async def test_it_goes_on_while_others_lose_theirs(guarded):
    headers = {"X-Nomad-Token": KINDS["read"]}
    async with streaming(guarded.api, TOPIC, headers) as stream:
        await stream.events()
        await stream.events()
        guarded.apply(delete_tokens(uuid(5)))
        guarded.apply(put_policies(another='node { policy = "read" }'))
        await guarded.put("/v1/nodes", KINDS["management"], {"Node": node_body()})

        assert (await stream.events())[0]["Key"] == NODE_ID


def test_a_piece_has_room_for_some_entries():
    assert events.PIECE_ENTRIES_MAX > 1
