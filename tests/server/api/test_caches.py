"""The caches of encoded records and lists keep nothing that was removed."""

import gc

import pytest

from nodestate.model.allocation import Allocation
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import Job
from nodestate.model.node import Node
from nodestate.planning.garbage import ANY_AGE, plan_garbage
from nodestate.server.api import lists
from nodestate.server.api.replies import Body
from tests.server.api.conftest import NODE_ID
from tests.server.api.following import install_snapshot
from tests.server.api.working import report, run_job, schedule, submit
from tests.steps import finish

KEPT = (Node, Job, Allocation, Evaluation, Body)
HOLDERS = (
    "nodestate.server.api.lists",
    "nodestate.server.api.view",
    "nodestate.server.api.views",
)


def cached(api):
    """Return the records and bodies that the caches lead to."""
    services = api.services
    left = [services.nodes, services.jobs, services.allocations, services.lists]
    found = []
    while left:
        one = left.pop()
        if isinstance(one, KEPT):
            found.append(one)
        elif isinstance(one, dict | list | tuple) or type(one).__module__ in HOLDERS:
            left += gc.get_referents(one)
    return found


async def read_everything(api):
    state = api.replica.state()
    paths = [f"/v1/{name}" for name in ("nodes", "jobs", "allocations", "evaluations")]
    paths += [f"/v1/node/{NODE_ID}", f"/v1/node/{NODE_ID}/allocations"]
    paths += [f"/v1/job/{id_}" for _, id_ in state.jobs]
    paths += [f"/v1/allocation/{id_}" for id_ in state.allocations]
    assert {one.status for one in (await api.get_all(paths)).values()} == {200}


def collect(api):
    work = plan_garbage(api.replica.state(), api.clock.now_ns(), ANY_AGE)
    api.replica.apply(finish(work))


@pytest.mark.parametrize("is_state_new", [False, True])
async def test_a_removed_record_leaves_every_cache(api, is_state_new):
    await api.get("/v1/jobs")
    if is_state_new:
        install_snapshot(api, api)
    await run_job(api, Type="batch")
    await read_everything(api)
    assert {type(one) for one in cached(api)} == set(KEPT)

    report(api, "complete")
    collect(api)
    assert (await api.put(f"/v1/node/{NODE_ID}/purge")).status == 200

    assert cached(api) == []


async def test_a_surviving_record_is_not_encoded_again_after_gc(api, monkeypatch):
    await run_job(api, Type="batch")
    report(api, "complete")
    await submit(api, "stays")
    schedule(api)
    await read_everything(api)
    monkeypatch.setattr(lists, "encode_allocation", None)

    collect(api)

    await read_everything(api)
    assert [one["ID"] for one in (await api.get("/v1/jobs")).json] == ["stays"]


def test_a_dropped_record_frees_its_cache_space():
    cache, record = lists.RecordCache(bytes_max=10), Job()
    first = cache.body(1, lambda: b"12345", record)
    cache.body(2, lambda: b"12345", record)

    cache.drop(2)
    cache.drop(2)
    cache.body(3, lambda: b"12345", record)

    assert cache.body(1, bytes, record) is first


async def test_a_removed_list_entry_frees_its_cache_space(api, monkeypatch):
    await run_job(api, Type="batch")
    report(api, "complete")
    size = len((await api.get("/v1/allocations")).text)
    collect(api)
    monkeypatch.setattr(lists, "ENTRY_BYTES_MAX", size * 3 // 2)

    await submit(api, "next")
    schedule(api)
    await api.get("/v1/allocations")

    # Another removal drops the list and its copy of the table, but not this entry.
    api.services.lists.note_removal("allocations", "another")
    (allocation,) = api.replica.state().allocations.values()
    assert allocation in cached(api)
