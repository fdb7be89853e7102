"""Tests reading and listing jobs and namespaces over HTTP."""

from urllib.parse import quote

import pytest

from nodestate.fsm.state import State
from nodestate.model.job import Job
from nodestate.server.api.call import next_page_line
from nodestate.server.api.endpoints.jobs.reads import parse_token
from nodestate.server.api.lists import Lists, Selection
from nodestate.server.api.views import JOBS, JobRow
from tests.build import group_body, job_body
from tests.fakes import Uncopied
from tests.server.api.conftest import NODE_ID
from tests.server.api.guarding import KINDS, told
from tests.server.api.working import (
    add_namespaces,
    evaluations,
    report,
    run_job,
    schedule,
    submit,
)

READS = ("", "/allocations", "/evaluations", "/summary", "/versions")


async def purge(api, job_id="web"):
    answer = await api.ask("DELETE", f"/v1/job/{job_id}?purge=true")
    assert answer.status == 200, answer.text


async def allocations(api, query=""):
    return (await api.get(f"/v1/job/web/allocations{query}")).json


# One job


async def test_a_job_is_read_in_full_at_its_own_index(api):
    await submit(api)
    await submit(api, "other")
    answer = await api.get("/v1/job/web")

    job = answer.json
    assert answer.status == 200
    assert answer.index == job["ModifyIndex"] == 10
    assert job["Name"] == job["ID"] == "web"
    assert (job["Status"], job["Version"], job["Stable"]) == ("pending", 0, False)
    assert job["Payload"] is job["Periodic"] is job["ParameterizedJob"] is None
    # Nine keys on the wire, whatever the job's author said.
    assert len(job["Update"]) == len(job["TaskGroups"][0]["Update"]) == 9


@pytest.mark.parametrize(
    ("tail", "status", "body"),
    [
        ("", 404, "job not found"),
        ("/summary", 404, "job not found"),
        ("/versions", 404, "job versions not found"),
        ("/allocations", 200, "[]"),
        ("/evaluations", 200, "[]"),
        ("/deployments", 200, "[]"),
        ("/deployment", 200, "null"),
    ],
)
async def test_reads_of_an_unknown_job_are_404_or_empty_at_index_1(
    api, tail, status, body
):
    fresh = await api.get(f"/v1/job/none{tail}")

    assert (fresh.status, fresh.text, fresh.index) == (status, body, 1)
    assert fresh.headers["x-nomad-knownleader"] == "true"


@pytest.mark.sweep
@pytest.mark.parametrize(
    "id_",
    [
        "team%2Fperiodic-1",
        "team/periodic-1",
        "team/dispatch-1-0a",
        "team%2fweb",
        "team%2Factions",
    ],
)
async def test_an_unknown_id_that_extends_a_jobs_id_is_job_not_found(api, id_):
    await submit(api, "team")

    answer = await api.get(f"/v1/job/{id_}?namespace=default")

    assert (answer.status, answer.text) == (404, "job not found")


@pytest.mark.parametrize(
    ("part", "status", "text"),
    [
        ("action", 404, "no such path: /v1/job/team/web/action"),
        ("bogus", 404, "no such path: /v1/job/team/web/bogus"),
    ],
)
async def test_an_unsupported_subpath_of_an_existing_job_is_not_job_not_found(
    api, part, status, text
):
    """An autoscaler that reads `job not found` forgets the job."""
    await submit(api, "team/web")
    found = await api.get(f"/v1/job/team/web/{part}")
    gone = await api.get(f"/v1/job/none/{part}")

    assert (found.status, found.text.startswith(text)) == (status, True)
    assert told(gone) == (404, "job not found")


@pytest.mark.parametrize("path", ["team/web", "team%2Fweb", "team%2fweb"])
async def test_a_job_id_in_a_path_may_have_escaped_or_plain_slashes(api, path):
    await submit(api, "team/web")

    assert (await api.get(f"/v1/job/{path}")).json["ID"] == "team/web"
    for tail in READS[1:]:
        assert (await api.get(f"/v1/job/{path}{tail}")).status == 200


async def test_a_job_id_in_a_path_may_have_percent_escaped_special_characters(api):
    await submit(api, "a?b%c#d/é")

    path = "/v1/job/a%3Fb%25c%23d%2F%C3%A9"
    assert (await api.get(path)).json["ID"] == "a?b%c#d/é"
    assert (await api.get(f"{path}/summary")).status == 200


@pytest.mark.sweep
@pytest.mark.parametrize("tail", READS)
async def test_a_job_is_not_found_through_another_namespace(api, tail):
    await submit(api, Namespace="team", Priority=70)

    mine = await api.get(f"/v1/job/web{tail}?namespace=team")
    others = await api.get(f"/v1/job/web{tail}")

    assert mine.status == 200
    assert others.status == 404 or others.text == "[]"


@pytest.mark.sweep
@pytest.mark.parametrize("name", ["*", "a%20b", "a%2A"])
@pytest.mark.parametrize("tail", READS)
async def test_a_job_read_with_an_invalid_namespace_is_400(api, tail, name):
    answer = await api.get(f"/v1/job/web{tail}?namespace={name}")

    assert answer.status == 400
    assert "namespace" in answer.text


@pytest.mark.sweep
@pytest.mark.parametrize("tail", READS)
async def test_job_reads_support_pretty_head_and_gzip(api, tail):
    await run_job(api)
    path = f"/v1/job/web{tail}"

    plain, pretty = await api.get(path), await api.get(f"{path}?pretty")
    head = await api.ask("HEAD", path)

    assert pretty.json == plain.json
    assert pretty.body.count(b"\n") > 5
    assert head.headers == plain.headers
    packed = await api.get(path, {"Accept-Encoding": "gzip"})
    assert packed.headers["content-encoding"] == "gzip"


async def test_a_job_is_encoded_once_for_each_version(api, monkeypatch):
    await submit(api)
    first = await api.get("/v1/job/web")
    monkeypatch.setattr(
        "nodestate.server.api.endpoints.jobs.reads.encode_job", lambda _: b"again"
    )

    assert (await api.get("/v1/job/web")).body == first.body
    await submit(api, Priority=60)
    assert (await api.get("/v1/job/web")).body == b"again"


# Waiting


async def test_a_blocking_job_read_ignores_other_jobs(api):
    index = (await submit(api)).index

    await submit(api, "earlier")

    async def write():
        await submit(api, "other")
        await submit(api, Priority=60)

    answer = await api.read_during(f"/v1/job/web?index={index}", write)

    assert answer.json["Priority"] == 60
    assert answer.index == index + 3


async def test_a_blocking_job_read_wakes_on_registration_and_purge(api):
    came = await api.read_during("/v1/job/web?index=1", lambda: submit(api))
    assert (came.status, came.json["ID"]) == (200, "web")

    gone = await api.read_during(f"/v1/job/web?index={came.index}", lambda: purge(api))
    assert gone.status == 404
    assert gone.text == "job not found"
    assert gone.index == came.index + 1


async def test_a_blocking_summary_read_wakes_when_its_counts_change(api):
    await run_job(api)
    index = (await api.get("/v1/job/web/summary")).index

    answer = await api.read_during(
        f"/v1/job/web/summary?index={index}", lambda: report(api, "running")
    )

    assert answer.json["Summary"]["grp"]["Running"] == 1
    assert answer.index == answer.json["ModifyIndex"] > index


@pytest.mark.parametrize("tail", ["allocations", "evaluations"])
async def test_blocking_lists_of_a_job_ignore_other_jobs(api, tail):
    await run_job(api)
    index = (await api.get(f"/v1/job/web/{tail}")).index
    seen = []

    async def write():
        await submit(api, "other")
        schedule(api)
        await api.until_waiting()
        seen.append((await api.get(f"/v1/job/web/{tail}")).index)
        await api.ask("DELETE", "/v1/job/web")
        schedule(api)

    answer = await api.read_during(f"/v1/job/web/{tail}?index={index}", write)

    # The index is the table's: what is another job's has moved it, and woken nobody.
    assert index < seen[0] <= answer.index
    assert len(answer.json) in {1, 2}


async def test_a_blocking_read_without_a_change_times_out(api):
    path = "/v1/job/web/deployments?index=1&wait=2s"
    answer = await api.within(3, api.get(path))

    assert (answer.status, answer.text, answer.index) == (200, "[]", 1)


# What there is of a job


async def test_a_purged_jobs_allocations_are_stopped_and_still_listed(api):
    await run_job(api, Type="system")
    report(api, "running")

    await purge(api)
    schedule(api)

    assert (await api.get("/v1/job/web")).status == 404
    (listed,) = (await api.get(f"/v1/node/{NODE_ID}/allocations")).json
    assert (listed["DesiredStatus"], listed["ClientStatus"]) == ("stop", "running")
    # There is no current job of that id, so all of them are shown.
    assert [one["ID"] for one in await allocations(api)] == [listed["ID"]]


async def test_allocations_of_a_purged_job_of_the_same_id_are_listed_only_with_all(api):
    await run_job(api)
    (old,) = await allocations(api)
    await purge(api)
    schedule(api)
    await submit(api)
    schedule(api)

    (new,) = await allocations(api)
    both = await allocations(api, "?all=true")

    assert new["ID"] != old["ID"]
    assert [one["ID"] for one in both] == sorted([old["ID"], new["ID"]])
    assert await allocations(api, "?all=false") == await allocations(api)
    assert await allocations(api, "?all=0") == [new]


async def test_a_jobs_evaluations_are_full_records_sorted_by_status_then_id(api):
    await submit(api)
    schedule(api)  # there is no node: one waits for room
    for _ in range(3):
        await submit(api)

    listed = (await api.get("/v1/job/web/evaluations")).json

    order = [(one["Status"], one["ID"]) for one in listed]
    assert order == sorted(order)
    assert [one["Status"] for one in listed] == [
        "blocked", "complete", "pending", "pending", "pending",
    ]  # fmt: skip
    blocked = listed[0]
    assert blocked["EscapedComputedClass"] is True
    assert blocked["ClassEligibility"] is None
    assert blocked["WaitUntil"] is None
    assert {one["ID"] for one in listed} == {one.id for one in evaluations(api)}


# Versions


async def test_versions_are_listed_the_newest_first(api):
    for priority in (50, 60, 70):
        await submit(api, Priority=priority)

    answer = (await api.get("/v1/job/web/versions")).json

    assert [one["Version"] for one in answer["Versions"]] == [2, 1, 0]
    assert [one["Priority"] for one in answer["Versions"]] == [70, 60, 50]
    assert answer["Diffs"] is None
    assert answer["KnownLeader"] is True


async def test_versions_with_diffs_show_what_each_version_changed(api):
    await submit(api)
    await submit(api, TaskGroups=[group_body(), group_body(Name="second")])
    await submit(api, Priority=60)

    diffs = (await api.get("/v1/job/web/versions?diffs=true")).json["Diffs"]

    types = [
        {group["Name"]: group["Type"] for group in diff["TaskGroups"]} for diff in diffs
    ]
    assert types == [
        {"grp": "None", "second": "Deleted"},
        {"grp": "None", "second": "Added"},
    ]


async def test_versions_of_a_purged_job_with_the_same_id_are_not_shown(api):
    await run_job(api)
    await purge(api)
    schedule(api)
    await submit(api, Priority=60)

    versions = (await api.get("/v1/job/web/versions")).json["Versions"]

    assert [one["Priority"] for one in versions] == [60]


# The list of jobs: namespaces, prefixes, filters, pages, and waiting for a change.

STUB = {
    "Namespace", "Multiregion",
    "ID", "ParentID", "Name", "Datacenters", "Type", "Priority", "Periodic",
    "ParameterizedJob", "Stop", "Status", "StatusDescription", "JobSummary",
    "CreateIndex", "ModifyIndex", "JobModifyIndex", "SubmitTime", "NodePool",
}  # fmt: skip


async def ids(api, query=""):
    answer = await api.get(f"/v1/jobs?{query}")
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


async def test_the_job_list_shows_meta_only_on_request(api):
    await submit(api, "a", Meta={"owner": "me"})
    await submit(api, "b")

    shown = [(await api.get(f"/v1/jobs?{query}")).json for query in ("meta=true", "")]

    assert [[stub.get("Meta") for stub in stubs] for stubs in shown] == [
        [{"owner": "me"}, None],
        [None, None],
    ]
    assert (await api.get("/v1/jobs?meta=maybe")).status == 400


async def test_the_job_list_shows_meta_only_with_read_job(guarded):
    body = {"Job": job_body("web", Meta={"owner": "me"})}
    await guarded.put("/v1/jobs", KINDS["management"], body)
    lists = guarded.may(lists='namespace "default" { capabilities = ["list-jobs"] }')
    reads = guarded.may(reads='namespace "default" { policy = "read" }')

    answers = [await guarded.get("/v1/jobs?meta=true", one) for one in (lists, reads)]

    assert ["Meta" in answer.json[0] for answer in answers] == [False, True]


@pytest.mark.sweep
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
async def test_a_job_filter_sees_only_the_fields_that_its_caller_may_read(
    guarded, expression, found
):
    body = {"Job": job_body("web", Meta={"owner": "me"})}
    await guarded.put("/v1/jobs", KINDS["management"], body)
    lists = guarded.may(lists='namespace "default" { capabilities = ["list-jobs"] }')
    reads = guarded.may(reads='namespace "default" { policy = "read" }')
    path = f"/v1/jobs?filter={quote(expression)}"

    answers = [await guarded.get(path, one) for one in (lists, reads)]

    assert [len(answer.json) == 1 for answer in answers] == found


@pytest.mark.sweep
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
async def test_the_job_list_takes_a_plain_id_prefix(api, prefix, expected):
    for id_ in ("web", "web-2", "web-1", "api"):
        await submit(api, id_)

    assert await ids(api, f"prefix={prefix}") == expected


async def test_the_job_list_covers_one_namespace_or_all_with_the_wildcard(api):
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


@pytest.mark.sweep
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
async def test_a_job_list_filter_is_evaluated_on_the_jobs_fields(
    api, filter_, expected
):
    await submit(api, "one", Priority=70)
    await submit(api, "two", Type="batch", Meta={"owner": "as"})

    quoted = filter_.replace(" ", "%20").replace('"', "%22")
    assert await ids(api, f"filter={quoted}") == expected


@pytest.mark.sweep
@pytest.mark.parametrize("per_page", [1, 2, 3])
async def test_paging_the_job_list_continues_across_namespaces(api, per_page):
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


async def test_reverse_paging_of_jobs_continues_when_the_page_tokens_job_was_purged(
    api,
):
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


async def test_a_short_page_does_not_copy_the_job_table(api):
    state = api.replica.state()
    for number in range(300):
        state.put(State.jobs, Job(id=f"{number:03}", name="web"))
    state.jobs = Uncopied(state.jobs)

    assert len(await ids(api, "per_page=100")) == 100
    assert (await ids(api, "per_page=100&next_token=default.100"))[0] == "100"


@pytest.mark.parametrize(
    "key", [("default", "web"), ("a", "x.y/z"), ("a", "é %\n"), ("a", "")]
)
def test_a_job_page_token_is_printable_and_parses_back_to_its_key(key):
    row = JobRow(Job(namespace=key[0], id=key[1]), None)
    line = next_page_line(Lists(None)[JOBS].token_of(row, Selection()))
    token = line.decode("ascii").removeprefix("X-Nomad-NextToken: ").rstrip("\r\n")

    assert token.isprintable()
    assert parse_token(token) == key


async def test_a_blocking_job_list_wakes_only_on_its_own_namespace(api):
    add_namespaces(api, "team")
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
async def test_every_kind_of_blocking_job_list_wakes_on_a_new_job(api, query):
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

    monkeypatch.setattr("nodestate.server.api.views.encode_job_stub", encode)
    await api.get("/v1/jobs")
    assert encoded == []
    await submit(api, "b", Priority=60)
    await api.get("/v1/jobs")
    assert encoded == ["b"]


async def test_a_job_stub_has_the_current_summary_counts(api):
    await run_job(api)
    placed = (await api.get("/v1/jobs")).json[0]
    report(api, "running")
    running = (await api.get("/v1/jobs")).json[0]

    # The job itself is the same record as before.
    assert placed["ModifyIndex"] == running["ModifyIndex"]
    assert placed["JobSummary"]["Summary"]["grp"]["Starting"] == 1
    assert running["JobSummary"]["Summary"]["grp"]["Running"] == 1


# Namespaces are there as long as something is in them.

LIST = "/v1/namespaces"
ONE = "/v1/namespace"


async def names(api, query=""):
    listed = (await api.get(LIST + query)).json
    return [one["Name"] for one in listed]


async def test_a_namespace_that_a_job_has_created_outlives_its_last_job(make_api):
    api = await make_api(namespaces_required=False)
    created = (await api.put("/v1/jobs", {"Job": job_body(Namespace="team")})).index
    await submit(api, "web2", Namespace="team")
    for id_ in ("web", "web2"):
        await api.ask("DELETE", f"/v1/job/{id_}?purge=true&namespace=team")

    answer = await api.get(f"{ONE}/team")

    assert await names(api) == ["default", "team"]
    assert answer.json["CreateIndex"] == answer.json["ModifyIndex"] == created


async def test_namespaces_are_listed_by_prefix(api):
    for name in ("team-b", "team-a", "other"):
        await submit(api, Namespace=name)

    assert await names(api, "?prefix=team") == ["team-a", "team-b"]


async def test_a_blocking_namespace_list_wakes_on_a_new_namespace(api):
    index = (await api.get(LIST)).index

    answer = await api.read_during(
        f"{LIST}?index={index}&wait=30s", lambda: submit(api, Namespace="team")
    )

    assert answer.each("Name") == ["default", "team"]
    assert answer.index > index


async def test_a_token_sees_only_namespaces_in_which_it_has_a_capability(guarded):
    secret = guarded.may(team='namespace "team" { policy = "read" }')

    seen = await guarded.get(LIST, secret)
    everything = await guarded.get(LIST, KINDS["management"])

    assert {one["Name"] for one in seen.json} <= {"team"}
    assert {one["Name"] for one in everything.json} > {"default"}
    assert (await guarded.get(f"{ONE}/default", secret)).status == 403
    assert (await guarded.get(f"{ONE}/nowhere", secret)).status == 403


@pytest.mark.sweep
@pytest.mark.parametrize("id_", ["web/", "web//", "web/summary", "web/plan", "/"])
async def test_an_escaped_slash_belongs_to_the_id_wherever_it_stands(api, id_):
    await submit(api, "web")
    await submit(api, id_)
    path = "/v1/job/" + id_.replace("/", "%2F")

    assert (await api.get(f"{path}/summary")).json["JobID"] == id_
    assert (await api.ask("DELETE", path)).status == 200

    read = (await api.get(path)).json
    assert (read["ID"], read["Stop"]) == (id_, True)
    assert not (await api.get("/v1/job/web")).json["Stop"]


async def test_an_unescaped_last_slash_belongs_to_the_id_if_only_that_job_exists(api):
    await submit(api, "web/")

    await api.ask("DELETE", "/v1/job/web/")

    assert (await api.get("/v1/job/web/")).json["Stop"]
    assert (await api.get("/v1/job/web")).status == 404
    await submit(api, "web")
    assert (await api.get("/v1/job/web/")).json["ID"] == "web"


@pytest.mark.parametrize("job", [{}, {"ID": None, "Name": "web"}])
async def test_a_job_without_an_id_is_validated_like_any_other(api, job):
    answer = await api.put("/v1/validate/job", {"Job": job})

    assert answer.status == 200
    assert "Missing job ID" in answer.json["ValidationErrors"]
