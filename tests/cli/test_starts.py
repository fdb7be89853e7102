"""Tests `job start`, against a real leader."""

import pytest

from nodestate.cli.job import starts
from nodestate.fsm import jobs
from tests.cli.conftest import run_at
from tests.server.api.leading import running_site, service

FILE = """
variable "word" {}
job "web" {
  # A comment that only the file has.
  group "grp" {
    count = 2
    update { max_parallel = 2 }
    scaling { max = 9 }
    network {
      port "http" {}
    }
    service {
      provider = "nomad"
      port     = "http"
    }
    task "app" {
      driver = "raw_exec"
      config { command = "/bin/${var.word}" }
    }
  }
}
"""


async def typing(site, line, typed=""):
    return await site.serving(run_at(site.url, line, typed=typed))


@pytest.fixture
async def site():
    async with running_site() as running:
        ran = await typing(running, "run -detach -var word=sleep -", FILE)
        assert ran.code == 0, ran
        yield running


def stored(site):
    return site.api.replica.state().job(("default", "web"))


@pytest.mark.slow
async def test_job_start_restores_the_same_spec_and_keeps_the_job_source(site):
    before = stored(site)
    await typing(site, "stop -detach web")

    ran = await typing(site, "job start -detach web")

    kept = (await site.api.get("/v1/job/web/submission?version=2")).json
    assert (ran.code, ran.err, stored(site).version) == (0, "", 2)
    assert jobs.is_same_spec(before, stored(site))
    assert (kept["Source"], kept["VariableFlags"]) == (FILE, {"word": "sleep"})


@pytest.mark.slow
async def test_a_job_keeps_its_files_of_variables(site, tmp_path):
    (tmp_path / "words.hcl").write_text('word = "true"')
    await typing(site, f"run -detach -var-file {tmp_path}/words.hcl -", FILE)
    await typing(site, "stop -detach web")

    await typing(site, "job start -detach web")

    kept = (await site.api.get("/v1/job/web/submission?version=3")).json
    assert 'word = "true"' in kept["Variables"]


@pytest.mark.slow
async def test_a_job_changed_while_stopped_starts_without_the_outdated_source(site):
    await site.api.put("/v1/jobs", {"Job": {**service("2", count=1), "Stop": True}})

    ran = await typing(site, "job start web")

    assert ran.out.endswith("Deployment completed successfully\n")
    assert stored(site).task_groups[0].tasks[0].env == {"RELEASE": "2"}
    assert (await site.api.get("/v1/job/web/submission?version=2")).status == 404


async def test_changing_one_field_of_a_stopped_job_drops_its_source(site):
    job = (await site.api.get("/v1/job/web")).json
    await site.api.put("/v1/jobs", {"Job": {**job, "Priority": 70, "Stop": True}})

    await typing(site, "job start -detach web")

    assert (stored(site).priority, stored(site).stop) == (70, False)
    assert (await site.api.get("/v1/job/web/submission?version=2")).status == 404


@pytest.mark.slow
async def test_job_start_fails_instead_of_overwriting_a_concurrent_change(
    site, monkeypatch
):
    source_of = starts._source_of

    async def after_a_change(client, job):
        await client.jobs.register(service("theirs"))
        return await source_of(client, job)

    await typing(site, "stop -detach web")
    monkeypatch.setattr(starts, "_source_of", after_a_change)

    ran = await typing(site, "job start web")

    assert (ran.code, "changed by somebody else" in ran.err) == (1, True)
    assert stored(site).task_groups[0].tasks[0].env == {"RELEASE": "theirs"}


async def test_a_job_that_is_not_stopped_is_left_alone(site):
    ran = await typing(site, "job start web")

    assert (ran.code, "is not stopped" in ran.err, stored(site).version) == (1, True, 0)


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["start", "restart"])
async def test_job_start_and_restart_by_prefix_ask_for_confirmation(site, verb):
    await typing(site, "stop -detach web")

    ran = await typing(site, f"job {verb} we", "n\n")

    assert (ran.out.endswith(f"Cancelling job {verb}\n"), stored(site).stop) == (
        True,
        True,
    )


async def test_a_periodic_job_says_when_it_launches(site):
    (group,) = service()["TaskGroups"]
    del group["Update"]
    job = {"ID": "nightly", "Type": "batch", "TaskGroups": [group]}
    await site.api.put("/v1/jobs", {"Job": {**job, "Periodic": {"Spec": "@daily"}}})
    await typing(site, "stop nightly")

    ran = await typing(site, "job start nightly")

    assert (ran.code, "next launch time: 20" in ran.out) == (0, True), ran
