"""Tests deployments and scaling over HTTP, beyond what the recordings of Nomad cover."""

import asyncio
import json

import pytest

from nodestate.model.command import DeregisterJob
from nodestate.planning.deployments import DeploymentWaits
from nodestate.server.api.endpoints.deployments import _WAITS
from nodestate.server.api.endpoints.jobs.writes import JOB_AND_VERSION
from tests.server.api.conftest import UNKNOWN_ID
from tests.server.api.guarding import KINDS
from tests.server.api.leading import BROKEN, service
from tests.server.api.working import schedule, still_waits, submit

GROUP = {"Target": {"Group": "grp"}}


async def waits_of(site, id_):
    return (await site.api.get(f"/v1/deployment/progress/{id_}")).json["WaitsFor"]


async def test_a_blocking_deployment_read_wakes_on_health_and_not_on_running(site):
    path = f"/v1/deployment/{await site.begin(service(count=1))}"
    (allocation,) = site.api.replica.state().allocations
    index = (await site.api.get(path)).index
    reading = asyncio.create_task(site.api.get(f"{path}?index={index}"))
    await site.api.until_waiting()

    await site.report({"ID": allocation, "ClientStatus": "running"})
    await still_waits(site.api)
    await site.round()

    assert (await reading).json["TaskGroups"]["grp"]["HealthyAllocs"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("reverse", ["false", "true"])
async def test_pages_of_deployments_are_in_the_order_of_creation(site, reverse):
    made = [await site.begin(service(release)) for release in "12345"]
    listed, token = [], ""
    for _ in range(3):
        query = f"per_page=2&reverse={reverse}&next_token={token}"
        page = await site.api.get(f"/v1/deployments?{query}")
        listed += page.each("ID")
        token = page.headers.get("x-nomad-nexttoken")

    assert (listed, token) == (made[::-1] if reverse == "true" else made, None)


async def test_a_deployment_names_the_allocations_that_it_waits_for(site):
    id_ = await site.begin(service(count=5))
    (waits,) = await waits_of(site, id_)

    assert (waits["Reason"], len(waits["AllocationIDs"])) == ("health", 5)
    assert waits["Text"].startswith(f"allocations {waits['AllocationIDs'][0][:8]} on")
    assert waits["Text"].endswith("on alpha and 2 more to become healthy")
    await site.come_to_rest()
    assert await waits_of(site, id_) == []


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("job", "reason"),
    [
        (service("2", Canary=1), "promotion"),
        (service(BROKEN), "reschedule"),
        (service(count=60), "room"),
    ],
)
async def test_a_stalled_deployment_says_whether_it_waits_for_promotion_reschedule_or_room(
    site, job, reason
):
    await site.deploy(service())

    (waits,) = await waits_of(site, await site.deploy(job))

    assert waits["Reason"] == reason


def test_every_reason_for_a_deployment_to_wait_has_a_text():
    assert set(_WAITS) == set(DeploymentWaits) - {DeploymentWaits.NOTHING}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("path", "body", "words"),
    [
        ("deployment/pause/{}", {"Paused": True}, "expected Pause"),
        ("deployment/promote/{}", {"Groups": "grp"}, "expected a list"),
        ("deployment/promote/{}", {"Groups": ["g" * 20_000]}, "at most"),
        ("deployment/allocation-health/{}", {"HealthyAllocationIDs": ["x"]}, "UUID"),
        ("job/web/revert", {"JobID": "web", "Version": 1}, "expected JobVersion"),
        ("job/web/scale", {**GROUP, "Cuont": 1}, "expected Count"),
        ("job/web/scale", {**GROUP, "Count": 1 << 70}, "Count"),
        ("job/web/scale", {**GROUP, "Meta": [1]}, "expected an object"),
        ("job/web/scale", {**GROUP, "Meta": {"a": "b" * 70_000}}, "META_BYTES_MAX"),
    ],
)
async def test_an_invalid_deployment_revert_or_scale_request_is_400_and_writes_nothing(
    site, path, body, words
):
    id_ = await site.begin(service())
    before = site.api.replica.applied_index()
    named = {"DeploymentID": id_} if "{}" in path else {}

    answer = await site.api.put(f"/v1/{path.format(id_)}", body | named)

    assert (answer.status, site.api.replica.applied_index()) == (400, before)
    assert words in answer.text


async def test_a_deployment_write_without_an_action_lists_the_actions(api):
    answer = await api.put(f"/v1/deployment/{UNKNOWN_ID}")

    assert answer.status == 404
    assert "promote/" in answer.text


@pytest.mark.sweep
@pytest.mark.parametrize(
    "id_",
    ["web/scale", "web/revert", "web/stable", "web/dispatch", "web/periodic/force"],
)
async def test_a_job_whose_id_ends_like_an_action_is_read_and_stopped(api, id_):
    await submit(api)
    await submit(api, id_)

    assert (await api.get(f"/v1/job/{id_}")).json["ID"] == id_
    await api.ask("DELETE", f"/v1/job/{id_}?purge=true")
    assert (await api.get("/v1/jobs")).each("ID") == ["web"]


async def test_the_newest_twenty_scaling_events_are_kept(api):
    await submit(api)
    for number in range(21):
        await api.put("/v1/job/web/scale", {**GROUP, "Meta": {"n": number}})

    events = (await api.get("/v1/job/web/scale")).json["TaskGroups"]["grp"]["Events"]

    assert [one["Meta"]["n"] for one in events] == [*range(20, 0, -1)]


async def test_canaries_are_not_in_the_scale_status(site):
    await site.deploy(service())
    await site.deploy(service("2", Canary=2))

    group = (await site.api.get("/v1/job/web/scale")).json["TaskGroups"]["grp"]

    assert (group["Placed"], group["Running"], group["Healthy"]) == (3, 3, 3)


async def test_scaling_policies_are_listed_by_page_and_by_namespace(api):
    groups = service(scaling={"Max": 5})["TaskGroups"]
    for id_, namespace in (("a", "default"), ("b", "default"), ("c", "team")):
        await submit(api, id_, Namespace=namespace, TaskGroups=groups)
    path = "/v1/scaling/policies?namespace=*&per_page=2"

    first = await api.get(path)
    rest = await api.get(f"{path}&next_token={first.headers['x-nomad-nexttoken']}")
    of_team = await api.get("/v1/scaling/policies?namespace=team")

    assert sorted(one["Target"]["Job"] for one in first.json + rest.json) == [*"abc"]
    assert [one["Target"]["Job"] for one in of_team.json] == ["c"]


@pytest.mark.parametrize(
    ("action", "body"),
    [("scale", {**GROUP, "Count": 2}), ("revert", {"JobID": "web", "JobVersion": 0})],
)
async def test_scale_and_revert_are_refused_while_job_registration_is_rejected(
    api, action, body
):
    await submit(api)
    await submit(api, Priority=60)
    closed = {"RejectJobRegistration": True}
    await api.put("/v1/operator/scheduler/configuration", closed)

    assert (await api.put(f"/v1/job/web/{action}", body)).status == 403


async def test_scaling_keeps_to_the_limits_of_a_registration(api):
    await submit(api)

    answer = await api.put("/v1/job/web/scale", {**GROUP, "Count": 50_001})

    assert answer.status == 400


async def test_an_allocation_reads_the_same_when_its_version_becomes_stable(site):
    await site.begin(service(count=1))
    (id_,) = site.api.replica.state().allocations
    before = await site.api.get(f"/v1/allocation/{id_}")

    await site.api.put("/v1/job/web/stable", {"JobID": "web", "Stable": True})

    after = await site.api.get(f"/v1/allocation/{id_}")
    assert (after.index, after.body) == (before.index, before.body)


async def test_a_number_too_large_to_store_is_refused_in_a_scaling_event(api):
    await submit(api)

    answer = await api.put("/v1/job/web/scale", {**GROUP, "Meta": {"load": 2**64}})

    assert answer.status == 400


async def test_preserve_counts_cannot_exceed_job_max_count(api):
    (group,) = service(count=30_000)["TaskGroups"]
    await submit(api, TaskGroups=[group])
    job = service(count=1)
    job["TaskGroups"].append(group | {"Name": "other"})

    answer = await api.put("/v1/jobs", {"Job": job, "PreserveCounts": True})

    assert (answer.status, "job_max_count" in answer.text) == (400, True)


# Which capability opens which call of deployments and scaling, and in which namespace.

IN_TEAM = "?namespace=team"
CALLS = {
    f"GET deployments{IN_TEAM}": ["read-job"],
    "GET deployment/{id}": ["read-job"],
    "GET deployment/allocations/{id}": ["read-job"],
    "GET deployment/progress/{id}": ["read-job"],
    f"GET job/web/deployments{IN_TEAM}": ["read-job"],
    f"GET job/web/deployment{IN_TEAM}": ["read-job"],
    f"GET job/web/scale{IN_TEAM}": ["read-job", "read-job-scaling"],
    "GET scaling/policies?namespace=*": ["list-scaling-policies", "list-jobs read-job"],
    "GET scaling/policy/{policy}": ["read-scaling-policy", "list-jobs read-job"],
    "PUT deployment/fail/{id}": ["submit-job", "fail-deployment"],
    "PUT deployment/pause/{id}": ["submit-job", "pause-deployment"],
    "PUT deployment/promote/{id}": ["submit-job", "promote-deployment"],
    "PUT deployment/unblock/{id}": ["submit-job", "unblock-deployment"],
    "PUT deployment/allocation-health/{id}": [
        "submit-job",
        "set-alloc-health-deployment",
    ],
    f"PUT job/web/revert{IN_TEAM}": ["submit-job", "revert-job"],
    f"PUT job/web/stable{IN_TEAM}": ["submit-job", "stable-job"],
    f"PUT job/web/scale{IN_TEAM}": ["submit-job", "scale-job"],
}
GRANTS = sorted({"list-jobs"}.union(*CALLS.values()))


def deployment_id(guarded):
    return guarded.api.replica.state().latest_deployment(("team", "web")).id


async def register(guarded, job):
    answer = await guarded.put(f"/v1/jobs{IN_TEAM}", KINDS["management"], {"Job": job})
    assert answer.status == 200, answer.text
    schedule(guarded.api)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("call", CALLS)
async def test_deployment_and_scaling_routes_need_their_capability_in_the_jobs_namespace(
    guarded, call
):
    """Each token may do everything in another namespace, which must not help it."""
    for release in "12":
        await register(guarded, service(release, scaling={"Max": 5}))
    state = guarded.api.replica.state()
    id_, (policy,) = deployment_id(guarded), state.scaling_policies
    method, path = call.format(id=id_, policy=policy).split()
    healthy_ids = [state.allocations_in(state.deployments[id_])[0].id]
    bodies = {
        "pause": {"DeploymentID": id_, "Pause": True},
        "unblock": {"DeploymentID": id_},
        "promote": {"DeploymentID": id_, "All": True},
        "allocation-health": {"DeploymentID": id_, "HealthyAllocationIDs": healthy_ids},
        "revert": {"JobID": "web", "JobVersion": 0},
        "stable": {"JobID": "web", "JobVersion": 0},
        "scale": {"Target": {"Group": "grp"}},
    }
    body = next((one for word, one in bodies.items() if f"/{word}" in path), {})
    served = []
    for grant in GRANTS:
        secret = guarded.may(
            there=f'namespace "team" {{ capabilities = {json.dumps(grant.split())} }}',
            elsewhere='namespace "default" { policy = "write" }',
        )
        sent = body if method == "PUT" else None
        answer = await guarded.ask(method, f"/v1/{path}", secret, sent)
        # 409: the deployment was failed with an earlier token.
        assert answer.status in {200, 403, 404, 409}, answer.text
        if answer.status in {200, 409} and answer.body != b"[]":
            served.append(grant)

    needs = [set(one.split()) for one in CALLS[call]]
    assert served == [
        one for one in GRANTS if any(need <= set(one.split()) for need in needs)
    ]


async def test_a_revert_needs_the_right_to_mount_the_old_versions_volumes(guarded):
    mounting = service()
    mounting["TaskGroups"][0]["Volumes"] = {"v": {"Type": "host", "Source": "keys"}}
    await register(guarded, mounting)
    await register(guarded, service())
    path, body = f"/v1/job/web/revert{IN_TEAM}", {"JobID": "web", "JobVersion": 0}
    author = guarded.may(jobs='namespace "team" { policy = "write" }')

    assert (await guarded.put(path, author, body)).status == 403
    assert (await guarded.put(path, KINDS["write"], body)).status == 200


async def test_a_revert_keeps_counts_but_sets_others_only_with_the_right_to_scale(
    guarded,
):
    await register(guarded, service("1", count=2))
    await register(guarded, service("2", count=6))
    reverter = guarded.may(jobs='namespace "team" { capabilities = ["revert-job"] }')

    async def revert(secret, **counts):
        body = {"JobID": "web", "JobVersion": 0, "Counts": counts}
        answer = await guarded.put(f"/v1/job/web/revert{IN_TEAM}", secret, body)
        (group,) = guarded.api.replica.state().jobs["team", "web"].task_groups
        return answer.status, group.count

    assert await revert(reverter, grp=7) == (403, 6)
    assert await revert(KINDS["write"], grp=-1) == (400, 6)
    assert await revert(KINDS["write"], other=1) == (400, 6)
    assert await revert(reverter, grp=6) == (200, 6)
    for count, right in (7, "scale-job"), (8, "submit-job"):
        rules = f'namespace "team" {{ capabilities = ["revert-job", "{right}"] }}'
        assert await revert(guarded.may(jobs=rules), grp=count) == (200, count)


async def test_a_revert_of_an_unknown_job_with_counts_is_not_found(guarded):
    body = {"JobID": "web", "JobVersion": 0, "Counts": {"grp": 1}}

    answer = await guarded.put(f"/v1/job/web/revert{IN_TEAM}", KINDS["write"], body)

    assert answer.status == 404


@pytest.mark.parametrize("counts", [{}, {"grp": 2}])
async def test_only_a_revert_with_counts_needs_state_version_13(api, counts):
    for release in "12":
        await api.put("/v1/jobs", {"Job": service(release)})

    await api.put(
        "/v1/job/web/revert", {"JobID": "web", "JobVersion": 0, "Counts": counts}
    )

    assert (api.proposer.commands[-1].version_needed == 13) is bool(counts)


async def test_a_kept_version_is_planned_as_started_and_within_its_limits(guarded):
    job = service(count=2, scaling={"Min": 1, "Max": 5})
    await register(guarded, job)
    guarded.api.replica.apply(DeregisterJob(key=("team", "web"), at_ns=1, seed=b"1"))
    schedule(guarded.api)

    async def plan(**body):
        return await guarded.put(f"/v1/job/web/plan{IN_TEAM}", KINDS["write"], body)

    started = await plan(JobVersion=1, Counts={"grp": 5})
    assert started.json["Annotations"]["DesiredTGUpdates"]["grp"]["Place"] == 5
    assert (await plan(JobVersion=2)).status == 404
    assert "minimum: 0 < 1" in (await plan(JobVersion=1, Counts={"grp": 0})).text
    assert "maximum: 6 > 5" in (await plan(JobVersion=1, Counts={"grp": 6})).text
    for extra in {"JobVersion": 0}, {"Counts": {"grp": 1}}:
        assert (await plan(Job=job, **extra)).text == JOB_AND_VERSION
    assert (await plan()).status == 400


async def test_the_plan_of_a_kept_version_needs_the_rights_to_plan_and_to_read(guarded):
    await register(guarded, service())

    for grant, status in (
        (["plan-job"], 403),
        (["read-job"], 403),
        (["plan-job", "read-job"], 200),
    ):
        rules = f'namespace "team" {{ capabilities = {json.dumps(grant)} }}'
        answer = await guarded.put(
            f"/v1/job/web/plan{IN_TEAM}", guarded.may(jobs=rules), {"JobVersion": 0}
        )
        assert answer.status == status


async def test_search_finds_only_deployments_that_may_be_read(guarded):
    await register(guarded, service())
    id_ = deployment_id(guarded)
    stranger = guarded.may(jobs='namespace "default" { policy = "read" }')
    body = {"Prefix": id_[:3], "Context": "deployment"}

    for secret, found in ((KINDS["read"], [id_]), (stranger, None)):
        answer = await guarded.put("/v1/search?namespace=*", secret, body)
        assert answer.json["Matches"] == {"deployment": found}


@pytest.mark.parametrize("id_", ["", "does-not-exist", "a%2Fb"])
async def test_a_scaling_policy_with_an_odd_or_empty_id_is_not_found(api, id_):
    answer = await api.get(f"/v1/scaling/policy/{id_}")

    assert (answer.status, answer.text) == (404, "policy not found")
