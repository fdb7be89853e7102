"""Tests that every cache is reset when the state is replaced, or when the cache has
raised an error.
"""

import asyncio
from types import SimpleNamespace

import pytest

from nodestate.fsm.state import NODES, VARIABLES
from nodestate.fsm.tables import Change
from nodestate.model.node import OWN_BUILD, Node
from nodestate.server.api import views
from nodestate.server.api.call import HttpBackend
from nodestate.server.api.lists import Selection
from nodestate.server.calls.changes import ChangeLogs, Feeds, Interest, RecentChanges
from nodestate.server.calls.forgotten import ForgottenNodes
from nodestate.watches.watch import table_key
from tests.build import id_of, key
from tests.fsm.states import full_state
from tests.server.api.following import (
    RACK_1,
    Cache,
    install_snapshot,
    is_partial,
    nodes_path,
    put_node,
)
from tests.server.api.restoring import restore, snapshot_of
from tests.waiting import DEADLINE_S

ANY_VARIABLE = Interest(VARIABLES, table_key(VARIABLES))


async def fill_caches(api):
    """Return for each class of observer a function that says whether it still remembers."""
    services = api.services
    services.recent_changes.has_news(ANY_VARIABLE, None, 0)
    before = await put_node(api, 1)
    await put_node(api, 2)
    await api.put("/v1/var/first", {"Items": {"a": "b"}})
    await api.get(nodes_path(filter=RACK_1))
    cursor = services.feeds.of(key(1)).cursor
    lists = services.lists
    purged = Node(attributes={"nomad.version": OWN_BUILD})
    services.forgotten.note(Change(NODES, key(9), purged, None))
    uninteresting = Interest(VARIABLES, (VARIABLES, "other"))
    return {
        ChangeLogs: lambda: services.change_logs.since(NODES, before) is not None,
        RecentChanges: lambda: (
            not services.recent_changes.has_news(uninteresting, None, before)
        ),
        Feeds: lambda: services.feeds.of(key(1)).cursor == cursor,
        ForgottenNodes: lambda: services.forgotten.was_closed(key(9)) is not None,
        HttpBackend: lambda: services.lists is lists,
    }


def remembering(caches):
    return {kind for kind, remembers in caches.items() if remembers()}


@pytest.mark.parametrize("how", ["restore", "install"])
async def test_a_restore_and_an_install_reset_every_observer(api, how):
    caches = await fill_caches(api)
    observers = api.replica._observers._observers
    assert remembering(caches) == set(map(type, observers))
    generation = api.replica.state().generation

    if how == "restore":
        assert (await restore(api, snapshot_of(api.replica.state()))).status == 200
    else:
        install_snapshot(api, api)

    assert remembering(caches) == set()
    assert api.services.filters.passed(views.NODES, Selection(filter=RACK_1)) is None
    assert api.replica.state().generation == generation + 1
    index = await put_node(api, 3)
    assert [*api.services.change_logs.since(NODES, index - 1)] == [key(3)]


async def test_a_replaced_state_is_no_longer_observed(api):
    old = api.replica.state()
    callback_count = len(old.on_change)

    install_snapshot(api, api)

    assert len(old.on_change) == callback_count - 1


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [ChangeLogs, RecentChanges, Feeds, HttpBackend])
async def test_a_cache_that_raises_is_reset_and_the_other_caches_are_kept(
    api, monkeypatch, kind
):
    caches = await fill_caches(api)

    with monkeypatch.context() as patch:
        patch.setattr(kind, "note", lambda *_: 1 / 0)
        await put_node(api, 3)

    assert remembering(caches) == caches.keys() - {kind}
    assert (await api.get("/v1/nodes")).each("ID") == [id_of(n) for n in (1, 2, 3)]


async def test_a_cursor_reader_gets_the_whole_list_when_the_change_log_has_failed(
    api, monkeypatch
):
    await put_node(api, 1)
    cache = Cache()
    await cache.update(api)
    monkeypatch.setattr(ChangeLogs, "note", lambda *_: 1 / 0)

    answer = await api.read_during(cache.path(wait="9s"), lambda: put_node(api, 2))

    assert (is_partial(answer), answer.each("ID")) == (False, [id_of(1), id_of(2)])


async def test_a_cache_that_raises_wakes_the_readers_that_it_may_have_missed(
    api, monkeypatch
):
    monkeypatch.setattr(Feeds, "note", lambda *_: 1 / 0)
    with api.replica.watch.waiter(("not touched",)) as waiter:
        await put_node(api, 1)

        await asyncio.wait_for(waiter.wait_until_woken(), DEADLINE_S)


async def test_a_read_of_the_past_leaves_the_caches_of_the_present_alone(api):
    caches = await fill_caches(api)

    past = await api.get(nodes_path(at_index=api.replica.applied_index() - 1))

    assert past.status == 200
    assert remembering(caches) == caches.keys()


def test_a_feeds_index_follows_the_lowest_table_index_without_a_restore():
    state = full_state()
    node_key = next(iter(state.allocations.values())).node_key
    feeds = Feeds(SimpleNamespace(new_id=lambda: "feed"))
    feeds.reset(state)
    later = feeds.index(node_key) + 1000

    # Every table is written, but none of this node's allocations.
    state.indexes.update({one.name: later for one in state.tables if one.has_index})

    assert feeds.index(node_key) == state.node_allocations_index(node_key) == later
