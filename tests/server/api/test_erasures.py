"""Tests erasing a job's history over HTTP: what is removed, what stays, and what
the answer says.
"""

import asyncio
from contextlib import asynccontextmanager

import pytest

from nodestate.history.kinds import KINDS
from nodestate.model.command import CollectGarbage
from tests.history.test_erasing import PASSWORD, has_password
from tests.runner import sweeps
from tests.server.api.conftest import NODE_PATH
from tests.server.api.histories import entries, write_down
from tests.server.api.streaming import streaming
from tests.server.api.test_past import Witness
from tests.server.api.working import add_node, report, schedule, submit

PATH = "/v1/history/erasures"
LEAKING = {"Type": "batch", "ParameterizedJob": {}, "Meta": {"a": PASSWORD}}


async def purge_all(api, *job_ids):
    for job_id in job_ids:
        await api.ask("DELETE", f"/v1/job/{job_id}?purge=true")
    schedule(api)
    report(api, "complete")
    schedule(api)
    state = api.replica.state()
    own = [
        tuple(id_ for id_, one in table.items() if one.job_id in job_ids)
        for table in (state.allocations, state.evaluations)
    ]
    api.replica.apply(
        CollectGarbage(at_ns=1, allocation_ids=own[0], evaluation_ids=own[1])
    )


async def leak(api):
    """Have `web` run with a password, as a service and by a child; return the child."""
    await submit(api, Meta={"a": PASSWORD})
    schedule(api)
    await submit(api, Meta={"a": f"{PASSWORD}!"})
    schedule(api)
    await purge_all(api, "web")
    await submit(api, **LEAKING)
    child = (await api.put("/v1/job/web/dispatch", {})).json["DispatchedJobID"]
    schedule(api)
    return child


@asynccontextmanager
async def writing_behind(api):
    task = asyncio.create_task(api.replica.history.write_behind())
    try:
        yield
    finally:
        task.cancel()


async def finish(api):
    async with writing_behind(api):
        await api.until(lambda: api.replica.history.file.erased_index)


async def check_gone(api, first, child, allocation_ids):
    paths = ["jobs", "allocations", "evaluations", "deployments", "job/web"]
    paths += ["job/web/versions", f"job/{child}", f"{NODE_PATH[4:]}/allocations"]
    paths += [f"allocation/{one}" for one in allocation_ids]
    for index in sweeps.sliced(range(api.replica.applied_index(), first - 1, -1)):
        asked = (
            *(f"/v1/{one}?at_index={index}" for one in paths),
            f"/v1/history/diff?from_index={index}&kind=-erasure",
            f"/v1/history/diff?from_index={first}&to_index={index}&kind=-erasure",
        )
        for path, answer in (await api.get_all(asked)).items():
            assert answer.status in {200, 404}, path
            for text in (PASSWORD, '"web"', child, *allocation_ids):
                assert answer.status == 404 or text not in answer.text, path
    found = await entries(api, "per_page=200")
    named = {
        (one["Kind"], one["ID"], one["Name"]) for e in found for one in e["Changes"]
    }
    assert {
        kind for kind, *names in named if {"web", "web.grp[0]", child} & {*names}
    } == {"erasure"}


@pytest.mark.slow
@pytest.mark.parametrize("place", ["memory", "file", "file of 0.2.0"])
async def test_an_erasure_removes_a_jobs_and_its_childrens_history_and_no_other(
    api, monkeypatch, place
):
    await add_node(api)
    first = api.replica.applied_index()
    others = ("web.api", "webs", "we")
    witness = Witness(
        api, [f"/v1/job/{one}{part}" for one in others for part in ("", "/versions")]
    )
    for other in others:
        await submit(api, other, Meta={"a": "1"})
        schedule(api)
    await witness.look()
    child = await leak(api)
    state = api.replica.state()
    ids = [id_ for id_, one in state.allocations.items() if one.job_id == child]
    theirs = {*state.allocations} - {*ids}
    assert min(len(ids), len(theirs)) > 0
    await purge_all(api, "web", child, *others)
    if place != "memory":
        with monkeypatch.context() as patch:
            for kind in KINDS.values() if place != "file" else ():
                patch.setitem(vars(kind), "has_job_ids", value=False)
            await write_down(api)
    told = [await entries(api, path=f"/v1/allocation/{one}/history") for one in theirs]

    reason = {"X-Nodestate-Reason": "leaked"}
    answer = await api.ask("PUT", PATH, {"JobID": "web"}, reason)

    assert answer.json["Unfinished"]["server1"] == "it is still erasing"
    await check_gone(api, first, child, ids)
    await finish(api)
    await check_gone(api, first, child, ids)
    assert "server1" not in (await api.get(PATH)).json["Unfinished"]
    await write_down(api)
    assert not has_password(api.replica.history.file._connection.serialize())
    for (path, index), (status, _, body) in witness.seen.items():
        then = await api.get(f"{path}?at_index={index}")
        assert (then.status, then.body) == (status, body)
    assert told == [
        await entries(api, path=f"/v1/allocation/{one}/history") for one in theirs
    ]
    (entry,) = await entries(api, path="/v1/job/web/history")
    assert (entry["Index"], entry["Operation"], entry["Reason"]) == (
        answer.index,
        "job.erase",
        "leaked",
    )


async def test_an_erasure_is_refused_until_the_job_and_its_children_are_purged(api):
    await add_node(api)
    child = await leak(api)
    await submit(api, **LEAKING | {"Meta": {"a": "changed"}})

    for purged, left in (("web", 'job "web"'), (child, child)):
        answer = await api.put(PATH, {"JobID": "web"})
        assert (answer.status, left in answer.text) == (409, True), answer.text
        await purge_all(api, purged)

    assert (await api.put(PATH, {"JobID": "web"})).status == 200


async def test_an_erasure_keeps_the_current_and_later_versions_of_a_reregistered_job(
    api,
):
    await submit(api, Meta={"a": PASSWORD})
    await purge_all(api, "web")
    await submit(api, Meta={"a": "clean"})
    before = api.replica.applied_index()

    erased = await api.put(PATH, {"JobID": "web"})
    await submit(api, Meta={"a": "later"})

    assert (await api.get(f"/v1/job/web?at_index={before}")).status == 404
    then = await api.get(f"/v1/job/web?at_index={erased.index}")
    assert then.json["Meta"] == {"a": "clean"}
    found = await entries(api, path="/v1/job/web/history")
    assert [one["Operation"] for one in found] == ["job.register", "job.erase"]


async def test_an_erasure_spares_the_same_job_id_in_another_namespace(api):
    await submit(api)
    index = api.replica.applied_index()
    await purge_all(api, "web")

    await api.put(f"{PATH}?namespace=other", {"JobID": "web"})

    assert (await api.get(f"/v1/job/web?at_index={index}")).status == 200


async def test_an_event_stream_does_not_replay_an_erased_jobs_events(api):
    await submit(api, Meta={"a": PASSWORD})
    await purge_all(api, "web")
    await api.put(PATH, {"JobID": "web"})
    await submit(api, "other")

    async with streaming(api, "index=1") as stream:
        assert "Gap" in await stream.line()
        assert (await stream.events())[0]["Key"] == "other"


@pytest.mark.parametrize("body", [{}, {"JobID": 1}, {"JobID": "a" * 5000}])
async def test_a_bad_job_id_is_refused(api, body):
    assert (await api.put(PATH, body)).status == 400
    assert api.proposer.commands == []


async def test_a_finished_erasure_does_not_make_a_later_erasure_look_finished(api):
    await api.put(PATH, {"JobID": "first"})
    await finish(api)

    answer = await api.put(PATH, {"JobID": "second"})

    assert answer.json["Unfinished"]["server1"] == "it is still erasing"


async def test_an_erasure_applies_to_the_namespace_in_its_body(api):
    await api.put(PATH, {"JobID": "web", "Namespace": "blue"})

    assert [*api.replica.state().erasures] == [("blue", "web")]


async def test_an_erasure_replayed_by_its_idempotency_key_erases_no_more(api):
    asked = "PUT", PATH, {"JobID": "web"}, {"Idempotency-Key": "once"}

    first, again = await api.ask(*asked), await api.ask(*asked)

    assert again.headers["idempotency-replayed"] == "true"
    (erasure,) = api.replica.state().erasures.values()
    assert erasure.modify_index == first.json["Index"] == again.json["Index"]


async def test_a_blocking_filter_cannot_probe_erased_allocations(api):
    await add_node(api)
    await submit(api)
    schedule(api)
    path = "/v1/allocations?filter=JobID%3D%3D{}&wait=1s&index={}".format
    index = api.replica.state().indexes["allocations"]
    await api.within(2, api.get(path("other", index)))
    await purge_all(api, "web")

    assert (await api.put(PATH, {"JobID": "web"})).status == 200

    assert api.services.change_logs.since("allocations", index) is None
    # A wrong guess is answered as soon as a right one.
    assert (await api.get(path("other", index))).json == []
