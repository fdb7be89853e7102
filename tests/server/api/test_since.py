"""Tests `GET /v1/nodes?since=`, which returns only the changed nodes, or else the whole list."""

import asyncio

import pytest

from nodestate.errors import NoLeaderError
from nodestate.model.text import format_rfc3339
from nodestate.server.api.lists import SLICE_NODES
from nodestate.server.calls import changes
from tests.build import id_of
from tests.fsm.acls import put_policies
from tests.server.api.conftest import NODE_ID, NODE_PATH
from tests.server.api.following import (
    RACK_1,
    Cache,
    install_snapshot,
    is_partial,
    nodes_path,
    purge,
    put_node,
    set_closed,
)
from tests.server.api.guarding import DENIED, KINDS, READER, told
from tests.server.api.restoring import restore, snapshot_of
from tests.server.api.working import add_node, report, run_job, still_waits, submit


def removal(number):
    return {"ID": id_of(number), "Removed": True}


async def filled(api, **parameters):
    """Return a cache of nodes 1 and 2 in one rack, and node 3 in another."""
    for number, rack in ((1, "r1"), (2, "r1"), (3, "r2")):
        await put_node(api, number, rack)
    cache = Cache(**parameters)
    assert not is_partial(await cache.update(api))
    return cache


@pytest.mark.parametrize("first", ["0", ""])
async def test_the_first_answer_is_the_list_with_a_cursor(api, first):
    await put_node(api, 1)

    answer, plain = await api.get(nodes_path(since=first)), await api.get("/v1/nodes")

    assert (answer.body, answer.index) == (plain.body, plain.index)
    assert answer.headers.keys() - plain.headers.keys() == {"x-nodestate-cursor"}


async def test_the_cursor_of_an_empty_cluster_brings_the_first_node(api):
    cache = Cache()
    await cache.update(api)

    answer = await api.read_during(cache.path(wait="9s"), lambda: put_node(api, 1))

    assert (is_partial(answer), answer.each("ID")) == (True, [id_of(1)])


async def test_a_partial_answer_has_changed_nodes_and_removals(api):
    cache = await filled(api)
    await set_closed(api, 2)
    await put_node(api, 4)
    await put_node(api, 5)
    await purge(api, 5)
    index = (await purge(api, 1)).index

    answer = await cache.update(api)

    whole = (await api.get("/v1/nodes")).json
    assert (is_partial(answer), answer.index) == (True, index)
    assert answer.json == [whole[0], whole[2], removal(1)]
    assert (await cache.update(api)).json == []


async def test_a_node_that_leaves_the_filter_is_a_removal_and_unmatched_nodes_are_omitted(
    api,
):
    cache = await filled(api, filter=RACK_1, fields="Meta.rack")
    await put_node(api, 1, "r2")
    await set_closed(api, 2)
    await set_closed(api, 3)
    await put_node(api, 4)

    answer = await cache.update(api)

    assert answer.json == [{"ID": id_of(4), "Meta": {"rack": "r1"}}, removal(1)]


async def test_a_partial_answer_respects_prefix_and_reverse(api):
    cache = await filled(api, prefix="00", reverse="true")
    await api.register(NODE_ID)
    await set_closed(api, 1)
    await set_closed(api, 3)

    assert (await cache.update(api)).each("ID") == [id_of(3), id_of(1)]


async def test_a_node_id_in_a_new_case_replaces_its_old_entry(api):
    await api.register(NODE_ID)
    cache = Cache()
    await cache.update(api)
    await api.register(NODE_ID.upper())

    await cache.update(api)

    assert cache.listed() == (await api.get("/v1/nodes")).json


async def test_fields_star_gives_full_nodes_with_a_cursor(api):
    cache = await filled(api, fields="*")
    await set_closed(api, 2)

    await cache.update(api)

    assert cache.listed() == [await api.read(id_of(one)) for one in (1, 2, 3)]


async def test_a_pools_node_list_supports_a_cursor(api):
    await put_node(api, 1, NodePool="gpu")
    path = "/v1/node/pool/gpu/nodes?since="
    cursor = (await api.get(path)).headers["x-nodestate-cursor"]
    await put_node(api, 1, NodePool="default")

    assert (await api.get(path + cursor)).json == [removal(1)]


async def test_a_change_of_allocated_resources_is_a_change_of_the_node(api):
    await add_node(api)
    cache = Cache(fields="Allocated")
    await cache.update(api)

    placed = await api.read_during(cache.path(wait="9s"), lambda: run_job(api))
    assert cache.take(placed).json[0]["Allocated"]["CPU"] > 0
    report(api, "running")
    assert (await cache.update(api)).json == []
    report(api, "complete")

    answer = await cache.update(api)
    assert (is_partial(answer), answer.json[0]["Allocated"]["CPU"]) == (True, 0)


# Waiting


@pytest.mark.sweep
@pytest.mark.parametrize(
    "blocking", [{"wait": "9s"}, {"index": 1}, {"index": 999, "wait": "0s"}]
)
async def test_a_cursor_waits_until_its_answer_is_not_empty(api, blocking):
    cache = await filled(api, filter=RACK_1)

    async def write():
        await set_closed(api, 3)
        await still_waits(api)
        await set_closed(api, 2)

    answer = await api.read_during(cache.path(**blocking), write)

    assert (is_partial(answer), answer.each("ID")) == (True, [id_of(2)])


@pytest.mark.sweep
@pytest.mark.parametrize("wait", ["0", "0s", "0ms", "-1s"])
async def test_a_cursor_with_no_time_to_wait_is_answered_at_once(api, wait):
    cache = await filled(api)

    reading = asyncio.create_task(api.get(cache.path(wait=wait)))
    await api.until(lambda: reading.done() or api.services.waiting_count)

    assert reading.done()
    assert (is_partial(reading.result()), reading.result().json) == (True, [])


async def test_a_timed_out_wait_advances_the_cursor(api):
    cache = await filled(api, filter=RACK_1)
    before, index = cache.cursor, (await set_closed(api, 3)).index

    answer = cache.take(await api.within(2, api.get(cache.path(wait="1s"))))

    assert (is_partial(answer), answer.json, answer.index) == (True, [], index)
    assert cache.cursor != before


async def test_a_wait_with_a_cursor_is_not_timed_as_a_slow_read(api):
    cache = await filled(api)
    await api.get(cache.path())
    await api.read_during(cache.path(wait="9s"), lambda: set_closed(api, 1))

    text = (await api.get("/v1/metrics?format=prometheus")).text

    assert 'request_seconds_count{route="nodes.list.waiting"} 1' in text


async def test_since_0_returns_the_whole_list_without_waiting(api):
    await put_node(api, 1)

    answer = await api.get(nodes_path(since=0, index=999, wait="9s"))

    assert answer.each("ID") == [id_of(1)]


# When the changes are not known


async def test_a_restore_gives_a_waiting_reader_the_whole_list(api):
    cache = await filled(api, filter=RACK_1)
    saved = snapshot_of(api.replica.state())
    await put_node(api, 4)
    await cache.update(api)

    answer = await api.read_during(cache.path(wait="9s"), lambda: restore(api, saved))

    assert not is_partial(cache.take(answer))
    await set_closed(api, 1)
    assert is_partial(await cache.update(api))
    assert [*cache.entries] == [id_of(1), id_of(2)]


async def test_a_cursor_of_another_cluster_gives_the_whole_list(api):
    cache = await filled(api)
    api.admin.cluster_id = "another"

    assert not is_partial(await cache.update(api))


@pytest.mark.sweep
@pytest.mark.parametrize(
    "other",
    [
        {"filter": RACK_1},
        {"fields": "Name"},
        {"prefix": "00"},
        {"resources": "true"},
        {"os": "true"},
    ],
)
async def test_a_cursor_of_another_query_gives_the_whole_list(api, other):
    cache = await filled(api)

    assert not is_partial(await api.get(cache.path(**other)))


@pytest.mark.parametrize(("write_count", "is_known"), [(3, True), (4, False)])
async def test_a_cursor_older_than_the_remembered_number_of_writes_gives_the_whole_list(
    api, monkeypatch, write_count, is_known
):
    monkeypatch.setattr(changes, "WRITES_MAX", 2)
    monkeypatch.setattr(changes, "FLEET_NODES", 6)
    cache = await filled(api)
    for number in range(write_count):
        await set_closed(api, 1, is_closed=number % 2 == 0)

    assert is_partial(await cache.update(api)) is is_known


@pytest.mark.parametrize(("byte_count", "is_known"), [(50, True), (49, False)])
async def test_a_cursor_older_than_the_remembered_bytes_of_log_gives_the_whole_list(
    api, monkeypatch, byte_count, is_known
):
    monkeypatch.setattr(changes, "LOG_BYTES_MAX", byte_count)
    monkeypatch.setattr(changes, "FLEET_NODES", 3)
    cache = await filled(api)
    await set_closed(api, 1)  # the fake counts 100 bytes for each entry
    await submit(api)  # which is about another table
    await set_closed(api, 2)

    assert is_partial(await cache.update(api)) is is_known


async def test_after_a_snapshot_install_only_cursors_from_the_snapshot_on_get_partial_answers(
    api, make_api
):
    other, old = await make_api(), await filled(api)
    await set_closed(api, 1)
    new = Cache()
    await new.update(api)
    install_snapshot(other, api)
    await set_closed(api, 2)
    other.replica.apply(api.proposer.commands[-1])

    assert not is_partial(await old.update(other))
    assert (await new.update(other)).each("ID") == [id_of(2)]


@pytest.mark.parametrize("mode", [{}, {"stale": "true"}])
async def test_a_server_that_is_behind_the_cursor_catches_up_or_refuses(
    api, make_api, mode
):
    behind, cache = await make_api(), await filled(api, **mode)
    behind.replica.read_errors = [NoLeaderError("No cluster leader")]
    assert (await behind.get(cache.path())).status == 503

    behind.replica.read_gate.clear()
    reading = asyncio.create_task(cache.update(behind))
    await behind.until(lambda: len(behind.replica.linearizable_deadlines_s) == 2)
    for command in api.proposer.commands:
        behind.replica.apply(command)
    behind.replica.read_gate.set()

    assert (is_partial(await reading), (await reading).json) == (True, [])


async def test_a_cursor_beyond_the_log_gives_the_whole_list(api, make_api):
    cache = await filled(api)

    assert not is_partial(await cache.update(await make_api()))


# Refusals


@pytest.mark.parametrize(
    "cursor", ["x", "12", "-1.0123456789abcdef", "1.0123", "9" * 21 + "." + "0" * 16]
)
async def test_a_malformed_cursor_is_refused(api, cursor):
    answer = await api.get(nodes_path(since=cursor))

    assert answer.status == 400
    assert answer.text.endswith("expected 0, or an answer's X-Nodestate-Cursor")


@pytest.mark.parametrize(
    "more",
    [
        {"per_page": 5},
        {"next_token": NODE_ID},
        {"at_index": 10},
        {"at": "2100-01-01T00:00:00Z"},
        {"filter": "Stauts == x"},
    ],
)
async def test_since_is_refused_with_pages_a_past_index_or_a_bad_filter(api, more):
    await put_node(api, 1)

    assert (await api.get(nodes_path(since=0, **more))).status == 400


async def test_since_is_refused_with_the_at_parameter(api):
    await put_node(api, 1)

    answer = await api.get(nodes_path(since=0, at=format_rfc3339(api.clock.now_ns())))

    assert (answer.status, answer.text[:16]) == (400, "`since` takes no")


async def test_a_read_with_a_cursor_still_needs_node_read(guarded):
    cache = Cache()
    cache.take(await guarded.get(cache.path(), READER))
    token = {"X-Nomad-Token": READER}

    def revoke():
        guarded.apply(put_policies(reading='node { policy = "deny" }'))

    assert told(await guarded.get(cache.path(), KINDS["deny"])) == DENIED
    waited = await guarded.api.read_during(cache.path(wait="9s"), revoke, token)
    assert told(waited) == DENIED


async def test_an_unrelated_policy_change_neither_hides_changes_nor_ends_a_wait(
    guarded,
):
    cache, token = Cache(), {"X-Nomad-Token": READER}
    cache.take(await guarded.get(cache.path(), READER))
    await guarded.put(f"{NODE_PATH}/drain", KINDS["write"], {"DrainSpec": {}})
    guarded.may(other='agent { policy = "read" }')

    answer = cache.take(await guarded.get(cache.path(wait="9s"), READER))
    assert answer.each("ID") == [NODE_ID]

    def undo():
        return guarded.put(f"{NODE_PATH}/drain", KINDS["write"], {})

    answer = await guarded.api.read_during(cache.path(wait="9s"), undo, token)
    assert answer.each("Drain") == [False]


async def test_a_reader_whose_right_ends_while_it_queues_is_refused(guarded):
    queue = guarded.api.services.reader_queues.queue_for(
        is_long=True, step_rows=SLICE_NODES
    )
    async with queue:
        reading = asyncio.create_task(guarded.get(Cache().path(), READER))
        await guarded.api.until(lambda: bool(queue._waiters))
        guarded.apply(put_policies(reading='node { policy = "deny" }'))

    assert told(await reading) == DENIED
