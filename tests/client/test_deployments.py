"""Tests the client against a real leader, with the calls that Levant and nomad-autoscaler make."""

import asyncio

import pytest

from nodestate.client import Client, SyncClient
from nodestate.errors import ResponseError
from tests.server.api.leading import BROKEN, service

BOUNDS = {"Min": 1, "Max": 6, "Policy": {"cooldown": "1m"}}


@pytest.fixture
async def client(site):
    async with Client(site.url) as opened:
        yield opened


async def deploy_like_levant(client, job):
    """Plan, register, find the deployment by the evaluation, promote, wait for its end."""
    plan = await client.jobs.plan("web", job)
    written = await client.jobs.register(
        job, enforced_index=plan.job_modify_index, preserve_counts=True
    )
    async for evaluation in client.evaluations.read(written.eval_id).watch():
        if evaluation.is_terminal:
            break
    async for deployment in client.deployments.read(evaluation.deployment_id).watch():
        group = deployment.task_groups["grp"]
        if not deployment.is_active:
            break
        if group.is_canarying and group.healthy_allocs == group.desired_canaries:
            await client.deployments.promote(deployment.id)
    return deployment


async def test_levant_deploys_a_job_and_promotes_its_next_version(site, client):
    assert await client.jobs.deployment("web") is None

    first = await site.serving(deploy_like_levant(client, service()))
    second = await site.serving(deploy_like_levant(client, service("2", 9, Canary=1)))

    assert (first.status, second.status) == ("successful", "successful")
    assert second.task_groups["grp"].promoted
    assert await client.deployments.list() == [first, second]
    allocations = await client.deployments.allocations(second.id)
    assert [one.version for one in allocations] == [1, 1, 1]


async def test_levant_finds_what_failed_and_sees_the_rollback(site, client):
    await site.deploy(service())
    job = service(BROKEN, AutoRevert=True, ProgressDeadline=0)

    failed = await site.serving(deploy_like_levant(client, job))
    (culprit,) = await client.deployments.allocations(failed.id)
    await site.come_to_rest()
    rollback = await client.jobs.deployment("web")

    assert (failed.status, culprit.client_status) == ("failed", "failed")
    assert (rollback.job_version, rollback.status) == (2, "successful")
    assert len(await client.jobs.deployments("web")) == 3


async def test_an_autoscaler_finds_a_policy_and_scales_its_target(site, client):
    policies = client.scaling_policies.list(type="horizontal").watch()
    assert await anext(policies) == []
    await site.deploy(service(scaling=BOUNDS))
    (listed,) = await anext(policies)
    policy = await client.scaling_policies.read(listed.id)
    target = policy.target["Job"], policy.target["Group"]
    assert (policy.enabled, policy.policy) == (True, {"cooldown": "1m"})

    written = await client.jobs.scale(*target, policy.max, meta={"load": 0.9})
    await site.api.clock.step(1)
    with pytest.raises(ResponseError, match="blocked due to active deployment"):
        await client.jobs.scale(*target, policy.min)
    await client.jobs.scale(*target, None, message="blocked", error=True)
    await site.come_to_rest()

    group = (await client.jobs.scale_status("web")).task_groups["grp"]
    note, scaled = group.events
    assert (group.desired, group.running, note.error) == (6, 6, True)
    assert (scaled.eval_id, scaled.meta) == (written.eval_id, {"load": 0.9})
    await client.jobs.stop("web")
    assert [one.enabled for one in await anext(policies)] == [False]
    assert (await client.jobs.scale_status("web")).job_stopped


async def test_a_write_that_expects_another_version_is_refused(site, client):
    await site.deploy(service())
    await site.deploy(service("2"))

    with pytest.raises(ResponseError, match="enforcing version 7"):
        await client.jobs.revert("web", 0, enforced_version=7)
    with pytest.raises(ResponseError, match="Enforcing job modify index 1"):
        await client.jobs.scale("web", "grp", 4, enforced_index=1)


async def test_the_synchronous_client_sets_health_and_stability(site):
    id_ = await site.begin(service(count=1, HealthCheck="manual"))

    def operate():
        with SyncClient(site.url) as client:
            (waiting,) = client.deployments.progress(id_).waits_for
            client.deployments.set_health(id_, unhealthy=waiting.allocation_ids)
            client.jobs.set_stable("web", 0)
            (version,) = client.jobs.versions("web").versions
            return waiting.reason, client.deployments.read(id_).status, version.stable

    assert await asyncio.to_thread(operate) == ("manual_health", "failed", True)
