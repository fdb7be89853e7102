"""Tests when a `Namespace` in a request's body counts, and in which namespace
rights are checked.
"""

import pytest

from tests.build import job_body
from tests.server.api.guarding import KINDS

MANAGER = KINDS["management"]
TWIN = {"Type": "batch", "ParameterizedJob": {}}
WRITES = {
    "/v1/jobs": {"Job": job_body("new", Namespace="default")},
    "/v1/job/web": {"Job": job_body("web", Meta={"a": "c"})},
    "/v1/job/twin/dispatch": {},
    "/v1/job/web/evaluate": {"JobID": "web"},
    "/v1/job/web/revert": {"JobID": "web", "JobVersion": 0},
    "/v1/job/web/stable": {"JobID": "web", "JobVersion": 0, "Stable": True},
}
VARIABLES = 'variables { path "*" { capabilities = ["write"] } }'


@pytest.fixture
async def twins(guarded):
    """Have the same jobs in `default` and `team`; return a writer's token for each."""
    writers = {}
    for name in ("default", "team"):
        rules = f'namespace "{name}" {{ policy = "write"\n{VARIABLES} }}'
        writers[name] = guarded.may(own=rules)
        for job in job_body(), job_body(Meta={"a": "b"}), job_body("twin", **TWIN):
            await guarded.put(f"/v1/jobs?namespace={name}", MANAGER, {"Job": job})
    return writers


def namespace_written(guarded):
    command = guarded.api.proposer.commands[-1]
    named = getattr(command, "job", None) or getattr(command, "variable", command)
    return named.key[0]


@pytest.mark.sweep
@pytest.mark.parametrize("path", WRITES)
async def test_the_bodys_namespace_counts_and_must_agree_with_the_query(
    guarded, twins, path
):
    body = WRITES[path] | {"Namespace": "team"}

    assert (await guarded.put(path, twins["default"], body)).status == 403
    answer = await guarded.put(path, twins["team"], body)
    assert (answer.status, namespace_written(guarded)) == (200, "team")
    assert "x-nodestate-warning" not in answer.headers

    path += "?namespace=default"
    assert (await guarded.put(path, twins["team"], body)).status == 403
    answer = await guarded.put(path, twins["default"], body)
    assert (answer.status, "different namespaces" in answer.text) == (400, True)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("path", WRITES)
async def test_a_write_without_a_namespace_is_403_with_a_right_only_in_another_namespace(
    guarded, twins, path
):
    assert (await guarded.put(path, twins["team"], WRITES[path])).status == 403
    for name in ("*", "a.b"):
        body = WRITES[path] | {"Namespace": name}
        assert (await guarded.put(path, MANAGER, body)).status == 400


@pytest.mark.slow
async def test_a_plan_is_made_in_the_bodys_namespace(guarded, twins):
    body = {"Job": job_body(), "Namespace": "team"}
    job = (await guarded.get("/v1/job/web?namespace=team", MANAGER)).json

    plan = await guarded.put("/v1/job/web/plan", twins["team"], body)

    assert plan.json["JobModifyIndex"] == job["JobModifyIndex"]
    assert (await guarded.put("/v1/job/web/plan", twins["default"], body)).status == 403


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/v1/search", "/v1/search/fuzzy"])
async def test_a_search_is_in_the_bodys_namespace(guarded, twins, path):
    text = {"Text" if "fuzzy" in path else "Prefix": "team-"}
    body = text | {"Context": "jobs", "Namespace": "team"}

    assert "team-web" in (await guarded.put(path, twins["team"], body)).text
    assert (await guarded.put(path, twins["default"], body)).status == 403
    in_default = await guarded.put(f"{path}?namespace=default", MANAGER, body)
    assert in_default.status == 400


@pytest.mark.sweep
@pytest.mark.parametrize("query", ["", "?namespace=default", "?namespace=*"])
async def test_a_variables_namespace_in_the_body_overrides_the_query(
    guarded, twins, query
):
    path, body = f"/v1/var/db{query}", {"Namespace": "team", "Items": {"a": "b"}}

    assert (await guarded.put(path, twins["default"], body)).status == 403
    assert (await guarded.put(path, twins["team"], body)).json["Namespace"] == "team"
    assert list(guarded.api.replica.state().variables) == [("team", "db")]


async def test_changing_a_deployment_needs_the_right_in_its_own_namespace(
    guarded, twins
):
    (found,) = (await guarded.get("/v1/deployments?namespace=team", MANAGER)).json
    path = f"/v1/deployment/pause/{found['ID']}"
    body = {"DeploymentID": found["ID"], "Pause": True}

    assert (await guarded.put(path, twins["default"], body)).status == 404
    assert (await guarded.put(path, twins["team"], body)).status == 200


async def test_a_dispatch_takes_its_idempotency_token_from_the_body(guarded, twins):
    async def child(query="", **body):
        guarded.api.clock.pause(1)  # for another id
        answer = await guarded.put(f"/v1/job/twin/dispatch{query}", MANAGER, body)
        return answer.json["DispatchedJobID"]

    first = await child(IdempotencyToken="one")

    assert await child(IdempotencyToken="one") == first
    assert await child("?idempotency_token=one", IdempotencyToken="one") == first
    assert await child(IdempotencyToken="two") != first
