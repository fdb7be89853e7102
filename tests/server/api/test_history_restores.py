"""Tests that a single record's history lists the restores that may have changed the record."""

import asyncio

import pytest

from nodestate.history import reading, recorder, restores
from nodestate.model.text import format_rfc3339
from tests.build import job
from tests.fsm.acls import uuid
from tests.fsm.entries import Log
from tests.fsm.work import register_job
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID
from tests.server.api.guarding import IN_TEAM, KINDS
from tests.server.api.histories import CLOSE, OPEN, entries, set_node, write_down
from tests.server.api.restoring import SNAPSHOT, restore, snapshot_of
from tests.server.api.working import add_node, run_job

OF_NODE = f"{NODE_PATH}/history"


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(recorder, "CHUNK_CHANGES", 4)


async def restore_now(api):
    """Restore the present state, and return the restore's index."""
    return (await restore(api, snapshot_of(api.replica.state()))).index


async def listed(api, path, secret=None):
    answer = await api.get(path, secret and {"X-Nomad-Token": secret})
    assert answer.status == 200, answer.text
    return [one["Index"] for one in answer.json["Restores"]]


@pytest.mark.parametrize("is_written", [False, True])
async def test_a_records_history_lists_a_restore_separately_and_keeps_its_entries(
    api, is_written
):
    await add_node(api)
    saved = snapshot_of(api.replica.state())
    await set_node(api, CLOSE)
    before = await entries(api, path=OF_NODE)
    await api.clock.step(60)

    restored = await restore(api, saved, X_Nodestate_Reason="undo")
    if is_written:
        await write_down(api)

    page = (await api.get(OF_NODE)).json
    assert page["Entries"] == before
    assert page["Restores"] == [
        {
            "Index": restored.index,
            "Time": format_rfc3339(api.clock.now_ns()),
            "Actor": "anonymous",
            "ActorName": "",
            "Reason": "undo",
        }
    ]


async def test_every_route_for_a_single_records_history_lists_restores(api):
    await run_job(api)
    state = api.replica.state()
    allocation, evaluation = (
        next(iter(state.allocations)),
        next(iter(state.evaluations)),
    )
    index = await restore_now(api)

    for path in (
        "/v1/job/web/history",
        f"/v1/allocation/{allocation}/history",
        f"/v1/evaluation/{evaluation}/history",
        f"/v1/history?kind=node&id={NODE_ID}",
        "/v1/history?kind=node&name=alpha",
        "/v1/history?kind=job,deployment&name=web",
    ):
        assert await listed(api, path) == [index], path


async def test_a_broad_history_lists_only_the_restores_that_it_hides(api):
    await add_node(api)
    index = await restore_now(api)

    assert await listed(api, "/v1/history?kind=node") == [index]
    for query in (
        "",
        "kind=job",
        f"kind=node&after_index={index}",
        f"kind=node&id={OTHER_ID}",
        "kind=node&name=nobody",
        "kind=leader&id=server1",
    ):
        assert await listed(api, f"/v1/history?{query}") == [], query


async def test_every_page_lists_the_restores_since_the_records_first_entry(api):
    await restore_now(api)
    await add_node(api)
    first = await restore_now(api)
    closed = await set_node(api, CLOSE)
    second = await restore_now(api)
    await set_node(api, OPEN)

    for query in (
        "",
        "per_page=1",
        f"next_token={closed.index}",
        f"after_index={second}",
        "by=nobody&text=nothing",
    ):
        assert await listed(api, f"{OF_NODE}?{query}") == [second, first], query


async def test_since_and_until_select_restores(api):
    await add_node(api)
    first = await restore_now(api)
    await api.clock.step(60)
    between = format_rfc3339(api.clock.now_ns())
    await api.clock.step(60)
    second = await restore_now(api)

    assert await listed(api, f"{OF_NODE}?since={between}") == [second]
    assert await listed(api, f"{OF_NODE}?until={between}") == [first]


async def test_only_the_newest_restores_are_listed(api, monkeypatch):
    monkeypatch.setattr(restores, "RESTORES_MAX", 2)
    await add_node(api)
    _, second, third = [await restore_now(api) for _ in range(3)]

    assert await listed(api, OF_NODE) == [third, second]


async def test_a_record_that_a_restore_has_removed_lists_the_restore(api):
    empty = snapshot_of(api.replica.state())
    await add_node(api)

    restored = await restore(api, empty)

    assert await listed(api, OF_NODE) == [restored.index]


@pytest.mark.parametrize("path", ["/v1/job/web/history", "/v1/history?name=web"])
async def test_a_record_that_a_restore_has_brought_lists_the_restore(api, path):
    other = Log(register_job(job("web", name="web")))

    restored = await restore(api, snapshot_of(other.state))

    assert (await api.get(path)).json["Entries"] == []
    assert await listed(api, path) == [restored.index]
    await api.ask("DELETE", "/v1/job/web")
    assert await listed(api, "/v1/job/web/history") == [restored.index]


async def test_a_search_that_runs_out_of_time_hides_no_restore(api, monkeypatch):
    index = await restore_now(api)
    await add_node(api)
    monkeypatch.setattr(reading, "SEARCH_S_MAX", -1)

    assert await listed(api, "/v1/history?kind=node&name=alpha") == [index]


async def test_a_restore_ends_the_wait_for_a_records_history(api):
    await add_node(api)
    index = (await api.get(OF_NODE)).index
    path = f"{OF_NODE}?index={index}&after_index={index}&wait=300s"
    waiting = asyncio.create_task(listed(api, path))
    await api.until_waiting(1)

    restored = await restore_now(api)

    assert await waiting == [restored]


# Permissions


async def restore_as_manager(guarded):
    content = snapshot_of(guarded.api.replica.state())
    manager = KINDS["management"]
    return (
        await guarded.put(SNAPSHOT, manager, content, X_Nodestate_Reason="undo")
    ).index


async def test_the_actor_of_a_restore_is_shown_only_with_operator_read(guarded):
    of_nodes = guarded.may(nodes='node { policy = "read" }')
    await restore_as_manager(guarded)

    (shown,) = (await guarded.get(OF_NODE, KINDS["read"])).json["Restores"]
    (bare,) = (await guarded.get(OF_NODE, of_nodes)).json["Restores"]

    assert (shown["Actor"], shown["ActorName"], shown["Reason"]) == (
        uuid(6),
        "token-6",
        "undo",
    )
    assert bare == shown | {"Actor": "", "ActorName": "", "Reason": ""}


async def test_restores_do_not_betray_a_record_that_the_token_may_not_read(guarded):
    in_team = guarded.may(team=IN_TEAM)
    index = await restore_as_manager(guarded)

    for query, expected in (
        ("kind=job&id=web", []),
        ("kind=job&name=web", []),
        (f"kind=node&id={NODE_ID}", []),
        ("kind=job&id=team-web&namespace=team", [index]),
    ):
        assert await listed(guarded.api, f"/v1/history?{query}", in_team) == expected


async def test_a_token_that_sees_no_entry_learns_of_no_restore(guarded):
    of_nodes = guarded.may(nodes='node { policy = "read" }')
    nothing = guarded.may(nothing='node { policy = "deny" }')
    await guarded.put(f"{NODE_PATH}/eligibility", KINDS["management"], CLOSE)
    index = await restore_as_manager(guarded)
    follow = f"/v1/history?after_index={index - 1}"

    assert await listed(guarded.api, follow, of_nodes) == [index]
    for secret in (nothing, None):
        assert await listed(guarded.api, follow, secret) == []
        assert await listed(guarded.api, f"{follow}&kind=node", secret) == []
