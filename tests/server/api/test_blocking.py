"""Tests blocking queries: what wakes them, when they time out, and how consistent they are.

The tests advance a fake clock, and never wait for real time.
"""

import asyncio

import pytest

from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.server.calls.problems import NOT_CAUGHT_UP
from nodestate.server.calls.waiting import STOPPING_S_MAX
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET
from tests.server.api.guarding import READER, WRITER, guard, told
from tests.server.api.working import report
from tests.waiting import DEADLINE_S

OTHER_PATH = f"/v1/node/{OTHER_ID}"


async def close(api, path=NODE_PATH):
    answer = await api.put(f"{path}/eligibility", {"Eligibility": "ineligible"})
    assert answer.status == 200
    return answer.index


async def emit(api):
    body = {"SecretID": SECRET, "NodeEvents": [{"Message": "x"}]}
    return (await api.put(f"{NODE_PATH}/events", body)).index


async def go_down(api):
    body = {"SecretID": SECRET, "Status": "down"}
    return (await api.put(f"{NODE_PATH}/heartbeat", body)).index


async def drain(api):
    return (await api.put(f"{NODE_PATH}/drain", {"DrainSpec": {}})).index


async def purge(api):
    return (await api.put(f"{NODE_PATH}/purge")).index


@pytest.mark.parametrize("write", [drain, go_down, purge, emit])
async def test_any_node_write_wakes_blocking_lists_and_reads(api, write):
    index = (await api.register()).index
    reading = asyncio.gather(
        api.get(f"/v1/nodes?index={index}"), api.get(f"{NODE_PATH}?index={index}")
    )
    await api.until_waiting(2)

    written = await write(api)

    listed, read = await reading
    assert listed.index == read.index == written > index
    if write is purge:
        assert (listed.json, told(read)) == ([], (404, "node not found"))
        assert read.headers["x-nomad-knownleader"] == "true"
    else:
        assert listed.each("ModifyIndex") == [read.json["ModifyIndex"]] == [written]


async def test_a_blocking_read_of_a_missing_node_wakes_when_the_node_registers(api):
    index = (await api.register(OTHER_ID)).index

    answer = await api.read_during(f"{NODE_PATH}?index={index}", api.register)

    assert (answer.status, answer.json["ID"]) == (200, NODE_ID)


async def test_a_read_does_not_wake_on_another_nodes_change(api):
    await api.register(OTHER_ID)
    index = (await api.register()).index
    reading = asyncio.create_task(api.get(f"{NODE_PATH}?index={index}&wait=1s"))
    await api.until_waiting()

    await close(api, OTHER_PATH)
    await api.clock.step(1.02)
    assert not reading.done()
    await api.pass_time(reading, 0.1)

    assert (await reading).index == index


async def test_a_blocking_node_read_waits_though_another_node_has_changed_since_its_index(
    api,
):
    index = (await api.register()).index
    await api.register(OTHER_ID)

    answer = await api.read_during(f"{NODE_PATH}?index={index}", lambda: close(api))

    assert answer.json["SchedulingEligibility"] == "ineligible"


async def test_a_blocking_read_of_job_scale_wakes_on_an_allocation_change(working):
    path = f"/v1/job/web/scale?index={working.replica.applied_index()}"

    answer = await working.read_during(path, lambda: report(working, "running"))

    assert answer.json["TaskGroups"]["grp"]["Running"] == 2


async def test_a_blocking_prefix_list_wakes_only_on_nodes_with_that_prefix(api):
    await api.register(OTHER_ID)
    index = (await api.register()).index
    path = f"/v1/nodes?prefix={NODE_ID[:8]}&index={index}&wait=1s"
    reading = asyncio.create_task(api.get(path))
    await api.until_waiting()

    elsewhere = await close(api, OTHER_PATH)
    assert api.gauge("nodestate_api_waiters") == 1
    await api.pass_time(reading, 2)

    answer = await reading
    assert answer.each("ID") == [NODE_ID]
    assert answer.index == elsewhere
    path = path.replace(f"index={index}", f"index={elsewhere}")
    woken = await api.read_during(path, lambda: close(api))
    assert woken.json[0]["SchedulingEligibility"] == "ineligible"


async def test_a_woken_filtered_list_returns_a_higher_index(api):
    await api.register(OTHER_ID)
    index = (await api.register()).index
    path = f"/v1/nodes?filter=Name+==+alpha&per_page=1&index={index}"

    assert (await api.read_during(path, lambda: close(api, OTHER_PATH))).index > index


async def test_a_future_index_blocks_until_the_timeout_and_returns_the_current_state(
    api,
):
    index = (await api.register()).index
    reading = asyncio.create_task(api.get(f"/v1/nodes?index={index + 1000}&wait=1s"))
    await api.until_waiting()

    closed = await close(api)
    assert not reading.done()
    await api.pass_time(reading, 2)

    answer = await reading
    assert answer.index == closed
    assert answer.json[0]["SchedulingEligibility"] == "ineligible"


@pytest.mark.parametrize(
    "query",
    ["index=0&wait=10s", "wait=10s", "index=1", f"index={1:030}"],
)
async def test_a_query_without_an_index_to_wait_for_does_not_block(api, query):
    await api.register()

    assert (await api.get(f"/v1/nodes?{query}")).status == 200


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("wait", "seconds"),
    [
        ("1s", 1),
        ("400000%C2%B5s", 0.4),
        ("400000us", 0.4),
        ("0m0.4s", 0.4),
        ("1500ms", 1.5),
        ("0.5s", 0.5),
        ("0s", 300),
        ("-1s", 300),
        ("1h", 300),
        ("", 300),
    ],
)
async def test_a_blocking_query_times_out_after_its_wait_plus_jitter(
    api, wait, seconds
):
    """The fake jitter is a half, of at most a sixteenth of the wait."""
    index = (await api.register()).index
    reading = asyncio.create_task(api.get(f"/v1/nodes?index={index}&wait={wait}"))
    await api.until_waiting()

    await api.clock.step(seconds * (1 + 0.5 / 16) - 0.001)
    assert api.gauge("nodestate_api_waiters") == 1
    await api.clock.step(0.002)

    assert (await reading).index == index


async def test_a_change_between_waking_and_reading_is_not_lost(api):
    """Woken by one write, the reader sees that one or a later one, and its body."""
    index = (await api.register()).index
    reading = asyncio.create_task(api.get(f"{NODE_PATH}?index={index}"))
    await api.until_waiting()

    await asyncio.gather(close(api), emit(api))

    answer = await reading
    assert answer.index == answer.json["ModifyIndex"] > index


async def test_a_blocking_query_over_the_limit_gets_429(make_api):
    api = await make_api(watchers_max=2)
    index = (await api.register()).index
    path = f"/v1/nodes?index={index}"
    waiting = [asyncio.create_task(api.get(path)) for _ in range(2)]
    await api.until_waiting(2)

    refused = await api.get(path)

    assert (refused.status, refused.headers["retry-after"]) == (429, "1")
    assert refused.text == "too many blocking queries: at most 2 at once (watchers_max)"
    assert (await api.get("/v1/nodes?index=1")).status == 200
    await close(api)
    assert [answer.status for answer in await asyncio.gather(*waiting)] == [200, 200]


async def test_the_per_client_limit_of_blocking_queries_spares_other_clients(make_api):
    guarded = await guard(await make_api(acl_enabled=True, watchers_per_client_max=1))
    api = guarded.api

    for eligibility in ("ineligible", "eligible"):
        path = f"{NODE_PATH}?index={api.replica.applied_index()}"
        waiting = asyncio.gather(*(guarded.get(path, who) for who in (READER, WRITER)))
        await api.until_waiting(2)
        await guarded.put(
            f"{NODE_PATH}/eligibility", WRITER, {"Eligibility": eligibility}
        )

        assert [one.status for one in await waiting] == [200, 200]


async def test_a_disconnected_client_leaves_no_waiter(api):
    index = (await api.register()).index
    async with api.connected() as (_, writer):
        writer.write(
            f"GET {NODE_PATH}?index={index} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
        )
        await api.until_waiting()

    await api.until_waiting(0)

    assert api.replica.watch.waiter_count() == 0


async def test_shutdown_answers_pending_blocking_queries(api):
    index = (await api.register()).index
    reading = asyncio.create_task(api.get(f"/v1/nodes?index={index}"))
    await api.until_waiting()

    await api.server.shutdown(DEADLINE_S)

    answer = await reading
    assert (answer.status, answer.index) == (200, index)


async def test_blocking_readers_of_one_list_get_the_same_gzip_body(make_api):
    api = await make_api()
    index = (await api.register()).index
    waiting = [
        asyncio.create_task(
            api.get(f"/v1/nodes?index={index}", {"Accept-Encoding": "gzip"})
        )
        for _ in range(50)
    ]
    await api.until_waiting(50)

    await close(api)

    bodies = {answer.body for answer in await asyncio.gather(*waiting)}
    assert len(bodies) == 1


# Where a server is cut off, or stands still, while somebody waits


async def cut_off(api, query="&consistent=false"):
    """Return a read whose wait has ended since no leader is heard."""
    index = (await api.register()).index
    path = f"{NODE_PATH}?index={index}&wait=60s{query}"
    reading = asyncio.create_task(api.get(path))
    await api.until_waiting()
    api.leadership.last_contact_s = 60.0
    await api.clock.step(65)
    return reading


async def test_a_blocking_query_on_a_cut_off_server_waits_for_leader_contact(api):
    reading = await cut_off(api)
    assert not reading.done()
    index = await close(api)
    api.leadership.last_contact_s = 0.0

    await api.pass_time(reading, 0.1)

    answer = await reading
    assert (answer.status, answer.index) == (200, index)


async def test_a_blocking_query_gets_503_if_leader_contact_does_not_return(api):
    reading = await cut_off(api)

    await api.pass_time(reading, 10)

    assert told(await reading) == (503, NOT_CAUGHT_UP)


async def test_a_stale_blocking_query_is_answered_without_leader_contact(api):
    assert (await (await cut_off(api, "&stale"))).status == 200


# Consistent reads

KNOWN_NOW = ("true", "0")


def contact(answer):
    """Return what an answer says of the leader."""
    headers = answer.headers
    return headers["x-nomad-knownleader"], headers["x-nomad-lastcontact"]


@pytest.mark.parametrize(
    "path", ["/v1/nodes", "/v1/nodes?os=true", NODE_PATH, f"{NODE_PATH}/allocations"]
)
async def test_a_consistent_read_uses_one_read_index_and_reports_zero_last_contact(
    api, path
):
    await api.register()
    api.leadership.lose("server2")
    api.leadership.last_contact_s = 3.5
    mark = "&" if "?" in path else "?"

    plain = await api.get(f"{path}{mark}consistent=false")
    consistent = await api.get(path)

    assert contact(plain) == ("true", "3500")
    assert contact(consistent) == KNOWN_NOW
    assert plain.body == consistent.body
    assert len(api.replica.linearizable_deadlines_s) == 1


async def test_a_consistent_read_needs_no_recent_leader_contact(api):
    """A server whose leader was silent for too long refuses plain reads only."""
    await api.register()
    api.leadership.last_contact_s = 60.0

    assert (await api.get("/v1/nodes?consistent")).status == 200


async def test_a_consistent_read_includes_entries_applied_during_read_index(api):
    await api.register()
    api.replica.read_gate.clear()
    reading = asyncio.create_task(api.get(f"{NODE_PATH}?consistent"))
    await api.until(lambda: len(api.replica.linearizable_deadlines_s) == 1)

    index = await close(api)
    api.replica.read_gate.set()

    answer = await reading
    assert answer.index == index
    assert answer.json["SchedulingEligibility"] == "ineligible"


@pytest.mark.parametrize("error", [NoLeaderError("x"), OutcomeUnknownError("x")])
@pytest.mark.parametrize(
    ("leader_id", "text"), [(None, "No cluster leader"), ("server2", NOT_CAUGHT_UP)]
)
async def test_a_read_whose_read_index_fails_says_whether_there_is_a_leader(
    api, error, leader_id, text
):
    await api.register()
    api.leadership.lose(leader_id)
    api.replica.read_errors.append(error)

    answer = await api.get("/v1/nodes")

    assert told(answer) == (503, text)
    assert "x-nodestate-outcome" not in answer.headers


async def test_a_consistent_read_that_does_not_block_uses_one_read_index(api):
    index = (await api.register()).index

    assert (await api.get(f"/v1/nodes?consistent&index={index - 1}")).index == index
    assert len(api.replica.linearizable_deadlines_s) == 1


async def test_a_woken_consistent_read_repeats_read_index(api):
    """What was written between its waking and its answer is in the answer."""
    index = (await api.register()).index
    path = f"{NODE_PATH}?consistent&index={index}"
    reading = asyncio.create_task(api.get(path))
    await api.until_waiting()
    api.replica.read_gate.clear()

    await close(api)
    await api.until(lambda: len(api.replica.linearizable_deadlines_s) == 2)
    later = await emit(api)
    api.replica.read_gate.set()

    answer = await reading
    assert answer.index == answer.json["ModifyIndex"] == later
    assert contact(answer) == KNOWN_NOW


async def test_a_timed_out_consistent_read_repeats_read_index_with_a_full_deadline(api):
    index = (await api.register()).index
    path = f"/v1/nodes?consistent&index={index}&wait=60s"
    reading = asyncio.create_task(api.get(path))
    await api.until_waiting()

    await api.pass_time(reading, 64)

    assert (await reading).index == index
    assert api.replica.linearizable_deadlines_s == [4.0, 4.0]


async def test_a_consistent_blocking_query_gets_503_if_the_leader_is_lost(api):
    index = (await api.register()).index
    path = f"/v1/nodes?consistent&index={index}&wait=1s"
    reading = asyncio.create_task(api.get(path))
    await api.until_waiting()

    api.leadership.lose(None)
    await api.pass_time(reading, 2)

    assert (await reading).status == 503
    assert api.replica.watch.waiter_count() == 0


@pytest.mark.parametrize(
    ("settings", "query", "count"),
    [
        ({}, "", 1), ({}, "?pretty", 1), ({}, "?stale=false", 1), ({}, "?stale", 0),
        ({}, "?consistent=0", 0),
        ({"read_consistency": "default"}, "", 0), ({"read_consistency": "default"}, "?consistent", 1),
    ],
)  # fmt: skip
async def test_a_read_is_linearizable_unless_it_or_the_setting_opts_out(
    make_api, settings, query, count
):
    api = await make_api(**settings)
    await api.register()

    for path in ("/v1/nodes", NODE_PATH, f"{NODE_PATH}/allocations"):
        assert (await api.get(f"{path}{query}")).status == 200

    assert len(api.replica.linearizable_deadlines_s) == 3 * count


@pytest.mark.parametrize(
    ("contact_s", "leader_id", "shown"),
    [
        (0.0, None, ("false", "0")),
        (0.0, "server2", KNOWN_NOW),
        (2.0, None, ("false", "2000")),
    ],
)
async def test_a_read_says_whether_a_leader_is_known(api, contact_s, leader_id, shown):
    api.leadership.lose(leader_id)
    api.leadership.last_contact_s = contact_s

    assert contact(await api.get("/v1/nodes?stale")) == shown


async def test_a_stopping_server_waits_only_briefly_to_confirm_a_blocking_query(api):
    index = (await api.register()).index

    answer = await api.read_during(f"{NODE_PATH}?index={index}", api.services.stop)

    assert answer.status == 200
    assert api.replica.linearizable_deadlines_s[-1] == STOPPING_S_MAX
