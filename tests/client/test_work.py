"""Tests what each of the client's calls for jobs and allocations sends and returns."""

from typing import get_args, get_type_hints

import pytest

from nodestate.client import Query, work
from nodestate.errors import ResponseError
from nodestate.server.api.routes import ROUTES
from tests.scripted_server import Answer
from tests.scripted_work import ALLOC_ID, EVAL_ID, allocation


@pytest.mark.parametrize(
    ("part", "path"),
    [
        (work.Jobs, "/v1/jobs"),
        (work.Allocations, "/v1/allocations"),
        (work.Evaluations, "/v1/evaluations"),
        (work.Deployments, "/v1/deployments"),
        (work.ScalingPolicies, "/v1/scaling/policies"),
    ],
)
def test_a_list_offers_only_options_that_the_server_reads(part, path):
    (route,) = (one for one in ROUTES if one.path == path and not one.is_write)
    (options,) = get_args(get_type_hints(part.list)["options"])

    read = {parameter.name for parameter in route.operation.parameters}

    assert options.__optional_keys__ <= read


async def test_programs_that_pass_meta_to_other_lists_keep_working(scripted, client):
    scripted.on("/v1/allocations", Answer([]))
    scripted.on("/v1/evaluations", Answer([]))

    assert await client.allocations.list(meta=True) == []
    assert await client.evaluations.list(meta=True) == []


# Jobs: what each call sends.


async def test_ids_are_quoted(scripted, client):
    scripted.on("/v1/job/a/b?c/summary", Answer({"JobID": "a/b?c", "Summary": {}}))

    read = await client.jobs.summary("a/b?c", Query(index=3, stale=True)).answer()

    assert read.value.job_id == "a/b?c"
    assert scripted.asked[0].query == {"index": "3", "wait": "25000ms", "stale": "true"}


async def test_a_job_registration_sends_the_callers_idempotency_key(scripted, client):
    scripted.on("/v1/jobs", Answer({"EvalID": EVAL_ID, "Index": 7}))

    written = await client.jobs.register({"ID": "web"}, idempotency_key="k")

    assert (written.eval_id, written.index) == (EVAL_ID, 7)
    assert scripted.asked[0].headers["Idempotency-Key"] == "k"


async def test_an_answer_of_the_wrong_json_type_is_an_error(scripted, client):
    scripted.on("/v1/job/web", Answer([]))

    with pytest.raises(ResponseError, match="unexpected body: Expected `object`"):
        await client.jobs.stop("web")


# Allocations: what each call sends, and which version they are of.


async def test_an_allocation_knows_its_version_in_full_and_in_lists(scripted, client):
    scripted.on("/v1/allocations", Answer([allocation()]))
    full = {**allocation(), "JobVersion": 0, "Job": {"Type": "batch", "Version": 5}}
    scripted.on(f"/v1/allocation/{ALLOC_ID}", Answer(full))

    listed = await client.allocations.list(prefix="a1").answer()
    read = await client.allocations.read(ALLOC_ID).answer()

    assert [each.version for each in listed.value] == [3]
    assert read.value.version == 5
