"""`GET /v1/event/stream`: what it takes, who may have it, and where it begins."""

import asyncio

import pytest

from nodestate.errors import NoLeaderError
from tests.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, UNKNOWN_ID
from tests.api.guarding import KINDS, guard
from tests.api.streaming import PATH, streaming
from tests.build import node_body

TOPIC = "topic=Node"


async def test_a_heartbeat_comes_at_once_and_then_each_change_as_a_line(api):
    async with streaming(api, TOPIC) as stream:
        assert stream.status == 200
        assert stream.headers["content-type"] == "application/json"
        assert stream.headers["cache-control"] == "no-cache"
        assert await stream.raw_line() == b"{}"

        registered = await api.register()
        (event,) = await stream.events()

    assert event["Type"] == "NodeRegistration"
    assert event["Key"] == NODE_ID
    assert event["Index"] == registered.index
    assert event["Payload"] == {"Node": await api.read()}


async def test_nodes_go_through_all_that_nomad_calls_by_name(api):
    async with streaming(api, TOPIC) as stream:
        await api.register()
        await api.put(f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"})
        await api.put(f"{NODE_PATH}/drain", {"DrainSpec": {"Deadline": 10**10}})
        await api.put(f"{NODE_PATH}/purge")
        events = [await stream.events() for _ in range(4)]

    assert [(one["Type"], one["Key"]) for (one,) in events] == [
        ("NodeRegistration", NODE_ID),
        ("NodeEligibility", NODE_ID),
        ("NodeDrain", NODE_ID),
        ("NodeDeregistration", NODE_ID),
    ]
    last = events[-1][0]["Payload"]["Node"]
    assert last["Name"] == "alpha"
    assert last["SecretID"] == ""


async def test_a_batch_is_one_line(api):
    nodes = [node_body(NODE_ID), node_body(OTHER_ID)]
    async with streaming(api, TOPIC) as stream:
        await api.put("/v1/nodes", {"Nodes": nodes})
        events = await stream.events()

    assert [event["Key"] for event in events] == [NODE_ID, OTHER_ID]


async def test_it_begins_with_the_index_that_is_asked_for(api):
    indexes = [(await api.register()).index for _ in range(5)]

    async def first_after(query):
        async with streaming(api, f"{TOPIC}&{query}") as stream:
            (event,) = await stream.events()
            return event["Index"]

    assert await first_after("index=0") == indexes[0]
    assert await first_after("") == indexes[0]
    assert await first_after(f"index={indexes[2]}") == indexes[2]
    assert await first_after(f"index={indexes[4]}") == indexes[4]


async def test_who_comes_too_late_is_told_and_goes_on_with_what_there_is(api):
    api.replica.history._events_max = 3
    indexes = [(await api.register()).index for _ in range(5)]

    async with streaming(api, f"{TOPIC}&index={indexes[0]}") as stream:
        gap = await stream.line()
        assert gap["Gap"] == {"WantedIndex": indexes[0], "NextIndex": indexes[2]}
        assert (gap["Index"], gap["Events"]) == (indexes[1], [])
        assert (await stream.events())[0]["Index"] == indexes[2]


async def test_an_index_that_never_was_is_told_and_what_comes_next_is_sent(api):
    index = (await api.register()).index

    async with streaming(api, f"{TOPIC}&index={index + 1000}") as stream:
        gap = await stream.line()
        assert gap["Gap"] == {"WantedIndex": index + 1000, "NextIndex": index + 1}
        await api.register()
        assert (await stream.events())[0]["Index"] == index + 1


async def test_an_index_that_is_on_its_way_here_is_waited_for(api):
    """Another server has shown it already: here it must not come twice, nor be a gap."""
    index = (await api.register()).index
    api.replica.read_gate.clear()

    async def first_line():
        async with streaming(api, f"index={index + 3}") as stream:
            return await stream.raw_line()

    reading = asyncio.create_task(first_line())
    await api.until(lambda: bool(api.replica.linearizable_deadlines_s))
    await api.register()
    await api.register()
    api.replica.read_gate.set()

    assert await reading == b"{}"


async def test_without_a_leader_nobody_knows_whether_an_index_is_one(api):
    api.replica.read_errors.append(NoLeaderError("none"))

    answer = await api.get(f"{PATH}?index=1000")

    assert (answer.status, answer.text) == (503, "No cluster leader")
    assert (await api.get(f"{PATH}?index=1000&stale")).status == 200


async def test_head_says_where_the_log_is(api):
    index = (await api.register()).index

    answer = await api.ask("HEAD", PATH)

    assert (answer.status, answer.index) == (200, index)
    assert api.gauge("nodestate_api_event_streams") == 0


async def test_how_long_one_goes_on_is_no_time_to_an_answer(api):
    async with streaming(api, TOPIC):
        pass
    await api.until(lambda: api.gauge("nodestate_api_event_streams") == 0)

    text = (await api.get("/v1/metrics?format=prometheus")).text

    assert 'nodestate_api_request_seconds_count{route="events.waiting"} 1' in text


async def test_an_older_client_is_sent_lines_without_chunks(api):
    async with streaming(api, TOPIC, version="1.0") as stream:
        assert not stream.is_chunked
        assert await stream.raw_line() == b"{}"
        await api.register()
        assert len(await stream.events()) == 1


async def test_streams_are_limited_in_all_and_for_each_client(make_api):
    for setting in ("event_consumers_max", "watchers_per_client_max"):
        api = await make_api(**{setting: 2})
        async with streaming(api), streaming(api):
            assert api.gauge("nodestate_api_event_streams") == 2
            refused = await api.get(PATH)
            assert refused.status == 429
            assert setting in refused.text
        await api.until(lambda api=api: api.gauge("nodestate_api_event_streams") == 0)
        assert (await api.get(PATH)).status == 200


# Rights


@pytest.mark.parametrize(
    ("query", "reader", "manager"),
    [
        ("topic=Node", 200, 200),
        (f"topic=Node:{NODE_ID}", 200, 200),
        ("topic=Node:*", 200, 200),
        ("topic=Node&topic=Job", 403, 200),
        ("topic=Job", 403, 200),
        ("", 403, 200),
        ("topic=NodePool", 403, 200),
        ("topic=a:b:c", 400, 400),
    ],
)
async def test_each_topic_takes_its_right(make_api, query, reader, manager):
    guarded = await guard(await make_api(acl_enabled=True))
    secret = guarded.may(nodes='node { policy = "read" }')

    refused = await guarded.get(f"{PATH}?{query}", secret)

    assert refused.status == reader
    if reader == 403:
        assert refused.text == "Permission denied"
    answer = await guarded.get(f"{PATH}?{query}", KINDS["management"])
    assert answer.status == manager


async def test_of_all_namespaces_only_those_that_may_be_read_are_shown(make_api):
    guarded = await guard(await make_api(acl_enabled=True))
    secret = guarded.may(team='namespace "team" { policy = "read" }')
    headers = {"X-Nomad-Token": secret}

    for namespace in ("team", "*"):
        query = f"topic=Allocation&namespace={namespace}"
        async with streaming(guarded.api, query, headers) as stream:
            (event,) = await stream.events()
            assert event["Payload"]["Allocation"]["JobID"] == "team-web"
            assert event["Payload"]["Allocation"]["Job"] is None
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    await stream.raw_line()

    answer = await guarded.get(f"{PATH}?topic=Allocation&namespace=default", secret)
    assert answer.status == 403


async def test_unknown_nodes_are_awaited(api):
    """A key need not be there yet."""
    async with streaming(api, f"topic=Node:{UNKNOWN_ID}") as stream:
        await api.register()
        await api.register(UNKNOWN_ID)
        assert [one["Key"] for one in await stream.events()] == [UNKNOWN_ID]
