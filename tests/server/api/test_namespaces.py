"""Tests namespaces over HTTP: Nomad's recorded answers, permissions, and jobs that create one."""

import json
import re
from pathlib import Path

import pytest

from nodestate.model.settings import VERSION, StateVersion
from nodestate.wire.sizes import META_BYTES_MAX
from tests.build import job_body
from tests.fakes import as_old_release
from tests.fsm.pooling import raise_version
from tests.server.api.guarding import IN_TEAM, KINDS, guard
from tests.server.api.working import schedule, submit

RECORDING = Path(__file__).parents[2] / "compat/recordings/12-namespaces.json"
JOBS_ARE_STOPPED = 39
STATUS_FOR_500 = {38: 409}
"""Nomad answers 500 to what it refuses; here that is 400 unless the state forbids it."""
ALL_NAMESPACES_IN_A_JOB = 37
"""Refused as an invalid name."""
TOO_LARGE = 67
ANOTHER_PATH = 66
"""Nomad ignores the body's `Path`. Here it is refused, so the step is repeated without it."""
REFUSED_HERE = {
    68: (404, 'namespace "prdo" does not exist'),
    73: (409, 'namespace "late" has variables associated with it in regions: [global]'),
}
"""Nomad 1.6.3 answers 200 to both."""


def without_indexes(shown):
    if isinstance(shown, list):
        return list(map(without_indexes, shown))
    return {
        key: value
        for key, value in shown.items()
        if not key.endswith(("Index", "Time"))
    }


async def test_namespaces_and_variables_are_answered_as_nomad_1_6_3_does(api):
    steps = json.loads(RECORDING.read_text(encoding="utf-8"))["steps"]
    indexes = {}

    for number, step in enumerate(steps):
        if number == JOBS_ARE_STOPPED:
            for id_ in "web", "web2":
                await api.ask("DELETE", f"/v1/job/{id_}?namespace=ops")
            schedule(api)
        if "note" in step:
            continue
        path = step["path"].partition("?index=")[0]
        path = re.sub(r"(?<=cas=)\d+", lambda cas: indexes.get(cas[0], cas[0]), path)
        body = (
            {"Items": {"a": "x" * 70_000}} if number == TOO_LARGE else step.get("body")
        )
        answer = await api.ask(step["method"], path, body)
        if number == ANOTHER_PATH:
            assert answer.status == 400
            answer = await api.put(path, {"Items": body["Items"]})

        if number in REFUSED_HERE:
            status, text = REFUSED_HERE[number]
            assert (answer.status, text in answer.text) == (status, True), answer.text
            continue
        if path.startswith("/v1/var/") and "json" in step:
            recorded_index = step["headers"]["X-Nomad-Index"]
            ours = indexes.setdefault(recorded_index, str(answer.index))
            assert int(ours) == answer.index == answer.json["ModifyIndex"], number
        status = (
            step["status"] if step["status"] != 500 else STATUS_FOR_500.get(number, 400)
        )
        assert answer.status == status, (number, answer.text)
        recorded = step.get("json")
        if "text" in step and number != ALL_NAMESPACES_IN_A_JOB:
            assert answer.text == step["text"], number
        elif recorded is not None and path.startswith(("/v1/namespace", "/v1/var")):
            assert without_indexes(answer.json) == without_indexes(recorded), number
        elif isinstance(recorded, list):
            assert answer.each("ID") == [one["ID"] for one in recorded], number
        elif isinstance(recorded, dict):
            for key in recorded.keys() & {"Matches", "Error", "ValidationErrors", "ID"}:
                assert answer.json[key] == recorded[key], number


async def test_a_replaced_namespace_keeps_its_create_index_and_wakes_readers(api):
    made = await api.put("/v1/namespace", {"Name": "ops", "Description": "night"})

    def replace():
        return api.put("/v1/namespace/ops", {"Name": "ops"})

    one = await api.read_during(f"/v1/namespace/ops?index={made.index}", replace)
    listed = await api.read_during(f"/v1/namespaces?index={one.index}", replace)

    assert (one.json["CreateIndex"], one.json["Description"]) == (made.index, "")
    assert listed.json[1]["ModifyIndex"] == listed.index > one.index > made.index


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ({"Meta": {"a": "x" * META_BYTES_MAX}}, "Meta of more than"),
        ({"Capabilities": {"EnabledTaskDrivers": ["x" * META_BYTES_MAX]}}, "more than"),
        ({"Capabilities": {"EnabledTaskDriver": ["exec"]}}, "EnabledTaskDrivers"),
        ({"Descripton": "night"}, "Description"),
    ],
)
async def test_a_bad_namespace_is_refused_and_not_written(api, body, words):
    answer = await api.put("/v1/namespace", {"Name": "ops", **body})

    assert (answer.status, words in answer.text) == (400, True), answer.text
    assert (await api.get("/v1/namespace/ops")).status == 404


async def test_a_namespace_can_be_sent_back_as_it_was_read(api):
    await api.put("/v1/namespace", {"Name": "ops", "Meta": {"a": "b"}})
    read = (await api.get("/v1/namespace/ops")).json

    assert (await api.put("/v1/namespace", read)).status == 200
    assert (await api.get("/v1/namespace/ops")).json["Hash"] == read["Hash"]


async def test_a_job_in_an_unknown_namespace_is_refused(api):
    body = {"Job": job_body("web", Namespace="stagign")}

    answers = [await api.put(path, body) for path in ("/v1/jobs", "/v1/job/web/plan")]

    assert [one.status for one in answers] == [400, 400]
    assert 'is in nonexistent namespace "stagign"' in answers[0].text
    assert (await api.get("/v1/namespaces")).each("Name") == ["default"]


async def test_a_job_may_create_its_namespace_with_a_warning_that_names_the_most_similar(
    make_api,
):
    api = await make_api(namespaces_required=False)
    await api.put("/v1/namespace", {"Name": "prod"})
    body = {"Job": job_body("web", Namespace="prdo")}

    paths = "/v1/validate/job", "/v1/job/web/plan", "/v1/jobs", "/v1/jobs"
    warnings = [(await api.put(path, body)).json["Warnings"] for path in paths]

    head, hint = (
        '1 warning:\n\n* Namespace "prdo"',
        'The nearest existing one is "prod".',
    )
    assert warnings == [
        f"{head} does not exist, and would be created. {hint}",
        f"{head} does not exist, and would be created. {hint}",
        f"{head} did not exist, and was created. {hint}",
        "",
    ]
    assert (await api.get("/v1/namespaces")).each("Name") == ["default", "prdo", "prod"]


async def test_a_token_learns_only_of_its_own_namespaces_and_writes_none(make_api):
    guarded = await guard(await make_api(acl_enabled=True, namespaces_required=False))
    await guarded.put("/v1/namespace", KINDS["management"], {"Name": "teams"})
    in_team = guarded.may(team=IN_TEAM)
    in_tea = guarded.may(tea='namespace "tea" { policy = "write" }')
    body = {"Job": job_body("web", Namespace="tea")}

    assert (await guarded.get("/v1/namespaces", in_team)).each("Name") == ["team"]
    assert (await guarded.put("/v1/namespace", in_tea, {"Name": "tea"})).status == 403
    assert (await guarded.put("/v1/jobs", in_team, body)).status == 403
    assert (
        "nearest" not in (await guarded.put("/v1/jobs", in_tea, body)).json["Warnings"]
    )


async def test_namespaces_read_the_same_before_and_after_the_upgrade(
    api,
):
    state = api.replica.state()
    state.settings[VERSION] = StateVersion(number=4)
    state.remove(type(state).namespaces, "default")
    with as_old_release():
        await submit(api, "web", Namespace="team")
    paths = "/v1/namespaces", "/v1/namespace/team"
    before = [await api.get(path) for path in paths]

    api.replica.apply(raise_version())

    assert before[0].each("Name") == ["default", "team"]
    for path, earlier in zip(paths, before, strict=True):
        later = await api.get(path)
        assert (later.json, later.index >= earlier.index) == (earlier.json, True)
