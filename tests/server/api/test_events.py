"""Tests `GET /v1/event/stream`: where a stream begins, what it sends, and why it ends."""

import asyncio

import msgspec
import pytest

from nodestate.model.encoding import MSGPACK
from nodestate.model.event import StateRestored
from nodestate.model.text import Timestamp, format_rfc3339
from nodestate.server.api import replies
from nodestate.server.api.endpoints import events
from nodestate.server.api.endpoints.events import (
    CUT_OFF,
    ENDED,
    HEARTBEAT_S,
    NOT_PERMITTED,
    STOPPING,
    TOO_SLOW,
)
from nodestate.server.calls.waiting import JITTER_PART
from nodestate.watches.event_buffer import (
    Recorded,
    StoredEvents,
    decode_entry,
    encode_entry,
)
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
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, UNKNOWN_ID
from tests.server.api.guarding import DRAIN, KINDS, READER, told
from tests.server.api.streaming import PATH, in_go, streaming
from tests.server.api.working import run_job
from tests.waiting import DEADLINE_S

TOPIC = "topic=Node"


async def test_a_stream_sends_a_heartbeat_at_once_and_then_each_change_as_a_line(api):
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


async def test_a_nodes_life_cycle_is_streamed_with_nomads_event_types(api):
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


async def test_a_batch_registration_is_streamed_as_one_line(api):
    nodes = [node_body(NODE_ID), node_body(OTHER_ID)]
    async with streaming(api, TOPIC) as stream:
        await api.put("/v1/nodes", {"Nodes": nodes})
        events = await stream.events()

    assert [event["Key"] for event in events] == [NODE_ID, OTHER_ID]


async def test_a_stream_begins_at_the_requested_index(api):
    indexes = [(await api.register()).index for _ in range(5)]

    async def first_after(query):
        async with streaming(api, f"{TOPIC}&{query}") as stream:
            (event,) = await stream.events()
            return event["Index"]

    assert await first_after("index=0") == indexes[0]
    assert await first_after("") == indexes[0]
    assert await first_after(f"index={indexes[2]}") == indexes[2]
    assert await first_after(f"index={indexes[4]}") == indexes[4]


async def test_a_stream_from_an_evicted_index_gets_a_gap_and_the_oldest_kept_event(api):
    api.replica.event_buffer._events_max = 3
    indexes = [(await api.register()).index for _ in range(5)]

    async with streaming(api, f"{TOPIC}&index={indexes[0]}") as stream:
        gap = await stream.line()
        assert gap["Gap"] == {"WantedIndex": indexes[0], "NextIndex": indexes[2]}
        assert (gap["Index"], gap["Events"]) == (indexes[1], [])
        assert in_go(gap) == "skipped"  # an error would meet each attempt to resume
        assert (await stream.events())[0]["Index"] == indexes[2]


async def test_a_stream_from_a_future_index_gets_a_gap_and_the_next_event(api):
    index = (await api.register()).index

    async with streaming(api, f"{TOPIC}&index={index + 1000}") as stream:
        gap = await stream.line()
        assert gap["Gap"] == {"WantedIndex": index + 1000, "NextIndex": index + 1}
        assert in_go(gap) == "skipped"
        await api.register()
        assert (await stream.events())[0]["Index"] == index + 1


ASK_CLUSTER = {"X-Nodestate-Index-Cluster": "*"}


async def position_of(api, path="/v1/nodes", method="GET"):
    answer = await api.ask(method, path, headers=ASK_CLUSTER)
    return answer.headers.get("x-nodestate-position")


@pytest.mark.parametrize(("method", "path"), [("GET", "/v1/nodes"), ("HEAD", PATH)])
async def test_a_stream_goes_on_after_the_position_of_a_read_and_of_a_line(
    api, method, path
):
    await api.register()
    position = await position_of(api, path, method)
    indexes = [(await api.register()).index for _ in range(2)]

    for index in indexes:
        async with streaming(api, f"{TOPIC}&after={position}") as stream:
            assert await stream.raw_line() == b"{}"
            line = await stream.line()
        assert line["Index"] == index
        position = line["Position"]
    assert position == await position_of(api)


async def test_a_stream_has_positions_only_if_they_are_asked_for(api):
    await api.register()

    for query, has_position in [("after=0", True), ("after=", True), ("", False)]:
        async with streaming(api, f"{TOPIC}&{query}") as stream:
            await stream.raw_line()
            assert ("Position" in await stream.line()) is has_position


@pytest.mark.parametrize("index", [1, 10**6])
@pytest.mark.parametrize("is_in_header", [False, True])
async def test_a_position_of_another_cluster_gives_a_gap_however_long_the_log_is(
    api, index, is_in_header
):
    last_index = [(await api.register()).index for _ in range(3)][-1]
    query = f"index={index + 1}" if is_in_header else f"after={index}@other"
    headers = {"X-Nodestate-Index-Cluster": "other"} if is_in_header else None

    async with streaming(api, f"{TOPIC}&{query}", headers) as stream:
        gap = await stream.line()
        assert gap["Gap"] == {"WantedIndex": index + 1, "NextIndex": last_index + 1}
        assert in_go(gap) == "skipped"
        assert is_in_header or gap["Position"] == await position_of(api)
        await api.register()
        assert (await stream.events())[0]["Index"] == last_index + 1


async def test_the_position_of_a_list_that_has_not_changed_for_long_gives_no_gap(api):
    api.replica.event_buffer._events_max = 2
    for _ in range(5):
        await api.register()

    position = await position_of(api, "/v1/jobs")

    async with streaming(api, f"topic=Job&{TOPIC}&after={position}") as stream:
        assert await stream.raw_line() == b"{}"


async def test_after_0_gives_no_gap_although_events_were_dropped(api):
    api.replica.event_buffer._events_max = 2
    for _ in range(5):
        await api.register()

    async with streaming(api, f"{TOPIC}&after=0") as stream:
        assert await stream.raw_line() == b"{}"


@pytest.mark.parametrize("path", ["/v1/nodes?per_page=1", "/v1/history?per_page=1"])
async def test_only_the_first_page_has_a_position(api, path):
    """A stream from a later page's position would skip the changes to the pages before it."""
    for number in range(2):
        await api.register(f"f7476465-4d6e-40de-8c7a-00000000000{number}")
    token = (await api.get(path)).headers["x-nomad-nexttoken"]

    assert await position_of(api, path)
    assert await position_of(api, f"{path}&next_token={token}") is None


@pytest.mark.parametrize("query", ["after=5", "after=5.ab", "after=5@a&index=6"])
async def test_a_malformed_or_doubled_position_is_refused(api, query):
    answer = await api.get(f"{PATH}?{query}")

    assert (answer.status, "`after`" in answer.text) == (400, True)


@pytest.mark.parametrize(
    ("topic", "meant"),
    [
        ("Nodes", "Node"),
        ("node:abc", "Node"),
        ("Allocs", "Allocation"),
        ("Eval", "Evaluation"),
        ("Deploymnet", "Deployment"),
        ("node_pool", "NodePool"),
    ],
)
async def test_a_topic_that_resembles_a_known_one_is_refused(api, topic, meant):
    answer = await api.get(f"{PATH}?topic={topic}")

    assert (answer.status, f'did you mean "{meant}"?' in answer.text) == (400, True)


async def test_topics_with_a_comma_between_them_are_refused(api):
    async with streaming(api, "topic=Node,Job") as stream:
        assert stream.status == 400


async def test_the_topics_of_later_releases_of_nomad_are_allowed(api):
    later = "Operator ACLAuthMethod ACLBindingRule HostVolume CSIVolume CSIPlugin NodeIdentity *"

    async with streaming(api, "&".join(f"topic={x}" for x in later.split())) as stream:
        assert stream.status == 200


async def test_a_lagging_server_catches_up_to_the_requested_index_without_a_gap(api):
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


async def test_a_stream_from_a_future_index_is_503_without_a_leader_unless_stale(api):
    api.leadership.leader_id = None
    answer = await api.get(f"{PATH}?index=1000&consistent=false")

    assert told(answer) == (503, "No cluster leader")
    assert (await api.get(f"{PATH}?index=1000&stale")).status == 200


async def test_a_head_request_returns_the_index_and_opens_no_stream(api):
    index = (await api.register()).index

    answer = await api.ask("HEAD", PATH)

    assert (answer.status, answer.index) == (200, index)
    assert api.gauge("nodestate_api_event_streams") == 0


async def test_a_streams_duration_is_measured_under_the_events_waiting_route(api):
    async with streaming(api, TOPIC):
        pass
    await api.until(lambda: api.gauge("nodestate_api_event_streams") == 0)

    text = (await api.get("/v1/metrics?format=prometheus")).text

    assert 'nodestate_api_request_seconds_count{route="events.waiting"} 1' in text


async def test_an_http_1_0_client_is_sent_lines_without_chunks(api):
    async with streaming(api, TOPIC, version="1.0") as stream:
        assert not stream.is_chunked
        assert await stream.raw_line() == b"{}"
        await api.register()
        assert len(await stream.events()) == 1


async def test_streams_have_a_total_limit_and_a_per_client_limit(make_api):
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


@pytest.mark.sweep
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
async def test_each_topic_needs_its_own_permission(guarded, query, reader, manager):
    secret = guarded.may(nodes='node { policy = "read" }')

    refused = await guarded.get(f"{PATH}?{query}", secret)

    assert refused.status == reader
    if reader == 403:
        assert refused.text == "Permission denied"
    assert (await guarded.get(f"{PATH}?{query}", KINDS["management"])).status == manager


async def test_a_stream_of_all_namespaces_shows_only_readable_namespaces(guarded):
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


async def test_a_stream_may_select_a_node_that_does_not_exist_yet(api):
    """A key need not be there yet."""
    async with streaming(api, f"topic=Node:{UNKNOWN_ID}") as stream:
        await api.register()
        await api.register(UNKNOWN_ID)
        assert [one["Key"] for one in await stream.events()] == [UNKNOWN_ID]


# A stream on its way: heartbeats, gaps, and every reason for which a server ends it.


async def last_line(stream):
    """Return the line that says why a stream ends, after which there is nothing."""
    while not (line := await stream.line()).get("Error"):
        pass
    assert line["Events"] == []
    assert line["Error"].startswith(f"{ENDED}: ")
    assert in_go(line) == "skipped"  # the end of the stream is Go's error
    assert await stream.is_over()
    return line


def ended(api, reason):
    """Return how many streams were ended for a reason."""
    text = api.metrics.to_prometheus()
    name = f'nodestate_api_event_streams_ended_total{{reason="{reason}"}} '
    found = [line for line in text.splitlines() if line.startswith(name)]
    return float(found[0].removeprefix(name)) if found else 0.0


async def test_stream_heartbeats_come_within_30_seconds_even_between_events(api):
    assert HEARTBEAT_S * (1 + 1 / JITTER_PART) < 30  # the wait of all readers, too
    async with streaming(api, TOPIC) as stream:
        assert await stream.raw_line() == b"{}"
        for _ in range(2):
            await api.clock.step(HEARTBEAT_S - 1)
            await api.register()
            assert await stream.events()
            await api.clock.step(1.1)
            assert await stream.raw_line() == b"{}"


async def test_the_pages_stream_tells_the_age_of_the_state_each_second(make_api):
    api = await make_api(raft_heartbeat_s=0.05)
    from_page = {"X-Nodestate-Page": "1"}
    async with streaming(api, f"{TOPIC}&stale", from_page) as stream:
        assert await stream.line() == {"AgeMs": 0, "CaughtUpMs": 0}

        api.leadership.last_contact_s = 4.1
        await api.clock.step(1.1)

        beat = await stream.line()
        assert beat["AgeMs"] == pytest.approx(4000, abs=1)
        assert 1000 <= beat["CaughtUpMs"] <= 1100


async def test_a_heartbeat_before_a_waiting_entry_tells_when_the_last_one_was_sent(api):
    async with streaming(api, f"{TOPIC}&stale", {"X-Nodestate-Page": "1"}) as stream:
        await stream.line()
        await api.clock.step(0.5)
        await api.register()
        assert await stream.events()

        api.clock.pause(
            1
        )  # the heartbeat is due, but only the next entry wakes the stream
        await api.register(OTHER_ID)

        assert (await stream.line())["CaughtUpMs"] == 500


async def test_a_stream_reports_a_restore_as_a_gap_and_goes_on(api):
    index = (await api.register()).index
    async with streaming(api, f"{TOPIC}&index={index}") as stream:
        await stream.events()

        api.replica.state().indexes["nodes"] = index + 5
        api.replica.event_buffer.add(index + 5, (StateRestored("r"),), 100)
        api.replica.watch.wake_all()

        gap = await stream.line()
        assert gap["Gap"] == {"WantedIndex": index + 1, "NextIndex": index + 6}
        assert (gap["Index"], in_go(gap)) == (index + 5, "error")


async def test_skipped_entries_are_no_gap_if_no_selected_table_changed(api):
    index = (await api.register()).index
    async with streaming(api, f"{TOPIC}&index={index}") as stream:
        await stream.events()

        api.replica.event_buffer.skip_to(index + 5)
        api.replica.watch.wake_all()
        await api.clock.step(HEARTBEAT_S + 1)

        assert await stream.raw_line() == b"{}"


async def test_evicted_events_of_other_topics_do_not_end_a_stream(api):
    """The history has moved on, but not over anything that this one was to be sent."""
    api.replica.event_buffer._events_max = 2
    async with streaming(api, "topic=Job") as stream:
        assert await stream.raw_line() == b"{}"
        for _ in range(5):
            await api.register()
        await api.clock.step(HEARTBEAT_S + 1)

        assert await stream.raw_line() == b"{}"


async def test_a_stream_whose_unsent_events_were_evicted_ends_as_too_slow(
    api, monkeypatch
):
    """The history has moved on over what it was still to be sent."""
    api.replica.event_buffer._events_max = 2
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
async def test_a_stream_whose_client_stops_reading_ends_as_too_slow(api, monkeypatch):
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


async def test_a_stopping_server_ends_a_stream_with_an_error_line(api):
    index = (await api.register()).index
    async with streaming(api, TOPIC) as stream:
        stopping = asyncio.create_task(api.server.shutdown(DEADLINE_S))
        line = await last_line(stream)
        await stopping

    assert line["Error"].endswith(STOPPING)
    assert line["Index"] == index


async def test_a_server_without_a_leader_ends_a_stream_unless_it_is_stale(api):
    async with streaming(api, TOPIC) as stream, streaming(api, "stale") as stale:
        api.leadership.lose(None)
        await api.clock.step(HEARTBEAT_S + 1)

        line = await last_line(stream)
        assert [await stale.raw_line() for _ in range(2)] == [b"{}", b"{}"]

    assert line["Error"].endswith(CUT_OFF)


async def test_a_disconnected_stream_leaves_no_waiter(api):
    async with streaming(api, TOPIC):
        assert api.replica.watch.waiter_count() == 1

    await api.until(lambda: api.gauge("nodestate_api_event_streams") == 0)
    assert api.replica.watch.waiter_count() == 0


async def test_an_undecodable_stored_entry_is_sent_as_a_gap(api):
    index = (await api.register()).index
    stored = StoredEvents(msgspec.msgpack.encode([{"a": 1}]), 1)
    broken = Recorded(index - 1, stored, len(stored.raw))
    api.replica.event_buffer._entries.appendleft(broken)

    async with streaming(api, TOPIC) as stream:
        assert await stream.raw_line() == b"{}"
        gap = await stream.line()
        assert gap["Gap"] == {"WantedIndex": index - 1, "NextIndex": index}
        assert in_go(gap) == "error"
        assert (await stream.events())[0]["Index"] == index


# Rights that end


@pytest.mark.sweep
@pytest.mark.parametrize(
    "change",
    [
        delete_tokens(uuid(4)),
        change_token(4, policies=()),
        put_policies(reading='namespace "default" { policy = "read" }'),
    ],
    ids=["deleted", "changed", "policy"],
)
async def test_a_stream_ends_when_its_permission_is_revoked(guarded, change):
    headers = {"X-Nomad-Token": KINDS["read"]}
    async with streaming(guarded.api, TOPIC, headers) as stream:
        guarded.apply(change)
        line = await last_line(stream)

    assert line["Error"].endswith(NOT_PERMITTED)
    assert ended(guarded.api, "not_permitted") == 1


async def test_a_stream_ends_when_its_token_expires(guarded):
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


async def test_a_stream_survives_changes_of_other_tokens_and_policies(guarded):
    headers = {"X-Nomad-Token": KINDS["read"]}
    async with streaming(guarded.api, TOPIC, headers) as stream:
        await stream.events()
        await stream.events()
        guarded.apply(delete_tokens(uuid(5)))
        guarded.apply(put_policies(another='node { policy = "read" }'))
        await guarded.put("/v1/nodes", KINDS["management"], {"Node": node_body()})

        assert (await stream.events())[0]["Key"] == NODE_ID


def test_a_stream_may_send_more_than_one_entry_per_piece():
    assert events.PIECE_ENTRIES_MAX > 1


# When a node was changed, by whom and why: in its record and in the event stream.

CLOSE = {"Eligibility": "ineligible"}
each_change = pytest.mark.parametrize(
    ("action", "body"), [("eligibility", CLOSE), ("drain", DRAIN), ("purge", {})]
)


async def line_at(api, index, details="true", headers=None):
    query = f"topic=Node&index={index}&details={details}"
    async with streaming(api, query, headers) as stream:
        assert await stream.line() == {}
        return await stream.line()


@pytest.mark.sweep
@each_change
async def test_the_stream_has_details_and_previous_values_only_on_request(
    api, action, body
):
    registered = await api.register()
    done = await api.put(f"{NODE_PATH}/{action}", {**body, "Reason": '<new> "disk"'})

    line = await line_at(api, done.index)

    assert line.pop("Details") == {
        "Time": format_rfc3339(api.clock.now_ns()),
        "Actor": "anonymous",
        "ActorName": "",
        "Reason": '<new> "disk"',
    }
    assert line["Events"][0].pop("Previous") == {
        "Status": "ready",
        "SchedulingEligibility": "eligible",
        "Drain": False,
    }
    assert await line_at(api, done.index, "false") == line
    assert "Previous" not in (await line_at(api, registered.index))["Events"][0]


@pytest.mark.sweep
@each_change
@pytest.mark.parametrize("reason", ["x" * 513, 7], ids=["long", "number"])
async def test_a_bad_reason_changes_nothing(api, action, body, reason):
    registered = await api.register()

    answer = await api.put(f"{NODE_PATH}/{action}", {**body, "Reason": reason})

    assert answer.status == 400
    assert "at Reason" in answer.text
    assert api.replica.applied_index() == registered.index


async def test_a_deleted_tokens_name_stays_in_event_details(guarded):
    guarded.apply(put_tokens(new_token(30, name="oncall", policies=("writing",))))
    body = {**CLOSE, "Reason": "fan"}
    done = await guarded.put(f"{NODE_PATH}/eligibility", secret_of(30), body)
    guarded.apply(delete_tokens(uuid(30)))

    event = (await guarded.get(NODE_PATH, READER)).json["Events"][-1]
    line = await line_at(guarded.api, done.index, headers={"X-Nomad-Token": READER})

    assert event["Details"] == {
        "actor": uuid(30),
        "actor_name": "oncall",
        "reason": "fan",
    }
    assert line["Details"]["Actor"] == uuid(30)
    assert line["Details"]["ActorName"] == "oncall"


async def test_last_drain_meta_has_only_the_latest_drains_reasons_and_meta(api):
    await api.register()
    path = f"{NODE_PATH}/drain"
    await api.put(path, {**DRAIN, "Meta": {"ticket": "7"}, "Reason": "a"})
    await api.put(path, {"DrainSpec": None, "Reason": "b"})
    first = (await api.read())["LastDrain"]["Meta"]
    await api.put(path, {**DRAIN, "Reason": "c"})

    node = await api.read()

    assert first == {"ticket": "7", "message": "a", "cancel_message": "b"}
    assert node["LastDrain"]["Meta"] == {"message": "c"}
    assert [one["Details"] for one in node["Events"][1:]] == [
        {"reason": reason} for reason in "abc"
    ]


async def test_a_drains_meta_message_is_the_reason_in_the_stream(api):
    await api.register()
    done = await api.put(f"{NODE_PATH}/drain", {**DRAIN, "Meta": {"message": "fan"}})

    assert (await line_at(api, done.index))["Details"]["Reason"] == "fan"


async def test_details_name_the_job_version_of_an_allocation(api):
    await run_job(api)

    async def event(details):
        asked = f"topic=Allocation&index=1&details={details}"
        async with streaming(api, asked) as stream:
            return (await stream.events())[0]

    assert (await event("true"))["JobVersion"] == 0
    assert "JobVersion" not in await event("false")


async def test_event_details_are_stored_and_older_entries_without_details_still_stream(
    api,
):
    await api.register()
    done = await api.put(f"{NODE_PATH}/eligibility", {**CLOSE, "Reason": "fan"})
    history = api.replica.event_buffer
    entry = history.next_entry(done.index)

    stored = decode_entry(encode_entry(entry))
    older = decode_entry(MSGPACK.encode([entry.index, 1, entry.events]))
    history.restore([older], missing_index=0, up_to_index=done.index)

    assert (stored.attribution, stored.decoded()) == (entry.attribution, entry.events)
    assert list(await line_at(api, done.index)) == ["Index", "Events"]
