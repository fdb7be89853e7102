"""Tests that many watchers of a list share their work if they ask the same, and
otherwise take turns.
"""

import asyncio
from collections import Counter
from urllib.parse import urlencode

import pytest

from nodestate.languages.query import filters
from nodestate.languages.query.filters import Filter
from nodestate.model.node_rule import NodeRule
from nodestate.server.api.call import HttpCall
from nodestate.server.api.fields import NodeFields
from nodestate.server.api.list_changes import ListChanges
from nodestate.server.api.lists import SLICE_NODES
from nodestate.server.api.replies import Reply
from nodestate.server.calls.rule_filters import matching_keys
from nodestate.watches import watch
from tests.fakes import settle
from tests.server.api.following import RACK_1, Cache, nodes_path, put_node, register

READERS = 6
MANY = range(2, 2 + 3 * SLICE_NODES)


@pytest.fixture
def sifted(monkeypatch):
    """The reader of each changed row that was looked at; every slice ends with a pause."""
    readers, shown = [], ListChanges._shown

    def counting(self, *row):
        readers.append(id(self))
        return shown(self, *row)

    monkeypatch.setattr(ListChanges, "_shown", counting)
    monkeypatch.setattr("nodestate.clock.SLICE_S_MAX", 0.0)
    return readers


async def waiting_for(api, paths):
    readings = [asyncio.create_task(api.get(one)) for one in paths]
    await api.until_waiting(len(paths))
    return asyncio.gather(*readings)


async def test_equal_watchers_share_one_scan_of_a_large_entry(api, sifted):
    path = nodes_path(filter=RACK_1, index=await put_node(api, 1))
    readings = await waiting_for(api, [path] * READERS)

    register(api, MANY, lambda _: "r2")
    await api.until(lambda: len(sifted) >= len(MANY))
    await put_node(api, MANY.stop)

    assert [len(one.json) for one in await readings] == [2] * READERS
    assert len(sifted) == len(MANY) + 1


async def test_equal_cursor_readers_share_the_scan_of_a_large_entry(api, sifted):
    cache = Cache()
    await cache.update(api)
    readings = await waiting_for(api, [cache.path(wait="9s")] * READERS)

    register(api, MANY)

    assert [len(one.json) for one in await readings] == [len(MANY)] * READERS
    assert len(sifted) <= 2 * len(MANY)


async def test_different_watchers_scan_a_large_entry_one_after_another(api, sifted):
    index = await put_node(api, 1)
    paths = [nodes_path(filter=f'Meta.rack == "r{n}"', index=index) for n in (1, 2)]
    readings = await waiting_for(api, paths)

    register(api, MANY, lambda _: "r3")
    await api.until(lambda: len(sifted) == 2 * len(MANY))

    assert len({*sifted[: len(MANY)]}) == 1
    index = register(api, [500, 501], lambda number: f"r{number - 499}")
    first, second = await readings
    assert (first.index, len(first.json)) == (index, 2)
    assert len(second.json) == 1


@pytest.mark.parametrize("has_cursor", [False, True])
async def test_watchers_of_two_routes_with_one_filter_are_woken_separately(
    api, has_cursor
):
    """Prometheus's targets do not show a node's version, and the list of nodes does."""
    index = await put_node(api, 1)
    query = urlencode({"filter": RACK_1, "index": index})
    cache = Cache(filter=RACK_1)
    await cache.update(api)
    path = cache.path(wait="9s") if has_cursor else f"/v1/nodes?{query}"
    targets = await waiting_for(api, [f"/v1/nodes/prometheus?{query}"])
    nodes = asyncio.create_task(api.get(path))
    await api.until_waiting(2)

    await put_node(api, 1, Attributes={"nomad.version": "2.0.0"})

    await api.until(nodes.done)
    assert [one["Version"] for one in nodes.result().json] == ["2.0.0"]
    assert not targets.done()
    await put_node(api, 2)
    await targets


async def test_a_cursor_read_of_few_changes_does_not_queue_behind_long_scans(api):
    cache = Cache()
    await cache.update(api)
    register(api, range(SLICE_NODES))

    async with api.services.reader_queues.queue_for(
        is_long=True, step_rows=SLICE_NODES
    ):
        reading = asyncio.create_task(cache.update(api))
        await api.until(reading.done)

    assert len(cache.entries) == SLICE_NODES


async def test_a_watcher_of_the_allocated_field_scans_a_large_entry_only_after_it_is_applied(
    api, sifted
):
    path = nodes_path(fields="Allocated", index=await put_node(api, 1))
    readings = await waiting_for(api, [path])

    register(api, MANY)

    assert sifted == []
    assert len((await readings)[0].json) == 1 + len(MANY)


# No turn of the event loop grows with the readers

CROWD = 24
WOKEN_PER_TURN = 4
TERMS = " or ".join(f'v == "{n}"' for n in range(130))
COSTLY = f"any Meta as k, v {{ {TERMS} }}"


class Turns:
    """Counts the calls of methods in each turn of the event loop."""

    def __init__(self, monkeypatch):
        self._monkeypatch = monkeypatch
        self._turn = 0
        self._next_turn = asyncio.get_running_loop().call_soon(self._count_turn)

    def _count_turn(self):
        self._turn += 1
        self._next_turn = asyncio.get_running_loop().call_soon(self._count_turn)

    def calls_of(self, owner, name):
        """Return a counter by turn, which each call of the method raises from now on."""
        counts, real = Counter(), getattr(owner, name)

        def counting(*arguments, **named):
            counts[self._turn] += 1
            return real(*arguments, **named)

        self._monkeypatch.setattr(owner, name, counting)
        return counts

    def stop(self):
        self._next_turn.cancel()


@pytest.fixture
async def turns(monkeypatch):
    monkeypatch.setattr(watch, "WOKEN_PER_TURN_MAX", WOKEN_PER_TURN)
    counted = Turns(monkeypatch)
    yield counted
    counted.stop()


async def until_judged(api, turns, write):
    """Write, and return once the waiting readers have been idle for many turns."""
    looks = turns.calls_of(ListChanges, "_shown")
    write()
    seen_count = -1
    while seen_count < looks.total():
        seen_count = looks.total()
        for _ in range(4 * CROWD):
            await asyncio.sleep(0)


async def test_equal_readers_share_one_filter_evaluation_for_a_small_entry(api, turns):
    path = nodes_path(filter=RACK_1, index=await put_node(api, 1))
    tests = turns.calls_of(Filter, "matches")
    readings = await waiting_for(api, [path] * CROWD)

    await until_judged(api, turns, lambda: register(api, [2], lambda _: "r2"))

    assert tests.total() == 1
    await put_node(api, 3)
    assert [len(one.json) for one in await readings] == [2] * CROWD


async def test_caught_up_readers_with_different_cursors_share_one_filter_evaluation(
    api, turns
):
    paths = []
    for number in range(READERS):
        await put_node(api, number, rack="r2")
        cache = Cache(filter=RACK_1)
        await cache.update(api)
        paths.append(cache.path(wait="9s"))
    tests = turns.calls_of(Filter, "matches")
    readings = await waiting_for(api, paths)
    tests.clear()

    await until_judged(api, turns, lambda: register(api, [50], lambda _: "r2"))

    assert tests.total() == 1
    await put_node(api, 51)
    assert [len(one.json) for one in await readings] == [1] * READERS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "parameter"),
    [
        (Filter, "matches", lambda n: {"filter": f'Name != "{n}"'}),
        (NodeFields, "encode", lambda n: {"fields": f"Meta.rack,Meta.{n}"}),
    ],
)
async def test_only_a_few_different_readers_are_evaluated_in_one_loop_turn(
    api, turns, owner, name, parameter
):
    calls = turns.calls_of(owner, name)
    index = register(api, [1], lambda _: "r1")
    paths = [nodes_path(index=index, **parameter(n)) for n in range(CROWD)]
    readings = await waiting_for(api, paths)

    register(api, [1], lambda _: "r2")
    await readings

    # One reader compares the old and the new node, while another makes its answer.
    assert max(calls.values()) <= 4


@pytest.mark.sweep
@pytest.mark.parametrize(
    "asked", [{}, {"filter": RACK_1}, {"fields": "*"}, {"fields": "Name,Allocated"}]
)
async def test_only_a_few_readers_are_woken_or_answered_in_one_loop_turn(
    api, turns, monkeypatch, asked
):
    monkeypatch.setattr("nodestate.clock.SLICE_S_MAX", 0.0)
    path = nodes_path(index=register(api, MANY, lambda _: "r1"), **asked)
    readings = await waiting_for(api, [path] * CROWD)
    woken = turns.calls_of(HttpCall, "permit_if_changed")
    answered = turns.calls_of(Reply, "__init__")

    register(api, [1], lambda _: "r1")
    await readings

    assert max(woken.values()) <= WOKEN_PER_TURN
    assert answered.total() == CROWD
    assert max(answered.values()) <= WOKEN_PER_TURN + 1


@pytest.mark.parametrize("more", [{}, {"per_page": 5}, {"index": 2}])
async def test_a_costly_filter_yields_to_the_event_loop_between_nodes(
    api, turns, monkeypatch, more
):
    monkeypatch.setattr("nodestate.clock.SLICE_S_MAX", 0.0)
    register(api, [0])
    register(api, [0], lambda _: "other")
    register(api, range(1, 20), lambda number: "1" if number == 19 else "other")
    tests = turns.calls_of(Filter, "matches")

    answer = await api.get(nodes_path(filter=COSTLY, **more))

    assert len(answer.json) == 1
    assert max(tests.values()) <= 2


async def test_no_filter_is_evaluated_for_a_reader_that_has_disconnected(api, sifted):
    path = nodes_path(filter=RACK_1, index=await put_node(api, 1))
    queue = api.services.reader_queues.queue_for(is_long=False, step_rows=SLICE_NODES)
    readings = await waiting_for(api, [path])

    async with queue:
        register(api, [2])
        await api.until(lambda: bool(queue._waiters))
        readings.cancel()
        await asyncio.gather(readings, return_exceptions=True)
        await settle()
    await api.until_waiting(0)

    assert sifted == []


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("changed", [[2], MANY])
async def test_a_cheap_reader_does_not_queue_behind_costly_ones(api, sifted, changed):
    index = await put_node(api, 1)
    costly = [
        nodes_path(filter=f'{COSTLY} and Name != "{n}"', index=index)
        for n in range(READERS)
    ]
    costly_readings = await waiting_for(api, costly)
    cheap = asyncio.create_task(api.get(nodes_path(filter=RACK_1, index=index)))
    await api.until_waiting(READERS + 1)

    register(api, changed, lambda _: "r1")
    await api.until(lambda: api.services.waiting_count == READERS)

    assert len({*sifted}) < READERS
    await cheap
    register(api, [MANY.stop], lambda _: "1")
    await costly_readings


async def test_a_node_rules_costly_filter_pauses_between_nodes(api):
    register(api, range(20))

    steps = matching_keys(api.replica.state(), NodeRule(name="r", filter=COSTLY))

    pause_count = len(list(steps))
    assert pause_count == 19


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("path", ["/v1/nodes", "/v1/allocations", "/v1/jobs"])
async def test_long_filters_that_arrive_together_are_parsed_over_several_loop_turns(
    api, turns, path
):
    parses = turns.calls_of(filters, "parse_expression")
    terms = " or ".join(f'Name == "{path}{n}"' for n in range(12))
    queries = [urlencode({"filter": f'{terms} or Name == "{n}"'}) for n in range(CROWD)]

    answers = await asyncio.gather(*(api.get(f"{path}?{one}") for one in queries))

    assert {one.status for one in answers} == {200}
    assert max(parses.values()) <= 2  # a filter of allocations is compiled twice
