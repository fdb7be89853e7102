"""A replica that does not know the cluster's state version drops no field of a write."""

import asyncio

import pytest

from nodestate.calls.problems import VERSION_NOT_AGREED, VERSION_NOT_LEARNED
from nodestate.model.versions import LATEST_VERSION
from tests.api.conftest import NODE_PATH, SECRET
from tests.api.working import run_job
from tests.build import job_body, node_body, set_version

LIMITED = {"Node": node_body(NodeMaxAllocs=7)}
REASON = {"X-Nodestate-Reason": "why"}
CLOSE = ("PUT", f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"})
DRAIN = ("PUT", f"{NODE_PATH}/drain", {"DrainSpec": {"Deadline": 10**12}})
SCHEDULER = "/v1/operator/scheduler/configuration"
# Each request, by a text that its command has only if nothing was dropped.
WITH_NEWER_FIELDS = {
    "node_max_allocs=7": ("PUT", "/v1/nodes", LIMITED),
    "note='why'": (*CLOSE, REASON),
    "source=JobSource": ("PUT", "/v1/jobs", {"Job": job_body(), "Submission": {"Source": "a"}}),
    "ui=JobUi": ("PUT", "/v1/jobs", {"Job": job_body(UI={"Description": "a"})}),
    "keeps_resources=True": ("PUT", "/v1/jobs", {"Job": job_body(), "PreserveResources": True}),
    "no_shutdown_delay=True": ("DELETE", "/v1/job/web?no_shutdown_delay=true"),
    "batch_scheduler_enabled=True": ("PUT", SCHEDULER, {"PreemptionConfig": {"BatchSchedulerEnabled": True}}),
    "removed_ids=('a',)": ("PUT", f"{NODE_PATH}/services", {"SecretID": SECRET, "Deregister": ["a"]}),
}  # fmt: skip
PLAIN = [
    DRAIN,
    CLOSE,
    ("PUT", "/v1/nodes", {"Node": node_body()}),
    ("PUT", "/v1/jobs", {"Job": job_body()}),
    ("DELETE", "/v1/job/web"),
]


def put_at(api, version, *, is_caught_up=True):
    set_version(api.replica.state(), version)
    api.replica.caught_up = is_caught_up


async def held(api, *request):
    """Send a request, and return its task a second before its deadline."""
    timer_count = api.clock.timer_count()
    asking = asyncio.create_task(api.ask(*request))
    await api.until(lambda: asking.done() or api.clock.timer_count() > timer_count)
    await api.clock.step(api.services.config.propose_timeout_s - 1)
    return asking


@pytest.mark.sweep
@pytest.mark.parametrize("kept", WITH_NEWER_FIELDS)
async def test_a_write_waits_for_the_state_version_and_keeps_its_newer_fields(
    api, kept
):
    await run_job(api)
    put_at(api, 0, is_caught_up=False)
    index = api.replica.applied_index()

    asking = await held(api, *WITH_NEWER_FIELDS[kept])
    assert api.replica.applied_index() == index
    put_at(api, LATEST_VERSION, is_caught_up=False)
    await api.pass_time(asking, 0.1)

    answer = await asking
    assert answer.status == 200, answer.text
    assert "upgraded" not in f"{answer.headers} {answer.text}"
    assert kept in repr(api.proposer.commands[-1])


@pytest.mark.sweep
@pytest.mark.parametrize("kept", WITH_NEWER_FIELDS)
@pytest.mark.parametrize(
    ("version", "is_caught_up", "problem"),
    [(0, True, VERSION_NOT_AGREED), (4, False, VERSION_NOT_LEARNED)],
)
async def test_a_write_waiting_for_the_state_version_gets_503_with_the_cause_at_its_deadline(
    api, kept, version, is_caught_up, problem
):
    await run_job(api)
    put_at(api, version, is_caught_up=is_caught_up)
    index = api.replica.applied_index()

    asking = await held(api, *WITH_NEWER_FIELDS[kept])
    await api.clock.step(1)

    answer = await asking
    assert (answer.status, answer.text, answer.outcome) == (503, problem.text, "none")
    assert api.replica.applied_index() == index


@pytest.mark.sweep
@pytest.mark.parametrize("plain", PLAIN)
async def test_other_writes_overtake_a_write_that_waits_for_the_state_version(
    make_api, plain
):
    api = await make_api(proposals_max=1)
    await run_job(api)
    put_at(api, 0)
    asking = await held(api, "PUT", "/v1/nodes", LIMITED)

    assert (await api.ask(*plain)).status == 200

    await api.clock.step(1)
    assert (await asking).status == 503


@pytest.mark.parametrize(("version", "is_caught_up"), [(1, True), (7, False)])
async def test_a_write_does_not_wait_for_the_state_version_in_an_upgrade_or_if_its_fields_are_known(
    api, version, is_caught_up
):
    put_at(api, version, is_caught_up=is_caught_up)

    assert (await api.put("/v1/nodes", LIMITED)).status == 200


async def test_a_drain_waits_for_the_state_version_while_the_server_may_have_missed_start_first(
    api,
):
    await api.register()
    put_at(api, 0, is_caught_up=False)

    asking = await held(api, *DRAIN)
    await api.clock.step(1)

    assert (await asking).status == 503


async def test_a_stopping_server_ends_the_wait_for_the_state_version_with_503(api):
    put_at(api, 0)
    asking = await held(api, "PUT", "/v1/nodes", LIMITED)

    api.services.is_stopping = True
    await api.clock.step(0.1)

    assert (await asking).status == 503


async def test_a_policy_for_all_jobs_waits_for_the_state_version(acl_api):
    api = acl_api
    token = {"X-Nomad-Token": (await api.put("/v1/acl/bootstrap")).json["SecretID"]}
    policy = {"Name": "a", "Rules": 'node { policy = "read" }'}
    scope = {"JobACL": {"Namespace": "default", "JobID": "*"}}
    put_at(api, 5, is_caught_up=False)

    asking = await held(api, "PUT", "/v1/acl/policy/a", policy | scope, token)
    put_at(api, LATEST_VERSION)
    await api.clock.step(0.1)

    assert (await asking).status == 200
    assert api.replica.state().acl_policies["a"].is_for_all_jobs


@pytest.mark.parametrize(("version", "notes"), [(LATEST_VERSION, ["why"]), (0, [])])
async def test_a_peer_removal_waits_briefly_for_the_state_version_to_log_its_reason(
    three, version, notes
):
    put_at(three, 0)
    three.clock.call_later(0.1, lambda: put_at(three, version))

    path = "/v1/operator/raft/peer?id=server3"
    asking = await held(three, "DELETE", path, None, REASON)

    assert (await asking).status == 200
    assert [one.note for one in three.proposer.commands] == notes
