"""Tests that a system job is updated at the pace that its author wrote, even if
that is a default.
"""

import pytest

from nodestate.agents.assignments import Assignment
from nodestate.client.decoding import decode_answer
from nodestate.jobspec.defaults import complete_job
from nodestate.model.command import RaiseVersion, RegisterJob
from nodestate.model.deployment import update_of
from nodestate.model.versions import LATEST_VERSION, without_newer_fields
from tests.build import SECOND_NS, group_body, job_body, set_version
from tests.server.api.conftest import NODE_ID
from tests.server.api.working import add_node, schedule, submit

SLOW = {"MaxParallel": 1, "Stagger": 30 * SECOND_NS}
PLAIN = {"MaxParallel": 1}
QUICK = {"Stagger": 2 * SECOND_NS}
FILLED = {
    "MaxParallel": 1, "HealthCheck": "checks", "MinHealthyTime": 10 * SECOND_NS,
    "HealthyDeadline": 300 * SECOND_NS, "ProgressDeadline": 600 * SECOND_NS,
    "AutoRevert": False, "AutoPromote": False, "Canary": 0,
}  # fmt: skip


async def run(api, of_job, of_group=None, **fields):
    groups = [group_body(Name="g", Count=1, Update=of_group)]
    await submit(api, Type="system", Update=of_job, TaskGroups=groups, **fields)


def store(api, version, of_job, of_group=None):
    """Store two versions of the job, as the leader of an older state proposes them."""
    set_version(api.replica.state(), version)
    groups = [group_body(Name="g", Count=1, Update=of_group)]
    for priority in 50, 60:
        sent = job_body(
            Type="system", Update=of_job, TaskGroups=groups, Priority=priority
        )
        command = RegisterJob(job=complete_job(sent), at_ns=0, seed=b"")
        api.replica.apply(without_newer_fields(command, version))


def stored(api):
    return api.replica.state().job(("default", "web"))


def pace_s(api):
    job = stored(api)
    update = update_of(job, job.task_groups[0], LATEST_VERSION)
    return update.min_healthy_time // SECOND_NS


def upgrade(api):
    api.replica.apply(RaiseVersion(at_ns=0, version=LATEST_VERSION))


async def send_back(api, **of_update):
    job = (await api.get("/v1/job/web")).json
    job["TaskGroups"][0]["Update"] |= of_update
    assert (await api.put("/v1/jobs", {"Job": job})).status == 200


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("of_job", "of_group", "seconds"),
    [
        (SLOW, None, 30),
        (None, SLOW, 30),
        (SLOW, {"MinHealthyTime": 5 * SECOND_NS, "Stagger": None}, 30),
        (SLOW | {"MinHealthyTime": 60 * SECOND_NS}, None, 60),
        (SLOW, QUICK, 2),
        (PLAIN, None, 10),
        ({"Stagger": None, "MinHealthyTime": 10 * SECOND_NS}, None, 10),
        (QUICK, {"MinHealthyTime": 10 * SECOND_NS}, 10),
        (None, FILLED | QUICK, 2),
        (None, FILLED | SLOW, 30),
    ],
)
async def test_a_system_jobs_pace_is_the_longer_of_its_explicit_update_times(
    api, of_job, of_group, seconds
):
    await run(api, of_job, of_group)
    assert pace_s(api) == seconds

    await send_back(api)
    assert stored(api).version == 0

    await send_back(api, MaxParallel=2)
    assert (stored(api).version, pace_s(api)) == (1, seconds)


async def test_a_stagger_added_to_a_job_that_was_read_back_sets_its_pace(api):
    await run(api, QUICK)

    await send_back(api, **SLOW)

    assert pace_s(api) == 30


async def test_an_explicit_default_stagger_changes_no_answer_and_makes_no_version(api):
    await run(api, PLAIN)
    plain = (await api.get("/v1/job/web")).json

    await run(api, SLOW)
    assert stored(api).version == 0

    await run(api, SLOW, Priority=60)
    slow = (await api.get("/v1/job/web")).json
    assert (pace_s(api), slow["TaskGroups"]) == (30, plain["TaskGroups"])
    await run(api, PLAIN, Priority=70)
    assert pace_s(api) == 10


async def test_a_service_job_stores_no_explicit_pace(api):
    await submit(api, Update=SLOW)

    assert not stored(api).task_groups[0].update.explicit_pace


async def test_the_agents_health_wait_equals_the_system_jobs_pace(api):
    await add_node(api)
    await run(api, SLOW)
    schedule(api)

    answer = await api.get(f"/v1/node/{NODE_ID}/allocations")

    (assigned,) = decode_answer(answer.text.encode(), list[Assignment])
    assert assigned.health_ns[0] == 30 * SECOND_NS


@pytest.mark.sweep
@pytest.mark.parametrize("how", ["scale", "revert", "send back"])
@pytest.mark.parametrize(
    ("version", "of_job", "of_group", "seconds"),
    [
        (6, SLOW, None, 30),
        (6, QUICK, None, 2),
        (6, None, PLAIN, 10),
        (7, SLOW, None, 10),
    ],
)
async def test_a_job_stored_by_an_older_release_keeps_its_pace_after_the_upgrade(
    api, how, version, of_job, of_group, seconds
):
    store(api, version, of_job, of_group)
    upgrade(api)

    if how == "scale":
        await api.put("/v1/job/web/scale", {"Count": 1, "Target": {"Group": "g"}})
    elif how == "revert":
        await api.put("/v1/job/web/revert", {"JobID": "web", "JobVersion": 0})
    else:
        await send_back(api, MaxParallel=2)

    assert (stored(api).version, pace_s(api)) == (2, seconds)


@pytest.mark.parametrize("versions", [[], [7], [7, 8]])
async def test_an_old_system_job_keeps_its_pace_whichever_versions_the_state_passed(
    api, versions
):
    store(api, 6, SLOW)
    for version in versions:
        api.replica.apply(RaiseVersion(at_ns=0, version=version))
    upgrade(api)

    await api.put("/v1/job/web/scale", {"Count": 1, "Target": {"Group": "g"}})

    assert (stored(api).version, pace_s(api)) == (2, 30)
