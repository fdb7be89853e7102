"""The list of jobs: namespaces, prefixes, filters, pages, and waiting for a change."""

from urllib.parse import quote

import pytest

from nodestate.api.call import next_page_line
from nodestate.api.jobs import parse_token
from nodestate.api.lists import JobRow
from nodestate.model.job import Job, JobKey
from tests.api.guarding import KINDS, guard
from tests.api.working import report, run_job, submit
from tests.build import job_body

STUB = {
    "ID", "ParentID", "Name", "Datacenters", "Type", "Priority", "Periodic",
    "ParameterizedJob", "Stop", "Status", "StatusDescription", "JobSummary",
    "CreateIndex", "ModifyIndex", "JobModifyIndex", "SubmitTime", "NodePool",
}  # fmt: skip


async def ids(api, query=""):
    answer = await api.get(f"/v1/jobs?{query}")
    assert answer.status == 200, answer.text
    return answer.each("ID")


async def test_the_list_has_a_stub_for_each_job_by_id(api):
    for id_ in ("b", "a/c"):
        await submit(api, id_)
    index = (await submit(api, "B", Type="batch")).index
    answer = await api.get("/v1/jobs")

    assert answer.each("ID") == ["B", "a/c", "b"]
    assert answer.index == index
    stub = answer.json[0]
    assert stub.keys() == STUB
    assert (stub["Periodic"], stub["ParameterizedJob"]) == (False, False)
    assert stub["JobSummary"]["Summary"]["grp"]["Queued"] == 0
    assert stub["JobSummary"]["Children"] == {"Pending": 0, "Running": 0, "Dead": 0}


async def test_meta_is_shown_if_it_is_asked_for(api):
    await submit(api, "a", Meta={"owner": "me"})
    await submit(api, "b")

    shown = [(await api.get(f"/v1/jobs?{query}")).json for query in ("meta=true", "")]

    assert [[stub.get("Meta") for stub in stubs] for stubs in shown] == [
        [{"owner": "me"}, None],
        [None, None],
    ]
    assert (await api.get("/v1/jobs?meta=maybe")).status == 400


async def test_meta_is_shown_to_those_who_may_read_the_job(make_api):
    guarded = await guard(await make_api(acl_enabled=True))
    body = {"Job": job_body("web", Meta={"owner": "me"})}
    await guarded.put("/v1/jobs", KINDS["management"], body)
    lists = guarded.may(lists='namespace "default" { capabilities = ["list-jobs"] }')
    reads = guarded.may(reads='namespace "default" { policy = "read" }')

    answers = [await guarded.get("/v1/jobs?meta=true", one) for one in (lists, reads)]

    assert ["Meta" in answer.json[0] for answer in answers] == [False, True]


@pytest.mark.parametrize(
    ("expression", "found"),
    [
        ('Meta.owner == "me"', [False, True]),
        ("Meta.owner matches `^m`", [False, True]),
        ("Meta is not empty", [False, True]),
        ('Name == "web"', [True, True]),
        ('Type == "service" and NodePool == "default"', [True, True]),
    ],
)
async def test_a_filter_sees_of_a_job_what_its_caller_may_see(
    make_api, expression, found
):
    guarded = await guard(await make_api(acl_enabled=True))
    body = {"Job": job_body("web", Meta={"owner": "me"})}
    await guarded.put("/v1/jobs", KINDS["management"], body)
    lists = guarded.may(lists='namespace "default" { capabilities = ["list-jobs"] }')
    reads = guarded.may(reads='namespace "default" { policy = "read" }')
    path = f"/v1/jobs?filter={quote(expression)}"

    answers = [await guarded.get(path, one) for one in (lists, reads)]

    assert [len(answer.json) == 1 for answer in answers] == found


@pytest.mark.parametrize(
    ("prefix", "expected"),
    [
        ("web", ["web", "web-1", "web-2"]),
        ("web-", ["web-1", "web-2"]),
        ("w", ["web", "web-1", "web-2"]),
        ("eb", []),
        ("%FF", []),
    ],
)
async def test_a_prefix_is_a_plain_one(api, prefix, expected):
    for id_ in ("web", "web-2", "web-1", "api"):
        await submit(api, id_)

    assert await ids(api, f"prefix={prefix}") == expected


async def test_a_list_is_of_one_namespace_or_of_all(api):
    await submit(api, "b")
    await submit(api, "a", Namespace="team")

    assert await ids(api) == ["b"]
    assert await ids(api, "namespace=team") == ["a"]
    assert await ids(api, "namespace=none") == []
    everywhere = (await api.get("/v1/jobs?namespace=*")).json
    shown = [(stub["Namespace"], stub["ID"]) for stub in everywhere]
    assert shown == [("default", "b"), ("team", "a")]
    assert await ids(api, "namespace=*&prefix=a") == ["a"]
    assert (await api.get("/v1/jobs?namespace=a%20b")).status == 400


@pytest.mark.parametrize(
    ("filter_", "expected"),
    [
        ('Type == "batch"', ["two"]),
        ('Type != "batch"', ["one"]),
        ('Meta.owner == "as"', ["two"]),
        ('ID matches "^o"', ["one"]),
        ("Priority == 70", ["one"]),
        ("Stop == true", []),
    ],
)
async def test_a_filter_looks_at_jobs_own_fields(api, filter_, expected):
    await submit(api, "one", Priority=70)
    await submit(api, "two", Type="batch", Meta={"owner": "as"})

    quoted = filter_.replace(" ", "%20").replace('"', "%22")
    assert await ids(api, f"filter={quoted}") == expected


@pytest.mark.parametrize("per_page", [1, 2, 3])
async def test_pages_lead_through_all_namespaces(api, per_page):
    expected = ["a.b", "x%y", "é/z", "a.b"]
    for id_ in expected[:3]:
        await submit(api, id_)
    await submit(api, "a.b", Namespace="team")
    seen = []
    query = f"/v1/jobs?namespace=*&per_page={per_page}"
    token = ""
    for _ in expected:
        answer = await api.get(f"{query}&next_token={token.replace('%', '%25')}")
        seen += answer.each("ID")
        assert len(answer.json) <= per_page
        token = answer.headers.get("x-nomad-nexttoken", "")
        if not token:
            break

    assert seen == expected


async def test_pages_lead_back_from_the_last_to_the_first(api):
    for id_ in ("a", "web-1", "web-2", "web-3", "x"):
        await submit(api, id_)
    await submit(api, "web-4", Namespace="team")

    first = await api.get("/v1/jobs?reverse=true&prefix=web&per_page=1")
    token = first.headers["x-nomad-nexttoken"]
    await api.ask("DELETE", "/v1/job/web-2?purge=true")

    assert first.each("ID") == ["web-3"]
    assert token == "default.web-2"
    assert await ids(api, f"reverse=true&prefix=web&next_token={token}") == ["web-1"]
    assert await ids(api, "reverse=true&namespace=*&per_page=2") == ["web-4", "x"]


async def test_a_short_page_copies_no_more_than_it_has(api):
    class Uncopied(dict[JobKey, Job]):
        def copy(self):
            raise AssertionError("all jobs are copied")

    state = api.replica.state()
    for number in range(300):
        state.put_job(Job(id=f"{number:03}", name="web"))
    state.jobs = Uncopied(state.jobs)

    assert len(await ids(api, "per_page=100")) == 100
    assert (await ids(api, "per_page=100&next_token=default.100"))[0] == "100"


async def test_a_page_goes_on_though_its_first_job_has_gone(api):
    for id_ in ("a", "b", "c"):
        await submit(api, id_)
    answer = await api.get("/v1/jobs?per_page=1")
    await api.ask("DELETE", "/v1/job/b?purge=true")

    token = answer.headers["x-nomad-nexttoken"]
    assert await ids(api, f"next_token={token}") == ["c"]


@pytest.mark.parametrize(
    "key", [("default", "web"), ("a", "x.y/z"), ("a", "é %\n"), ("a", "")]
)
def test_tokens_say_where_a_page_begins(key):
    line = next_page_line(JobRow(Job(namespace=key[0], id=key[1]), None).id)
    token = line.decode("ascii").removeprefix("X-Nomad-NextToken: ").rstrip("\r\n")

    assert token.isprintable()
    assert parse_token(token) == key


async def test_a_list_waits_for_any_job_of_its_own(api):
    index = (await submit(api)).index

    async def write():
        await submit(api, "web", Namespace="team")
        await api.until_waiting()
        await submit(api, "other")

    answer = await api.read_during(f"/v1/jobs?index={index}", write)

    assert answer.each("ID") == ["other", "web"]
    # The index is the table's, whatever moved it.
    assert answer.index == index + 2


@pytest.mark.parametrize("query", ["prefix=we", "namespace=*", "namespace=*&prefix=z"])
async def test_lists_of_all_kinds_wait(api, query):
    index = (await submit(api, "other")).index

    answer = await api.read_during(
        f"/v1/jobs?{query}&index={index}", lambda: submit(api)
    )

    assert answer.index == index + 1


async def test_a_stub_is_encoded_once_for_each_version(api, monkeypatch):
    await submit(api, "a")
    await submit(api, "b")
    await api.get("/v1/jobs")
    encoded = []

    def encode(job, summary, **_):
        encoded.append(job.id)
        return b'{"ID":"x"}'

    monkeypatch.setattr("nodestate.api.lists.encode_job_stub", encode)
    await api.get("/v1/jobs")
    assert encoded == []
    await submit(api, "b", Priority=60)
    await api.get("/v1/jobs")
    assert encoded == ["b"]


async def test_a_stub_shows_the_numbers_of_the_moment(api):
    await run_job(api)
    placed = (await api.get("/v1/jobs")).json[0]
    report(api, "running")
    running = (await api.get("/v1/jobs")).json[0]

    # The job itself is the same record as before.
    assert placed["ModifyIndex"] == running["ModifyIndex"]
    assert placed["JobSummary"]["Summary"]["grp"]["Starting"] == 1
    assert running["JobSummary"]["Summary"]["grp"]["Running"] == 1
