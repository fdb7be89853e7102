"""Evaluations over HTTP: all of them, and one."""

import pytest

from nodestate.fsm.state import EVALUATIONS
from tests.api.working import add_node, evaluations, schedule, still_waits, submit


@pytest.fixture
async def working(api):
    """Two jobs that were looked at, and one that fits nowhere."""
    await add_node(api)
    for id_ in ("web", "api", "big"):
        await submit(api, id_, Datacenters=["none"] if id_ == "big" else ["dc1"])
    schedule(api)
    return api


def table_index(api):
    return api.replica.state().table_index(EVALUATIONS)


def all_ids(api):
    """Return the ids in the order of creation."""
    known = api.replica.state().evaluations.values()
    return [one.id for one in sorted(known, key=lambda one: (one.create_index, one.id))]


async def test_the_list_has_all_in_full_by_creation(working):
    answer = await working.get("/v1/evaluations")

    assert answer.each("ID") == all_ids(working)
    assert {one["Status"] for one in answer.json} == {"complete", "blocked"}
    # Every key, whatever its value.
    assert all(one["DeploymentID"] == "" for one in answer.json)
    assert answer.index == table_index(working)


@pytest.mark.parametrize(
    ("query", "jobs"),
    [
        ("status=blocked", ["big"]),
        ("job=web", ["web"]),
        ("job=big&status=complete", ["big"]),
        ("job=web&status=blocked", []),
        ('filter=TriggeredBy=="queued-allocs"', ["big"]),
        ('status=blocked&filter=JobID=="web"', []),
        ("namespace=none", []),
    ],
)
async def test_some_can_be_asked_for(working, query, jobs):
    answer = await working.get(f"/v1/evaluations?{query}")

    assert answer.status == 200
    assert answer.each("JobID") == jobs


async def test_a_prefix_and_pages_are_parts_of_the_list(working):
    first, second, *_ = ids = all_ids(working)
    prefix = first.replace("-", "")[:10]

    page = await working.get("/v1/evaluations?per_page=1")
    token = page.headers["x-nomad-nexttoken"]
    rest = await working.get(f"/v1/evaluations?next_token={token}&pretty")
    found = await working.get(f"/v1/evaluations?prefix={prefix}")

    assert page.each("ID") == [first]
    created = working.replica.state().evaluations[second].create_index
    assert token == f"{created}.{second}"
    assert rest.each("ID") == ids[1:]
    assert rest.body.startswith(b"[\n    {\n")
    assert found.each("ID") == [first]


@pytest.mark.parametrize("reverse", ["", "&reverse=true"])
async def test_pages_go_on_though_the_next_one_was_removed(working, reverse):
    ids = all_ids(working)[:: -1 if reverse else 1]
    whole = await working.get(f"/v1/evaluations?{reverse}")
    first = await working.get(f"/v1/evaluations?per_page=1{reverse}")
    state = working.replica.state()
    state.remove_evaluation(ids[1])
    state.indexes[EVALUATIONS] += 1

    token = first.headers["x-nomad-nexttoken"]
    rest = await working.get(f"/v1/evaluations?next_token={token}{reverse}")

    assert whole.each("ID") == ids
    assert [one["ID"] for one in first.json + rest.json] == [ids[0], *ids[2:]]


async def test_a_prefix_takes_the_id_of_any_token(working):
    id_ = all_ids(working)[0]
    path = f"/v1/evaluations?prefix={id_[:8]}&next_token=7.{id_}"

    assert (await working.get(path)).each("ID") == [id_]


async def test_an_id_as_token_goes_on_by_id(working):
    by_id = sorted(all_ids(working))

    page = await working.get(f"/v1/evaluations?per_page=1&next_token={by_id[1]}")

    assert page.each("ID") == [by_id[1]]
    assert page.headers["x-nomad-nexttoken"] == by_id[2]


async def test_a_prefix_waits_for_its_own(working):
    state = working.replica.state()
    (blocked,) = state.blocked_evaluations()
    prefix = blocked.id.replace("-", "")[:10]
    path = f"/v1/evaluations?prefix={prefix}&index={table_index(working)}"

    async def write():
        await submit(working, "more")
        await still_waits(working)
        # With room found, what waits for it is over.
        await submit(working, "big")
        schedule(working)

    answer = await working.read_during(path, write)

    assert answer.each("Status") == ["canceled"]


# One


async def test_one_is_read_at_its_own_index(working):
    (evaluation,) = evaluations(working, "web")

    answer = await working.get(f"/v1/evaluation/{evaluation.id.upper()}")

    assert answer.json["ID"] == evaluation.id
    assert answer.json["QueuedAllocations"] == {"grp": 0}
    assert answer.index == answer.json["ModifyIndex"] < table_index(working)
    pretty = await working.get(f"/v1/evaluation/{evaluation.id}?pretty")
    assert pretty.body.startswith(b"{\n    ")


async def test_one_waits_for_itself_alone(working):
    await submit(working, "late")
    evaluation = evaluations(working, "late")[-1]
    index = evaluation.modify_index
    await submit(working, "later")

    async def write():
        await submit(working, "more")
        await still_waits(working)
        schedule(working)

    answer = await working.read_during(
        f"/v1/evaluation/{evaluation.id}?index={index}", write
    )

    assert answer.json["Status"] == "complete"
    assert answer.index == answer.json["ModifyIndex"] > index
