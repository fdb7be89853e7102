"""Tests that `doctor` names the jobs that run although a part of them is ignored."""

from msgspec.structs import replace

from nodestate.acl.permissions import Permissions
from nodestate.model.job import JobStatus
from nodestate.server.api.endpoints.doctor.rule_findings import find_notes
from tests.server.api.working import submit
from tests.steps import finish

REGIONS = {"Regions": [{"Name": "a"}]}


async def test_a_job_with_an_ignored_block_is_a_note_for_tokens_that_may_list_it(api):
    await submit(api, "plain")
    await submit(api, "wide", Multiregion=REGIONS)
    await submit(api, "stopped", Multiregion=REGIONS, Stop=True)
    await submit(api, "done", Multiregion=REGIONS)
    jobs = api.replica.state().jobs
    jobs["default", "done"] = replace(jobs["default", "done"], status=JobStatus.DEAD)

    found = (await api.get("/v1/status/doctor")).json["Findings"]

    (note,) = (one for one in found if one["Check"] == "jobs-ignored")
    assert (note["Severity"], note["Title"].partition(": ")[2]) == ("note", "wide")
    assert "job inspect -namespace '*' JOB" in note["Command"]
    notes = finish(find_notes(api.replica.state(), Permissions(), 0))
    assert [one.check for one in notes] == ["token"]
