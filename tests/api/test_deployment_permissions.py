"""Which capability opens which call of deployments and scaling, and in which namespace."""

import json

import pytest

from tests.api.guarding import KINDS, guard
from tests.api.leading import service
from tests.api.working import schedule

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


async def register(guarded, job):
    answer = await guarded.put(f"/v1/jobs{IN_TEAM}", KINDS["management"], {"Job": job})
    assert answer.status == 200, answer.text
    schedule(guarded.api)


@pytest.fixture
async def guarded(make_api):
    return await guard(await make_api(acl_enabled=True))


@pytest.mark.row("DP79")
@pytest.mark.parametrize("call", CALLS)
async def test_a_call_takes_its_capability_in_the_namespace_of_the_job(guarded, call):
    """Each token may do everything in another namespace, which must not help it."""
    for release in "12":
        await register(guarded, service(release, scaling={"Max": 5}))
    state = guarded.api.replica.state()
    (id_,), (policy,) = state.active_deployment_ids, state.scaling_policies
    method, path = call.format(id=id_, policy=policy).split()
    body = {
        "DeploymentID": id_,
        "HealthyAllocationIDs": [state.allocations_in(state.deployments[id_])[0].id],
        "UnhealthyAllocationIDs": [],
        "Pause": True,
        "JobID": "web",
        "JobVersion": 0,
        "Target": {"Group": "grp"},
    }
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


async def test_a_revert_takes_the_right_to_mount_the_old_versions_volumes(guarded):
    mounting = service()
    mounting["TaskGroups"][0]["Volumes"] = {"v": {"Type": "host", "Source": "keys"}}
    await register(guarded, mounting)
    await register(guarded, service())
    path, body = f"/v1/job/web/revert{IN_TEAM}", {"JobID": "web", "JobVersion": 0}
    author = guarded.may(jobs='namespace "team" { policy = "write" }')

    assert (await guarded.put(path, author, body)).status == 403
    assert (await guarded.put(path, KINDS["write"], body)).status == 200


async def test_search_finds_only_deployments_that_may_be_read(guarded):
    await register(guarded, service())
    (id_,) = guarded.api.replica.state().deployments
    stranger = guarded.may(jobs='namespace "default" { policy = "read" }')
    body = {"Prefix": id_[:3], "Context": "deployment"}

    for secret, found in ((KINDS["read"], [id_]), (stranger, None)):
        answer = await guarded.put("/v1/search?namespace=*", secret, body)
        assert answer.json["Matches"] == {"deployment": found}
