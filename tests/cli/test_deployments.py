"""Tests the commands for deployments and job versions, against a real leader."""

import asyncio
import json

import pytest

from nodestate.cli.watching import ATTEMPTS_MAX
from tests.build import job_body
from tests.cli.conftest import StoppedClock, run_at
from tests.scripted_server import Answer
from tests.server.api.leading import BROKEN, running_site, service

SUCCESS = "successful: Deployment completed successfully\n"


@pytest.fixture
async def site():
    """Have version 0 of `web` run."""
    async with running_site() as running:
        await running.deploy(service())
        yield running


async def typing(site, line, job=None):
    return await site.serving(run_at(site.url, line, typed=json.dumps(job)))


def words(ran):
    return " ".join(ran.out.split())


async def test_run_follows_the_deployment_to_its_end(site):
    ran = await typing(site, "job run -", service("2"))

    assert ran.code == 0
    assert "of 3 healthy, waits for allocation" in ran.out
    assert ran.out.endswith(SUCCESS)


@pytest.mark.slow
async def test_job_run_monitors_an_auto_revert_and_still_exits_with_1(site):
    job = service(BROKEN, AutoRevert=True, ProgressDeadline=0)

    ran = await typing(site, "job run -", job)

    assert ran.code == 1
    assert "rolling back to job version 0\n==> Monitoring deployment" in ran.out
    assert ran.out.endswith(SUCCESS)


@pytest.mark.slow
async def test_a_failed_deployment_of_an_earlier_version_does_not_fail_job_run(site):
    await site.deploy(service(BROKEN, ProgressDeadline=0))

    ran = await typing(site, "job run -", service("2", MaxParallel=0))

    assert (ran.code, "Monitoring deployment" in ran.out) == (0, False)


@pytest.mark.slow
async def test_job_plan_lists_the_steps_of_the_rollout(site):
    ran = await typing(site, "job plan -", service("2", Canary=1))

    assert 'Rollout of task group "grp":\n1. Start 1 allocation as canary' in ran.out
    assert "1 canary" in ran.out
    assert "4. Replace 2 allocations, 1 at a time" in ran.out
    assert "This takes at least 30s." in ran.out


@pytest.mark.slow
@pytest.mark.parametrize("line", ["deployment status {}", "job status web"])
async def test_status_suggests_the_promote_command_for_healthy_canaries(site, line):
    id_ = (await site.deploy(service("2", Canary=1)))[:8]

    ran = await typing(site, line.format(id_))

    assert "Unhealthy Progress Deadline grp false 3 1 1 1 0" in words(ran)
    assert f"nodestate deployment promote {id_}" in ran.out


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    "line", ["deployment promote {}", "job promote -group grp web"]
)
async def test_promote_monitors_the_deployment_until_it_succeeds(site, line):
    id_ = await site.deploy(service("2", Canary=1))

    ran = await typing(site, line.format(id_[:8]))

    assert (ran.code, ran.out.endswith(SUCCESS)) == (0, True)


@pytest.mark.slow
async def test_a_deployment_is_paused_listed_and_resumed(site):
    id_ = (await site.begin(service("2")))[:8]

    await typing(site, f"deployment pause {id_}")
    listed = await typing(site, "deployment list")
    resumed = await typing(site, f"deployment resume {id_}")

    assert f"Description {id_} web 1 paused" in words(listed)
    assert resumed.out.endswith(SUCCESS)


@pytest.mark.slow
async def test_deployment_fail_monitors_the_auto_revert(site):
    id_ = await site.begin(service("2", AutoRevert=True))

    ran = await typing(site, f"deployment fail {id_}")

    assert (ran.code, ran.out.endswith(SUCCESS)) == (0, True)
    assert "Auto-reverted to job version 0." in ran.out


@pytest.mark.sweep
@pytest.mark.parametrize("verb", ["promote", "fail", "pause", "resume"])
async def test_a_refused_deployment_command_prints_no_http_status_code(site, verb):
    id_ = (await site.deployment())["ID"]

    ran = await typing(site, f"deployment {verb} {id_}")

    assert (ran.code, "response code" in ran.err) == (1, False), ran.err
    assert f"deployment status {id_}" in ran.hint


async def test_promote_says_that_the_canaries_are_not_healthy_yet(site):
    await site.begin(service("2", Canary=1))

    ran = await typing(site, "job promote web")

    assert ran.code == 1
    assert '"grp" has 0/1 healthy' in ran.err
    assert "response code" not in ran.err


@pytest.mark.slow
async def test_a_job_lists_its_own_deployments_or_shows_the_latest(site):
    first = (await site.deployment())["ID"]
    second = await site.deploy(service("2", Canary=1))
    await site.begin({**service(), "ID": "other"})

    listed = await typing(site, "job deployments web")
    latest = await typing(site, "job deployments -latest web")
    as_json = await typing(site, "job deployments -latest -json web")

    assert [line[:8] for line in listed.out.splitlines()[1:]] == [second[:8], first[:8]]
    assert words(latest).startswith(f"ID = {second[:8]}")
    assert "Waits For" in latest.out
    assert json.loads(as_json.out)["ID"] == second


@pytest.mark.slow
async def test_history_shows_what_scaling_and_reverting_did(site):
    for line in ("job scale web 5", "job revert web 0"):
        assert (await typing(site, line)).out.endswith(SUCCESS)

    ran = await typing(site, "job history -p -version 2 web")

    assert words(ran).startswith("Version = 2 Stable = true")
    assert 'Count: "5" => "3"' in ran.out


@pytest.mark.slow
async def test_job_history_can_diff_against_version_0(site):
    for count in 5, 7:
        job = service(count=count)
        job["TaskGroups"][0]["Tasks"][0]["Resources"] = {"CPU": 21}
        await typing(site, "job run -detach -preserve-resources -", job)

    ran = await typing(site, "job history -diff-version 0 -version 2 web")
    unknown = await typing(site, "job history -diff-version 9 web")

    assert 'Count: "3" => "7"' in ran.out
    assert "CPU" not in ran.out
    assert 'has no version "9"' in unknown.err


@pytest.mark.slow
async def test_a_dispatch_takes_a_priority(site):
    parent = job_body("print", Type="batch", ParameterizedJob={})
    await typing(site, "job run -detach -", parent)

    ran = await typing(site, "job dispatch -json -priority 80 print")
    refused = await typing(site, "job dispatch -priority 500 print")

    child = json.loads(ran.out)["DispatchedJobID"]
    assert '"Priority": 80' in (await typing(site, f"job inspect {child}")).out
    assert "from 1 to 100" in refused.err


async def test_run_can_preserve_counts(site):
    await typing(site, "job run -detach -preserve-counts -", service("2", count=9))

    ran = await typing(site, "job history -json web")

    assert [job["TaskGroups"][0]["Count"] for job in json.loads(ran.out)] == [3, 3]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("job scale web", "two or three arguments"),
        ("job scale web many", 'integer, not "many"'),
        ("job scale web other 2", 'task group "other"'),
        ("job revert web 9", "at version 9 not found"),
        ("job history -version 9 web", "has no version 9: it has 0"),
        ("job promote -group gpr web", 'no task group "gpr": it has grp'),
        (
            "job promote web",
            'deployment: can\'t promote terminal deployment; it has ended as "successful"',
        ),
        ("deployment fail ffffff", "No deployment(s) with prefix"),
    ],
)
async def test_invalid_scale_revert_history_or_promote_arguments_are_explained(
    site, line, complaint
):
    ran = await typing(site, line)

    assert (ran.code, ran.out) == (1, "")
    assert complaint in ran.err


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("status", "failures", "code"),
    [(503, 2, 0), (503, ATTEMPTS_MAX, 1), (500, 2, 0), (429, 2, 0), (501, 1, 1), (403, 1, 1)],
)  # fmt: skip
async def test_the_monitor_waits_for_a_leader_but_not_for_ever(
    scripted, run, monkeypatch, status, failures, code
):
    monkeypatch.setattr(StoppedClock, "sleep", lambda *_: asyncio.sleep(0))
    done = {"ID": "abcd", "Status": "successful"}
    leaderless = [Answer("No cluster leader", status)] * failures
    scripted.on("/v1/deployments", Answer([done]))
    scripted.on("/v1/deployment/abcd", *leaderless, Answer(done))
    scripted.on("/v1/deployment/progress/abcd", Answer({"Deployment": done}))

    assert (await run("deployment status -monitor abcd")).code == code


async def test_deployment_status_works_against_nomad_which_has_no_progress_route(
    scripted, run
):
    done = {"ID": "abcd", "Status": "successful", "TaskGroups": None}
    refusal = "deployment lookup failed: index error: UUID must be 36 characters"
    scripted.on("/v1/deployments", Answer([done]))
    scripted.on("/v1/deployment/abcd", Answer(done))
    scripted.on("/v1/deployment/progress/abcd", Answer(refusal, 500))

    ran = await run("deployment status abcd")

    assert (ran.code, "successful" in ran.out) == (0, True)


async def test_the_last_digit_of_an_odd_length_id_prefix_must_match(scripted, run):
    scripted.on("/v1/deployments", Answer([{"ID": "abcd"}]))

    ran = await run("deployment fail abd")

    assert ran.err == 'No deployment(s) with prefix or id "abd" found\n'
