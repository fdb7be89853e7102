"""Tests that the source file submitted with a job is kept with the job version that it made."""

import pytest

from nodestate.model.encoding import MSGPACK
from nodestate.model.job import JOB_VERSIONS_MAX
from nodestate.model.secrets import without_secrets
from nodestate.server.api import job_sources
from tests.build import job_body
from tests.server.api.guarding import told
from tests.server.api.leading import BROKEN, service
from tests.server.api.working import run_job, submit

SENT = {
    "Source": 'job "web" { ... }',
    "Format": "hcl2",
    "VariableFlags": {"n": "hunter2"},
    "Variables": "m = 2\n",
}
PATH = "/v1/job/web/submission"


async def register(api, **fields):
    answer = await api.put("/v1/jobs", {"Job": job_body(**fields), "Submission": SENT})
    assert answer.status == 200, answer.text
    return answer


async def test_the_source_is_read_back_by_version(api):
    written = await register(api)
    await submit(api, Priority=60)

    first = await api.get(f"{PATH}?version=0")

    place = {"JobID": "web", "Namespace": "default", "Version": 0}
    assert first.json == SENT | place | {"JobModifyIndex": written.index}
    for version in 1, 7:
        assert told(await api.get(f"{PATH}?version={version}")) == (
            404,
            "job source not found",
        )


async def sources(api):
    """Return the source of each version of the job, the oldest first."""
    newest = (await api.get("/v1/job/web")).json["Version"]
    answers = [await api.get(f"{PATH}?version={one}") for one in range(newest + 1)]
    return [one.json["Source"] if one.status == 200 else None for one in answers]


async def scale_revert_and_stop(api):
    await register(api)
    scaled = {"Count": 2, "Target": {"Group": job_body()["TaskGroups"][0]["Name"]}}
    await api.put("/v1/job/web/scale", scaled)
    await submit(api, Priority=60)
    await api.put("/v1/job/web/scale", scaled)
    await api.put("/v1/job/web/revert", {"JobID": "web", "JobVersion": 1})
    await api.ask("DELETE", "/v1/job/web")


async def test_a_scaled_reverted_or_stopped_version_keeps_the_source_of_its_origin(api):
    await scale_revert_and_stop(api)

    text = SENT["Source"]
    assert await sources(api) == [text, text, None, None, text, text]
    assert (await api.get(f"{PATH}?version=5")).json.items() >= SENT.items()


async def test_a_rollback_has_the_source_of_the_stable_version(site):
    for release in "1", BROKEN:
        job = service(release, AutoRevert=True, ProgressDeadline=0)
        await site.api.put("/v1/jobs", {"Job": job, "Submission": {"Source": release}})
        await site.come_to_rest()

    assert await sources(site.api) == ["1", BROKEN, "1"]


async def test_empty_variable_flags_are_read_as_an_empty_map(api):
    """Nomad's page shows no box for variables if they are null."""
    sent = {"Source": "x", "VariableFlags": {}}
    await api.put("/v1/jobs", {"Job": job_body(), "Submission": sent})

    assert (await api.get(f"{PATH}?version=0")).json["VariableFlags"] == {}


@pytest.mark.parametrize("query", ["", "?version=x", "?version=-1"])
async def test_the_version_must_be_a_number(api, query):
    assert told(await api.get(PATH + query)) == (400, job_sources.BAD_VERSION)


async def test_sources_are_removed_with_old_versions_and_by_a_purge(api):
    await run_job(api)
    for priority in range(1, JOB_VERSIONS_MAX + 3):
        await register(api, Priority=priority)
    assert len(api.replica.state().job_sources) == JOB_VERSIONS_MAX

    await api.ask("DELETE", "/v1/job/web?purge=true")

    assert api.replica.state().job_sources == {}


async def test_a_two_megabyte_source_is_discarded_with_a_warning_and_the_job_is_registered(
    api,
):
    body = {"Job": job_body(), "Submission": {"Source": "x" * 2_000_000}}

    answer = await api.put("/v1/jobs", body)

    assert answer.json["Warnings"].endswith(
        "job source size of 2.0 MB exceeds maximum of 1.0 MB and will be discarded"
    )
    assert (await api.get("/v1/job/web")).status == 200
    assert (await api.get("/v1/job/web/submission?version=0")).status == 404


@pytest.mark.parametrize("submission", [None, {"Source": "x"}])
async def test_a_submission_does_not_raise_the_body_limit_for_the_job(
    make_api, submission
):
    api = await make_api(body_bytes_max=2048)
    body = {"Job": job_body(Meta={"a": "x" * 2048}), "Submission": submission}

    answer = await api.put("/v1/jobs", body)

    assert (answer.status, "(body_bytes_max)" in answer.text) == (413, True)


async def test_without_secrets_strips_source_variables_from_commands_and_events(api):
    await register(api)

    command, events = (
        api.proposer.commands[-1],
        api.replica.event_buffer.up_to(99)[-1].events,
    )

    assert b"hunter2" in MSGPACK.encode(command)
    assert b"hunter2" not in MSGPACK.encode(without_secrets((command, events)))


async def test_a_job_whose_id_ends_like_the_route_is_still_read_and_stopped(api):
    await submit(api, "web/submission")

    assert (await api.get(PATH)).json["ID"] == "web/submission"
    assert (await api.ask("DELETE", PATH)).json["EvalID"]
