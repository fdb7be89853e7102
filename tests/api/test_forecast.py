"""What a dry run foretells of a rollout is what then happens."""

import pytest

from nodestate.model.settings import VERSION, StateVersion
from tests.api.conftest import NODE_PATH, OTHER_ID
from tests.api.leading import Site, running_site, service
from tests.api.working import add_node, run_job
from tests.build import group_body, job_body

MIN_HEALTHY_NS = 10_000_000_000


@pytest.fixture
async def site():
    async with running_site() as running:
        yield running


async def rollout_of(site, job):
    planned = (await site.api.put("/v1/job/web/plan", {"Job": job})).json
    return planned.get("Rollout", {}).get("grp")


@pytest.mark.parametrize("canaries", [0, 1, 5])
@pytest.mark.parametrize("limit", [1, 3])
@pytest.mark.parametrize(("release", "count"), [("1", 6), ("2", 2), ("2", 4), ("2", 8)])
async def test_steps_and_rounds_are_those_of_the_real_rollout(
    site, release, count, limit, canaries
):
    await site.deploy(service(count=4))
    job = service(
        release, count, MaxParallel=limit, Canary=canaries, AutoPromote=canaries > 0
    )
    rollout = await rollout_of(site, job)

    await site.begin(job)
    for _ in range(rollout["DurationMin"] // MIN_HEALTHY_NS):
        assert (await site.deployment())["Status"] == "running"
        await site.round()

    def foretold(*actions):
        return sum(one["Count"] for one in rollout["Steps"] if one["Action"] in actions)

    allocations = site.api.replica.state().allocations.values()
    assert (await site.deployment())["Status"] == "successful"
    assert foretold("canary", "place", "replace") == len(allocations) - 4
    assert foretold("stop", "replace") == sum(one.is_terminal for one in allocations)


async def test_a_job_that_stays_as_it_is_has_no_rollout(site):
    await site.deploy(service())

    assert await rollout_of(site, service()) is None


async def test_lack_of_room_is_foretold_though_the_first_step_fits(site):
    await site.deploy(service())
    job = service("2")
    job["TaskGroups"][0]["Tasks"][0]["Resources"] = {"CPU": 1500}

    planned = (await site.api.put("/v1/job/web/plan", {"Job": job})).json

    assert planned["FailedTGAllocs"] is None
    (risk,) = planned["Rollout"]["grp"]["Risks"]
    assert "no room for 1 allocation" in risk


@pytest.mark.parametrize(
    ("job", "words"),
    [
        (job_body(TaskGroups=[group_body(Count=3)]), "An Update block"),
        (service("2", MaxParallel=3), "The group is down"),
        (service("2", HealthCheck="manual"), "operator"),
    ],
)
async def test_an_outage_or_a_wait_for_people_is_foretold(site, job, words):
    await site.deploy(service())

    (risk,) = (await rollout_of(site, job))["Risks"]

    assert words in risk


async def test_a_drain_and_a_paused_scheduler_are_foretold(site):
    await site.deploy(service())
    await add_node(site.api, OTHER_ID)
    await site.api.put(
        "/v1/operator/scheduler/configuration", {"PauseEvalBroker": True}
    )
    await site.api.put(f"{NODE_PATH}/drain", {"DrainSpec": {"Deadline": 0}})

    drain, scheduler = (await rollout_of(site, service("2")))["Risks"]

    assert ("drain" in drain, "paused" in scheduler) == (True, True)


async def test_it_says_to_which_version_a_failure_would_go_back(site):
    job = service("2", AutoRevert=True)

    assert "no stable version" in (await rollout_of(site, job))["OnFailure"]
    await site.deploy(service())
    assert "back to version 0" in (await rollout_of(site, job))["OnFailure"]


async def test_a_system_job_is_paced_by_its_stagger(site):
    await add_node(site.api, OTHER_ID)
    job = job_body(Type="system", Update={"MaxParallel": 1, "Stagger": MIN_HEALTHY_NS})
    await site.api.put("/v1/jobs", {"Job": job})
    await site.api.clock.step(1)

    rollout = await rollout_of(site, job | {"Meta": {"release": "2"}})

    assert [one["Text"] for one in rollout["Steps"]] == [
        "Replace 2 allocations, 1 every 10s"
    ]
    assert rollout["DurationMin"] == MIN_HEALTHY_NS


async def test_no_steps_are_promised_while_a_server_is_of_the_first_release(api):
    await run_job(api)
    api.replica.state().settings[VERSION] = StateVersion(number=3)

    rollout = await rollout_of(Site(api), service("2", Canary=1))

    assert [one["Text"] for one in rollout["Steps"]] == ["Replace 1 allocation at once"]
    assert "until every server is upgraded" in rollout["Risks"][-1]
