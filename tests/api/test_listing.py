"""What lists of all kinds share."""

import pytest

from nodestate.api import lists
from nodestate.api.call import filter_of
from nodestate.api.lists import SLICE_NODES, cut_page, encode_parts
from nodestate.calls.caller import Caller
from nodestate.model.job import Job
from tests.api.conftest import READ_HEADERS, UNKNOWN_ID
from tests.api.guarding import IN_TEAM, KINDS, guard, told
from tests.api.working import run_job, schedule, submit
from tests.conformance.rows import rows
from tests.fakes import FakeClock
from tests.fsm.acls import put_policies

JOBS = [Job(id=str(number), priority=number % 2) for number in range(SLICE_NODES + 7)]


@pytest.mark.parametrize("per_page", [0, 1, SLICE_NODES, SLICE_NODES + 6])
async def test_pages_lead_through_the_whole_list(per_page):
    seen = []
    rest = JOBS
    while rest:
        page, following = await cut_page(
            FakeClock(), rest, per_page=per_page, wanted=None
        )
        assert len(page) <= per_page or not per_page
        seen += page
        rest = [] if following is None else rest[rest.index(following) :]

    assert seen == JOBS


async def test_there_is_no_next_page_behind_the_last_that_is_wanted():
    page, following = await cut_page(
        FakeClock(), JOBS, per_page=1, wanted=filter_of('ID == "3"', Job)
    )

    assert ([job.id for job in page], following) == (["3"], None)


async def test_parts_are_in_order_whatever_the_slices():
    parts = await encode_parts(FakeClock(), JOBS, lambda job: job.id.encode())

    assert parts == [job.id.encode() for job in JOBS]


@pytest.mark.parametrize(
    ("path", "key"),
    [("jobs", "ID"), ("allocations", "JobID"), ("evaluations", "JobID")],
)
async def test_a_shared_list_shows_callers_only_what_they_may_see(
    make_api, monkeypatch, path, key
):
    # As if somebody were still being sent each list that was ever made.
    monkeypatch.setattr(lists, "WeakValueDictionary", dict)
    # And as if the rights of all had changed at the same entry.
    monkeypatch.setattr(Caller, "index_of", lambda _, index: index)
    guarded = await guard(await make_api(acl_enabled=True))
    in_team = guarded.may(team=IN_TEAM)

    async def seen(caller):
        answer = await guarded.get(f"/v1/{path}?namespace=*&per_page=9", caller)
        return {entry[key] for entry in answer.json}

    everything = {"web", "team-web"}
    assert await seen(KINDS["management"]) == everything
    assert await seen(KINDS["read"]) == everything
    assert await seen(in_team) == {"team-web"}
    # Nor does a list outlive the rights that it was made for.
    guarded.apply(put_policies(reading=IN_TEAM))
    assert await seen(KINDS["read"]) == {"team-web"}


@rows("L1", "B1", "C16")
@pytest.mark.parametrize("table", ["nodes", "jobs", "allocations", "evaluations"])
async def test_a_list_begins_empty_at_index_1_and_waits_for_its_first_entry(api, table):
    empty = await api.get(f"/v1/{table}")
    woken = await api.read_during(f"/v1/{table}?index=1", lambda: run_job(api))
    plain, pretty = await api.get(f"/v1/{table}"), await api.get(f"/v1/{table}?pretty")

    assert (empty.status, empty.body, empty.index) == (200, b"[]", 1)
    assert woken.each("ModifyIndex") == [woken.index]
    assert pretty.body.startswith(b"[\n    {\n        ")
    assert pretty.json == plain.json
    assert (await api.ask("HEAD", f"/v1/{table}")).headers == plain.headers


@rows("R6", "R7", "B12")
@pytest.mark.parametrize(
    ("kind", "word"),
    [("node", "node"), ("job", "job"), ("allocation", "alloc"), ("evaluation", "eval")],
)
async def test_an_unknown_record_is_not_found_at_the_index_of_its_table(
    api, kind, word
):
    path = f"/v1/{kind}/{UNKNOWN_ID}"
    fresh = await api.get(path)
    await run_job(api)
    index = (await api.get(f"/v1/{kind}s")).index

    at_once = await api.get(path)
    waited = await api.within(2, api.get(f"{path}?index={index}&wait=1s"))

    assert (fresh.index, at_once.index, waited.index) == (1, index, index)
    for answer in (fresh, at_once, waited):
        assert told(answer) == (404, f"{word} not found")
        assert answer.nomad_headers() == READ_HEADERS
        assert answer.headers["x-nomad-knownleader"] == "true"


@pytest.mark.parametrize("table", ["allocations", "evaluations"])
async def test_each_namespace_has_a_list_of_work_and_all_have_one(api, table):
    await run_job(api)
    await submit(api, "other", Namespace="dev")
    schedule(api)
    jobs = {
        "": ["web"],
        "default": ["web"],
        "dev": ["other"],
        "*": ["other", "web"],
        "none": [],
    }

    for name, expected in jobs.items():
        answer = await api.get(f"/v1/{table}?namespace={name}")
        assert sorted(answer.each("JobID")) == expected, name
