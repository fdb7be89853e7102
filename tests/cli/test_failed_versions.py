"""Tests that each command that rolls out a failed version says so, and which ones ask first."""

import json
from unittest.mock import AsyncMock

import pytest

from nodestate.client.work import Jobs
from nodestate.errors import ResponseError
from nodestate.model.stability import instability_of
from tests.cli.conftest import Keyboard, run_at
from tests.fakes import Terminal
from tests.server.api.leading import running_site, service

pytestmark = pytest.mark.slow

QUESTION = "roll out the unstable version?"


@pytest.fixture
async def site():
    async with running_site() as running:
        await running.deploy(service("good"))
        yield running


async def fail(site, job):
    deployment_id = await site.begin(job)
    answer = await site.api.put(f"/v1/deployment/fail/{deployment_id}", {})
    assert answer.status == 200, answer.text


async def at_terminal(site, line, answer=b"n\n"):
    typed = Keyboard(answer)
    return await site.serving(run_at(site.url, line, typed=typed, out=Terminal()))


def version(site):
    return site.api.replica.state().job(("default", "web")).version


@pytest.mark.parametrize(("answer", "versions_made"), [(b"n\n", 0), (b"y\n", 1)])
@pytest.mark.parametrize("line", ["job scale -detach web 4", "job start -detach web"])
async def test_a_person_decides_whether_the_failed_version_rolls_out(
    site, line, answer, versions_made
):
    await fail(site, service("bad"))
    if "start" in line:
        await site.api.ask("DELETE", "/v1/job/web")
    before = version(site)

    ran = await at_terminal(site, line, answer)

    assert QUESTION in ran.out
    assert "nodestate job revert 'web' 0" in ran.out
    assert version(site) - before == versions_made


@pytest.mark.parametrize("canary", [0, 1])
async def test_a_change_that_was_stopped_before_it_became_stable_is_asked_about(
    site, canary
):
    await site.begin(service("bad", Canary=canary))
    await site.api.ask("DELETE", "/v1/job/web")

    ran = await at_terminal(site, "job start -detach web")

    told = (await site.api.get("/v1/job/web/versions?fallback=true")).json["Fallback"]
    assert (
        f"{told['Warning']} To go back first: nodestate job revert 'web' 0" in ran.out
    )
    assert "The change after version 0 never became stable." in ran.out
    assert ("No canary guards this start" in ran.out) == bool(canary)
    assert "Fallback" not in (await site.api.get("/v1/job/web/versions")).json


async def test_a_change_back_to_what_was_once_stable_is_started_without_a_question(
    site,
):
    await site.deploy(service("better"))
    await site.begin(service("good"))
    await site.api.ask("DELETE", "/v1/job/web")

    ran = await at_terminal(site, "job start -detach web")

    assert (ran.code, QUESTION in ran.out) == (0, False)


async def test_a_change_without_deployments_is_scaled_without_a_question(site):
    await site.api.put("/v1/jobs", {"Job": service("better", MaxParallel=0)})

    ran = await at_terminal(site, "job scale -detach web 4")

    assert (ran.code, version(site), QUESTION in ran.out) == (0, 2, False)


async def test_a_failed_change_of_the_count_alone_is_no_failed_version(site):
    await fail(site, service("good", count=5))

    ran = await at_terminal(site, "job scale -detach web 4")

    assert (ran.code, QUESTION in ran.out) == (0, False)


async def test_a_version_that_was_deployed_is_scaled_without_a_question(site):
    await site.deploy(service("better"))

    ran = await at_terminal(site, "job scale -detach web 4")

    assert (ran.code, QUESTION in ran.out) == (0, False)


async def test_a_version_that_is_still_being_deployed_is_no_failed_version(site):
    await site.begin(service("better"))

    ran = await at_terminal(site, "job scale -detach web 4")

    assert QUESTION not in ran.out


async def test_the_way_back_is_never_a_stopped_version(site):
    await site.api.ask("DELETE", "/v1/job/web")
    marked = {"JobID": "web", "JobVersion": 1, "Stable": True}
    assert (await site.api.put("/v1/job/web/stable", marked)).status == 200
    await fail(site, service("bad"))

    ran = await at_terminal(site, "job scale -detach web 4")

    assert "nodestate job revert 'web' 0" in ran.out


@pytest.mark.parametrize(("status", "code"), [(403, 0), (500, 1)])
async def test_only_a_lack_of_permission_to_read_the_deployment_is_passed_over(
    site, monkeypatch, status, code
):
    await fail(site, service("bad"))
    refusal = ResponseError(status, "no")
    monkeypatch.setattr(Jobs, "deployments", AsyncMock(side_effect=refusal))

    ran = await at_terminal(site, "job scale -detach web 4")

    assert (ran.code, QUESTION in ran.out) == (code, False)


@pytest.mark.parametrize(
    "line",
    [
        "job scale -detach web 0",
        "job scale -detach -yes web 4",
        "job start -detach -yes web",
    ],
)
async def test_a_count_of_zero_and_yes_ask_nothing(site, line):
    await fail(site, service("bad"))
    if "start" in line:
        await site.api.ask("DELETE", "/v1/job/web")

    ran = await at_terminal(site, line)

    assert (ran.code, QUESTION in ran.out) == (0, False)


async def test_a_script_is_not_asked(site):
    await fail(site, service("bad"))

    ran = await site.serving(run_at(site.url, "job scale -detach web 4"))

    assert (ran.code, version(site)) == (0, 2)


async def test_the_change_stays_unstable_when_its_deployment_has_been_collected(site):
    await fail(site, service("bad"))
    await site.api.ask("DELETE", "/v1/job/web")
    state = site.api.replica.state()

    versions = state.history_of(state.job(("default", "web")))

    warning = instability_of(versions[0], versions, [])

    assert warning == "The change after version 0 never became stable."


@pytest.mark.parametrize(
    ("line", "is_told"),
    [
        ("job start -detach web", True),
        ("job start -json web", True),
        ("job run -detach {bad}", True),
        ("job plan {bad}", True),
        ("job revert -detach web 0", True),
        ("job scale -detach web 4", True),
        ("job scale -detach web 0", False),
        ("job run -detach {mended}", False),
    ],
)
async def test_a_script_is_told_of_a_failed_first_version_and_goes_on(
    tmp_path, line, is_told
):
    files = {name: tmp_path / f"{name}.json" for name in ("bad", "mended")}
    for name, path in files.items():
        path.write_text(json.dumps(service(name)))
    async with running_site() as site:
        await fail(site, service("bad"))
        if "scale" not in line:
            await site.api.ask("DELETE", "/v1/job/web")

        ran = await site.serving(run_at(site.url, line.format(**files)))

    is_plan = "plan" in line  # which exits with 1 if allocations would change
    said = ran.out if is_plan else ran.err
    assert ("The deployment of version 0 has failed." in said) == is_told
    assert (ran.code, QUESTION in ran.out) == (is_plan, False)


async def test_a_person_is_asked_even_if_there_is_no_version_to_go_back_to():
    async with running_site() as site:
        await fail(site, service("bad"))
        await site.api.ask("DELETE", "/v1/job/web")

        ran = await at_terminal(site, "job start -detach web")

        assert (QUESTION in ran.out, "job revert" in ran.out) == (True, False)
        assert version(site) == 1


async def test_no_canary_guards_a_group_that_was_scaled_to_zero(site):
    await fail(site, service("bad", Canary=1))
    await site.serving(run_at(site.url, "job scale -detach web 0"))

    ran = await site.serving(run_at(site.url, "job scale -detach web 4"))

    assert "No canary guards this start" in ran.err


async def test_the_list_of_versions_names_each_failed_one(site):
    await fail(site, service("bad"))

    told = (await site.api.get("/v1/job/web/versions?fallback=true")).json

    assert list(told["Unstable"]) == ["1"]


@pytest.mark.parametrize("later", ["purge", "failed"])
async def test_a_replayed_answer_does_not_judge_a_later_version(site, later):
    register = "PUT", "/v1/jobs", {"Job": service("better")}, {"Idempotency-Key": "k"}
    await site.api.ask(*register)
    await site.come_to_rest()
    if later == "purge":
        await site.api.ask("DELETE", "/v1/job/web?purge=true")
    else:
        await fail(site, service("bad"))

    again = await site.api.ask(*register)

    assert (again.status, again.json.get("Unstable", "")) == (200, "")


async def test_a_failed_deployment_is_listed_only_with_its_job(site):
    await fail(site, service("bad"))
    path = "/v1/jobs/failures?deployments=true"

    assert (await site.api.get(f"{path}&namespace=other")).json == []
    del site.api.replica.state().jobs["default", "web"]
    assert (await site.api.get(path)).json == []


async def test_a_failed_deployment_is_past_after_a_change_without_deployments(site):
    async def told():
        listed = await site.api.get("/v1/jobs/failures?deployments=true")
        ran = await site.serving(run_at(site.url, "job status web"))
        return listed.json, "This failure is past" in ran.out

    await fail(site, service("bad"))
    assert await told() == ([(await site.deployment())["ID"]], False)
    assert (await site.api.get("/v1/jobs/failures")).json == []

    await site.api.put("/v1/jobs", {"Job": service("good", MaxParallel=0)})

    assert await told() == ([], True)
