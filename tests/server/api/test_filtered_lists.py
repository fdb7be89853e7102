"""Tests that a repeated filter reads only changed records, and that its watchers wake only when
their answer changes.
"""

import asyncio
from urllib.parse import urlencode

import pytest

from nodestate.languages.query.filters import Filter
from nodestate.server.api import kept_filters, lists, views
from nodestate.server.calls import changes
from tests.build import id_of, key
from tests.fsm.acls import put_policies
from tests.server.api.following import (
    RACK_1,
    nodes_path,
    purge,
    put_node,
    register,
    set_closed,
)
from tests.server.api.guarding import IN_TEAM, KINDS
from tests.server.api.restoring import restore, snapshot_of
from tests.server.api.working import placed, report, run_job, still_waits

FLEET = 600


@pytest.fixture
def tested(monkeypatch):
    """The records that filters were tried on."""
    records, matches = [], Filter.matches

    def counting(self, record):
        records.append(record)
        return matches(self, record)

    monkeypatch.setattr(Filter, "matches", counting)
    return records


async def numbers_in(api, **parameters):
    answer = await api.get(nodes_path(**parameters))
    return [int(id_[-12:], 16) for id_ in answer.each("ID")]


@pytest.mark.sweep
@pytest.mark.parametrize("more", [{}, {"fields": "Allocated"}, {"fields": "Name"}])
async def test_a_repeated_filter_looks_only_at_the_nodes_that_changed(
    api, tested, more
):
    register(api, range(FLEET))
    assert await numbers_in(api, filter=RACK_1) == [1, 201, 401]
    register(api, [7], lambda _: "r1")
    register(api, [1], lambda _: "r2")
    await purge(api, 201)
    tested.clear()

    assert await numbers_in(api, filter=RACK_1, **more) == [7, 401]
    assert sorted(one.id for one in tested) == [id_of(1), id_of(7)]


async def test_a_filters_cached_keys_are_not_used_after_a_write(api):
    await put_node(api, 1)
    await numbers_in(api, filter=RACK_1)
    filters, selection = api.services.filters, lists.Selection(filter=RACK_1)
    assert filters.passed(views.NODES, selection) == [key(1)]

    await put_node(api, 2)

    assert filters.passed(views.NODES, selection) is None


async def test_readers_of_a_new_filter_share_one_pass(api, tested):
    register(api, range(FLEET))

    await asyncio.gather(
        *(api.get(nodes_path(filter=RACK_1, fields=one)) for one in ("ID", "Name"))
    )

    assert len(tested) == FLEET


@pytest.mark.slow
@pytest.mark.parametrize("part", [{"per_page": 1}, {"prefix": id_of(1)}])
async def test_a_partial_list_is_scanned_until_its_filter_recurs_and_is_cached(
    api, tested, part
):
    register(api, range(FLEET), lambda _: "r1")
    counts = []
    for _ in range(3):
        tested.clear()
        assert len(await numbers_in(api, filter=RACK_1, **part)) == 1
        counts.append(len(tested))

    assert counts[0] <= lists.SLICE_NODES
    assert counts[1:] == [FLEET, 0]


@pytest.mark.sweep
@pytest.mark.parametrize("picked_max", [10, FLEET])
async def test_a_long_filtered_list_is_correct_whole_reversed_and_paged(
    api, monkeypatch, picked_max
):
    monkeypatch.setattr(lists, "PICKED_ROWS_MAX", picked_max)
    register(api, range(FLEET), lambda number: f"r{number % 2}")
    odd = [*range(1, FLEET, 2)]

    assert await numbers_in(api, filter=RACK_1) == odd
    assert await numbers_in(api, filter=RACK_1, reverse="true") == odd[::-1]
    page = {"per_page": 200, "next_token": id_of(10)}
    assert await numbers_in(api, filter=RACK_1, **page) == odd[5:205]


async def test_the_least_recently_used_filter_is_evicted_at_the_memory_limit(
    api, tested, monkeypatch
):
    each = kept_filters.EMPTY_BYTES + len(RACK_1) + 3 * kept_filters.KEY_BYTES
    monkeypatch.setattr(kept_filters, "FILTER_BYTES_MAX", 2 * each)
    register(api, range(FLEET))
    counts = []
    for rack in (1, 2, 1, 3, 1, 2):
        tested.clear()
        found = await numbers_in(api, filter=f'Meta.rack == "r{rack}"')
        assert found == [rack, rack + 200, rack + 400]
        counts.append(len(tested) // FLEET)

    assert counts == [1, 1, 0, 1, 0, 1]


@pytest.mark.slow
async def test_a_cached_filter_is_rebuilt_when_the_change_log_has_dropped_writes(
    api, monkeypatch
):
    monkeypatch.setattr(changes, "WRITES_MAX", 1)
    register(api, range(FLEET))
    await numbers_in(api, filter=RACK_1)

    register(api, range(FLEET), lambda number: f"r{number}")

    assert await numbers_in(api, filter=RACK_1) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("spare_steps", [-8, 256])
async def test_a_filtered_list_matches_its_index_despite_writes_during_the_scan(
    api, monkeypatch, spare_steps
):
    monkeypatch.setattr(kept_filters, "SPARE_STEPS_MAX", spare_steps)
    monkeypatch.setattr("nodestate.clock.SLICE_S_MAX", 0)
    members = {register(api, range(FLEET), lambda _: "r2"): []}
    reading = asyncio.create_task(api.get(nodes_path(filter=RACK_1)))
    previous = 0
    while not reading.done():
        number = (previous + 251) % FLEET
        index = register(api, [previous, number], {previous: "r2", number: "r1"}.get)
        members[index], previous = [id_of(number)], number
        await asyncio.sleep(0)

    answer = await reading
    assert answer.each("ID") == members[answer.index]
    assert await numbers_in(api, filter=RACK_1) == [previous]


async def test_an_at_index_read_does_not_change_the_cached_filter(api):
    then = await put_node(api, 1)
    await put_node(api, 1, "r2")
    await put_node(api, 2)

    assert await numbers_in(api, filter=RACK_1) == [2]
    assert await numbers_in(api, filter=RACK_1, at_index=then) == [1]
    assert await numbers_in(api, filter=RACK_1) == [2]


# Watchers


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("write", "numbers"),
    [
        (lambda api: set_closed(api, 1), [1]),
        (lambda api: purge(api, 1), []),
        (lambda api: put_node(api, 1, "r2"), []),
        (lambda api: put_node(api, 3), [1, 3]),
    ],
)
async def test_a_watcher_wakes_only_when_its_answer_changes(api, write, numbers):
    await put_node(api, 1)
    index = await put_node(api, 2, "r2")
    await set_closed(api, 2)  # before it asks again

    async def writes():
        await purge(api, 2)
        await still_waits(api)
        await write(api)

    answer = await api.read_during(nodes_path(filter=RACK_1, index=index), writes)

    assert answer.each("ID") == [id_of(one) for one in numbers]
    assert answer.index == api.replica.applied_index()


async def test_a_watcher_of_fields_sleeps_through_changes_of_other_fields(api):
    index = await put_node(api, 1)

    async def writes():
        await set_closed(api, 1)
        await still_waits(api)
        await put_node(api, 1, "r2")

    answer = await api.read_during(nodes_path(fields="Meta.rack", index=index), writes)

    assert answer.each("Meta") == [{"rack": "r2"}]


async def test_a_timed_out_filtered_list_returns_the_tables_index(api):
    index = await put_node(api, 1)
    later = await put_node(api, 2, "r2")

    path = nodes_path(filter=RACK_1, index=index, wait="1s")
    answer = await api.within(2, api.get(path))

    assert (answer.index, answer.each("ID")) == (later, [id_of(1)])


async def test_a_filtered_list_at_index_1_is_answered_at_once(api):
    await put_node(api, 1, "r2")

    assert await numbers_in(api, filter=RACK_1, index=1) == []


async def test_an_index_older_than_the_change_log_is_answered_at_once(api, monkeypatch):
    monkeypatch.setattr(changes, "WRITES_MAX", 1)
    index = await put_node(api, 1)
    await set_closed(api, 1)
    await put_node(api, 2, "r2")

    assert await numbers_in(api, filter=RACK_1, index=index) == [1]


async def test_a_restore_wakes_a_filtered_watcher(api):
    saved, index = snapshot_of(api.replica.state()), await put_node(api, 1)
    path = nodes_path(filter=RACK_1, index=index)

    assert (await api.read_during(path, lambda: restore(api, saved))).json == []


@pytest.mark.parametrize("many", [range(2, 3), range(2, 20)])
async def test_a_watchers_filter_runs_after_and_not_during_the_apply_of_an_entry(
    api, tested, many
):
    index = await put_node(api, 1)

    async def writes():
        register(api, many, lambda _: "r2")
        assert tested == []
        await api.until(lambda: len(tested) == len(many))
        await api.until_waiting(1)
        register(api, many, lambda number: f"r{number - 1}")

    answer = await api.read_during(nodes_path(filter=RACK_1, index=index), writes)

    assert answer.each("ID") == [id_of(1), id_of(2)]


async def test_large_entries_do_not_prolong_a_wait(api):
    path = nodes_path(filter=RACK_1, index=await put_node(api, 1), wait="1s")
    reading = asyncio.create_task(api.get(path))
    for turn in range(6):
        await api.until(lambda: reading.done() or api.services.waiting_count == 1)
        await api.clock.step(0.3)
        register(api, range(2, 20), lambda _, turn=turn: f"other{turn}")

    await api.until(reading.done)


# Allocations


def allocations_path(**parameters):
    return f"/v1/allocations?{urlencode(parameters)}"


@pytest.mark.parametrize(
    "asked", [{"filter": 'ClientStatus == "failed"'}, {"fields": "Allocated,Name"}]
)
async def test_a_watcher_of_allocations_wakes_only_when_its_answer_changes(api, asked):
    await run_job(api)
    first = await api.get(allocations_path(**asked))

    async def writes():
        report(api, "running")
        await still_waits(api)
        report(api, "failed")
        await run_job(api, "other")

    path = allocations_path(index=first.index, **asked)
    answer = await api.read_during(path, writes)

    assert placed(api)
    assert answer.json != first.json


async def test_a_cached_filter_shows_each_token_only_its_namespaces(guarded):
    asked = {"namespace": "*", "filter": 'DesiredStatus == "run"'}
    secret, api = guarded.may(team=IN_TEAM), guarded.api
    everything = await guarded.get(allocations_path(**asked), KINDS["management"])
    own = await guarded.get(allocations_path(**asked), secret)
    assert set(everything.each("Namespace")) == {"default", "team"}
    assert set(own.each("Namespace")) == {"team"}

    async def writes():
        await guarded.run_job("hidden")
        await still_waits(api)
        name = next(one for one in api.replica.state().acl_policies if "team" in one)
        guarded.apply(put_policies(**{name: IN_TEAM.replace("team", "default")}))

    path = allocations_path(index=own.index, **asked)
    answer = await api.read_during(path, writes, {"X-Nomad-Token": secret})

    assert set(answer.each("Namespace")) == {"default"}


@pytest.mark.slow
@pytest.mark.parametrize("changed", ["team", "default"])
async def test_watchers_with_different_rights_are_woken_separately(guarded, changed):
    api = guarded.api
    secrets = {
        "team": guarded.may(team=IN_TEAM),
        "default": guarded.may(default=IN_TEAM.replace("team", "default")),
    }
    asked = {"namespace": "*", "filter": 'JobID == "new"'}
    # The newer token's index, since a reader whose token is newer than its index does not wait.
    first = await guarded.get(allocations_path(**asked), secrets["default"])
    path = allocations_path(index=first.index, wait="1s", **asked)
    readings = {
        namespace: asyncio.create_task(guarded.get(path, secret))
        for namespace, secret in secrets.items()
    }
    await api.until_waiting(2)

    await guarded.run_job("new", changed)
    concerned = readings.pop(changed)
    await api.until(concerned.done)

    assert set(concerned.result().each("Namespace")) == {changed}
    (unconcerned,) = readings.values()
    await still_waits(api)
    await api.pass_time(unconcerned, 2)
    assert (await unconcerned).json == []


@pytest.mark.sweep
@pytest.mark.parametrize("namespace", ["team", "*"])
@pytest.mark.parametrize("part", [{}, {"per_page": 5}, {"fields": "Name"}])
async def test_a_filter_never_runs_on_an_allocation_that_its_caller_may_not_see(
    guarded, tested, namespace, part
):
    """The time that a filter takes would tell the caller what it has matched."""
    asked = {"namespace": namespace, "filter": 'JobID matches "^hid"', **part}
    secret, api = guarded.may(team=IN_TEAM), guarded.api
    await guarded.get(allocations_path(**asked), secret)
    first = await guarded.get(allocations_path(**asked), secret)
    waiting = allocations_path(index=first.index, wait="1s", **asked)
    reading = asyncio.create_task(guarded.get(waiting, secret))
    await api.until_waiting()

    await guarded.run_job("hidden")
    await api.pass_time(reading, 2)

    assert (await reading).json == []
    assert {one.namespace for one in tested} == {"team"}


async def test_an_allocation_filter_is_cached_for_a_management_token(guarded, tested):
    path = allocations_path(namespace="*", filter='DesiredStatus == "run"')
    first = await guarded.get(path, KINDS["management"])
    tested.clear()

    assert (await guarded.get(path, KINDS["management"])).json == first.json
    assert tested == []
