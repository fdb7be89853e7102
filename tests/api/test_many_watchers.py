"""Many readers of lists and one entry with many changes: they share the work, or take turns."""

import asyncio

import pytest

from nodestate.api.list_changes import ListChanges
from nodestate.api.lists import SLICE_NODES
from tests.api.following import RACK_1, Cache, nodes_path, put_node
from tests.api.test_filtered_lists import register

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


async def test_equal_watchers_share_one_look_at_a_large_entry(api, sifted):
    path = nodes_path(filter=RACK_1, index=await put_node(api, 1))
    readings = await waiting_for(api, [path] * READERS)

    register(api, MANY, lambda _: "r2")
    await api.until(lambda: sifted and api.services.waiting_count == READERS)

    assert len(sifted) == len(MANY)
    await put_node(api, MANY.stop)
    assert [len(one.json) for one in await readings] == [2] * READERS


async def test_equal_followers_share_the_work_of_a_large_entry(api, sifted):
    cache = Cache()
    await cache.update(api)
    readings = await waiting_for(api, [cache.path(wait="9s")] * READERS)

    register(api, MANY)

    assert [len(one.json) for one in await readings] == [len(MANY)] * READERS
    assert len(sifted) <= 2 * len(MANY)


async def test_other_watchers_hold_a_large_entrys_rows_one_at_a_time(api, sifted):
    index = await put_node(api, 1)
    paths = [nodes_path(filter=f'Meta.rack == "r{n}"', index=index) for n in (1, 2)]
    readings = await waiting_for(api, paths)

    register(api, MANY, lambda _: "r2")
    await api.until(lambda: sifted and api.services.waiting_count == 1)
    await api.until(lambda: len(sifted) == 2 * len(MANY))

    assert len({*sifted[: len(MANY)]}) == 1
    index = await put_node(api, MANY.stop)
    first, second = await readings
    assert (first.index, len(first.json)) == (index, 2)
    assert len(second.json) == len(MANY)


async def test_a_few_changes_do_not_queue_behind_many(api):
    cache = Cache()
    await cache.update(api)
    register(api, range(SLICE_NODES))

    async with api.services.change_logs.sifting:
        reading = asyncio.create_task(cache.update(api))
        await api.until(reading.done)

    assert len(cache.entries) == SLICE_NODES


async def test_a_watcher_of_usage_checks_a_large_entry_later_too(api, sifted):
    path = nodes_path(fields="Allocated", index=await put_node(api, 1))
    readings = await waiting_for(api, [path])

    register(api, MANY)

    assert sifted == []
    assert len((await readings)[0].json) == 1 + len(MANY)
