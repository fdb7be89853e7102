"""Tests how evaluations are counted, deleted, and read with their related evaluations over HTTP."""

from urllib.parse import quote

import pytest

from nodestate.client import ONCE, Client
from nodestate.fsm.evaluations import BROKER_IS_ENABLED
from nodestate.server.api.endpoints import allocations as routes
from tests.build import group_body
from tests.fakes import lose_leader_after
from tests.server.api.conftest import UNKNOWN_ID
from tests.server.api.working import evaluations, report, run_job, schedule, submit

PENDING = 'Status == "pending"'


async def pause(api, *, is_paused=True):
    body = {"SchedulerAlgorithm": "binpack", "PauseEvalBroker": is_paused}
    assert (await api.put("/v1/operator/scheduler/configuration", body)).status == 200


async def delete(api, headers=None, **body):
    return await api.ask("DELETE", "/v1/evaluations", body, headers)


async def count(api, query=""):
    return (await api.get(f"/v1/evaluations/count?{query}")).json["Count"]


async def test_evaluations_are_counted_as_they_would_be_listed(api):
    await run_job(api)
    await submit(api, "db")
    await submit(api, "db", Namespace="other")

    assert await count(api) == 2
    assert await count(api, "namespace=*") == 3
    assert await count(api, f"filter={quote(PENDING)}") == 1
    assert await count(api, f"prefix={evaluations(api)[0].id}") == 1
    assert await count(api, "job=db&namespace=*") == 2
    assert await count(api, "status=pending&namespace=*") == 2


async def test_a_blocking_evaluation_count_wakes_on_a_new_evaluation(api):
    index = (await submit(api)).index

    answer = await api.read_during(
        f"/v1/evaluations/count?index={index}", lambda: submit(api, "db")
    )

    assert (answer.json["Count"], answer.json["Index"]) == (2, answer.index)


async def test_an_evaluation_is_deleted_only_while_the_broker_is_paused(api):
    id_ = (await submit(api)).json["EvalID"]

    refused = await delete(api, EvalIDs=[id_])
    assert (refused.status, refused.text) == (409, BROKER_IS_ENABLED)
    assert (await delete(api, Filter='JobID == "none"')).text == BROKER_IS_ENABLED

    await pause(api)
    assert (await delete(api, EvalIDs=[id_, id_.upper()])).json["Count"] == 1
    assert (await api.get(f"/v1/evaluation/{id_}")).status == 404


async def test_one_unknown_or_in_use_evaluation_id_fails_the_whole_deletion(api):
    await run_job(api)
    report(api, "running")
    (used,) = evaluations(api)
    spare = (await submit(api, "db")).json["EvalID"]
    await pause(api)

    unknown = await delete(api, EvalIDs=[spare, UNKNOWN_ID])
    in_use = await delete(api, EvalIDs=[spare, used.id])

    assert (unknown.status, unknown.text) == (404, "eval not found")
    assert (in_use.status, in_use.text) == (
        409,
        f"eval {used.id} is not safe to delete",
    )
    assert await count(api) == 2
    await api.ask("DELETE", "/v1/job/web")
    assert (await delete(api, EvalIDs=[used.id])).status == 200


@pytest.mark.parametrize(
    "body",
    [
        {},
        {"EvalIDs": [UNKNOWN_ID], "Filter": PENDING},
        {"EvalIDs": ["abc"]},
        {"EvalIDs": [UNKNOWN_ID] * (routes.DELETED_IDS_MAX + 1)},
        {"Filter": "Colour == red"},
    ],
)
async def test_a_wrong_request_to_delete_is_refused(api, body):
    await pause(api)

    assert (await delete(api, **body)).status == 400


async def test_a_filter_deletes_in_batches_and_skips_what_is_in_use(api, monkeypatch):
    monkeypatch.setattr(routes, "DELETED_BATCH", 2)
    await run_job(api)
    report(api, "running")
    for number in range(5):
        await submit(api, "db", Namespace=f"team{number}")
    await pause(api)
    key = {"Idempotency-Key": "once"}

    answer = await delete(api, key, Filter="Priority == 50")

    assert answer.json["Count"] == 5
    assert await count(api, "namespace=*") == len(evaluations(api)) == 1

    for _ in range(5):
        await submit(api, "db")
    repeated = await delete(api, key, Filter="Priority == 50")
    assert (repeated.index, await count(api)) == (answer.index, 6)


@pytest.mark.parametrize(("namespace", "left"), [("staging", 1), ("*", 0), ("", 0)])
async def test_a_filter_deletes_only_in_the_namespace_that_is_named(
    api, namespace, left
):
    for name in ("staging", "prod"):
        await submit(api, "db", Namespace=name)
    await pause(api)

    path = f"/v1/evaluations?namespace={namespace}"
    await api.ask("DELETE", path, {"Filter": "Priority == 50"})

    assert await count(api, "namespace=prod") == len(evaluations(api, "db")) == left


@pytest.mark.parametrize(("batches", "status"), [(0, 503), (1, 504), (2, 504)])
async def test_an_evaluation_deletion_that_loses_the_leader_after_a_batch_is_504_not_503(
    api, monkeypatch, batches, status
):
    monkeypatch.setattr(routes, "DELETED_BATCH", 1)
    for number in range(3):
        await submit(api, "db", Namespace=f"team{number}")
    await pause(api)
    lose_leader_after(monkeypatch, batches)

    answer = await delete(api, Filter="Priority == 50")

    assert (answer.status, await count(api, "namespace=*")) == (status, 3 - batches)


async def test_related_evaluations_are_shown_on_request(api):
    await run_job(api, TaskGroups=[group_body(Count=99)])
    first, blocked = evaluations(api)
    path = f"/v1/evaluation/{first.id}"

    plain, full = await api.get(path), await api.get(f"{path}?related=true")

    (related,) = full.json["RelatedEvals"]
    assert (related["ID"], related["Status"]) == (blocked.id, "blocked")
    assert full.json == plain.json | {"RelatedEvals": [related]}
    assert "RelatedEvals" not in plain.json

    async def shrink():
        await submit(api)
        schedule(api)

    woken = await api.read_during(f"{path}?related=true&index={full.index}", shrink)
    assert woken.index > full.index


async def test_the_client_counts_deletes_and_reads_related_evaluations(api):
    await run_job(api, TaskGroups=[group_body(Count=99)])
    first, blocked = evaluations(api)
    await submit(api, "db")
    await pause(api)

    async with Client(f"127.0.0.1:{api.port}", retries=ONCE) as client:
        found = await client.evaluations.with_related(blocked.id)
        assert [one.id for one in found.related_evals] == [first.id]
        assert (await client.evaluations.delete(blocked.id)).count == 1
        assert (await client.evaluations.delete(filter=PENDING)).count == 1
        assert (await client.evaluations.count()).count == 1
