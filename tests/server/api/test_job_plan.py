"""Tests dry runs of a job over HTTP, and the rollout that they forecast."""

import asyncio

import pytest

from nodestate.fsm.state import State
from nodestate.model.command import UpdateNodeStatus
from nodestate.model.node import NodeStatus
from nodestate.model.node_id import node_key
from nodestate.planning.forecast import dry_run
from nodestate.server.api.endpoints.jobs.writes import DRY_RUNS_MAX
from tests.build import group_body, job_body
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID
from tests.server.api.leading import service
from tests.server.api.working import add_node, schedule, submit

NOTHING = {
    "Canary": 0,
    "DestructiveUpdate": 0,
    "Ignore": 0,
    "InPlaceUpdate": 0,
    "Migrate": 0,
    "Place": 0,
    "Preemptions": 0,
    "Stop": 0,
}
COMMAND = {"Name": "app", "Driver": "raw_exec", "Config": {"command": "/bin/true"}}


async def plan(api, *groups, diff=False, **fields):
    job = job_body(TaskGroups=groups or [group_body(Count=2)], **fields)
    answer = await api.put("/v1/job/web/plan", {"Job": job, "Diff": diff})
    assert answer.status == 200, answer.text
    return answer


def updates(answer, name="grp"):
    found = answer.json["Annotations"]["DesiredTGUpdates"][name]
    assert found.keys() == NOTHING.keys()
    return {word: count for word, count in found.items() if count}


async def test_a_plan_of_a_new_job_shows_placements_and_writes_nothing(api):
    await add_node(api)
    before = api.replica.applied_index()

    answer = await plan(api, diff=True)

    assert updates(answer) == {"Place": 2}
    assert answer.json["FailedTGAllocs"] is None
    assert answer.json["JobModifyIndex"] == answer.json["Index"] == 0
    assert answer.json["Diff"]["Type"] == "Added"
    assert answer.json["NextPeriodicLaunch"] is None
    assert api.replica.applied_index() == before
    assert not api.replica.state().jobs
    assert not api.replica.state().allocations


async def test_a_plan_without_room_names_the_exhausted_dimension(api):
    await add_node(api)
    task = {**COMMAND, "Resources": {"CPU": 99_999, "MemoryMB": 64}}

    answer = await plan(api, group_body(Tasks=[task]))

    metric = answer.json["FailedTGAllocs"]["grp"]
    assert metric["NodesExhausted"] == 1
    assert metric["DimensionExhausted"] == {"cpu": 1}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("group", "expected", "type_"),
    [
        (group_body(Count=2), {"Ignore": 2}, "None"),
        (group_body(Count=3), {"InPlaceUpdate": 2, "Place": 1}, "Edited"),
        (group_body(Count=1), {"InPlaceUpdate": 1, "Stop": 1}, "Edited"),
        (group_body(Count=2, Tasks=[COMMAND]), {"DestructiveUpdate": 2}, "Edited"),
    ],
)
async def test_a_plan_counts_the_updates_of_existing_allocations(
    api, group, expected, type_
):
    await add_node(api)
    index = (await submit(api, TaskGroups=[group_body(Count=2)])).index
    schedule(api)
    before = (await api.get("/v1/job/web")).body

    answer = await plan(api, group, diff=True)

    assert updates(answer) == expected
    assert answer.json["JobModifyIndex"] == answer.index == index
    assert answer.json["Diff"]["Type"] == type_
    (shown,) = answer.json["Diff"]["TaskGroups"]
    assert sum(shown["Updates"].values()) == sum(expected.values())
    assert (await api.get("/v1/job/web")).body == before


async def test_a_plan_ignores_a_node_that_goes_down_while_it_is_computed(
    api, monkeypatch
):
    """The plan is of one moment, though others have their turn while it is made."""

    def interrupted(state, *rest):
        yield
        api.replica.apply(UpdateNodeStatus(**down))
        return (yield from dry_run(state, *rest))

    await add_node(api)
    key = node_key(NODE_ID)
    down = {
        "key": key,
        "status": NodeStatus.DOWN,
        "secret_sha256": api.replica.state().node_secrets[key],
        "seed": b"",
        "at_ns": api.clock.now_ns(),
    }
    monkeypatch.setattr(
        "nodestate.server.api.endpoints.jobs.writes.dry_run", interrupted
    )

    answer = await plan(api)

    assert api.replica.state().nodes[key].status is NodeStatus.DOWN
    assert answer.json["FailedTGAllocs"] is None


async def test_a_plan_counts_allocations_that_are_removed_while_it_is_computed(
    api, monkeypatch
):
    def interrupted(view, *rest):
        yield
        state = api.replica.state()
        for id_ in [*state.allocations]:
            state.remove(State.allocations, id_)
        return (yield from dry_run(view, *rest))

    await add_node(api)
    await submit(api, TaskGroups=[group_body(Count=2)])
    schedule(api)
    monkeypatch.setattr(
        "nodestate.server.api.endpoints.jobs.writes.dry_run", interrupted
    )

    assert updates(await plan(api)) == {"Ignore": 2}
    assert not api.replica.state().allocations


async def test_a_diff_is_there_only_if_asked_for(api):
    assert (await plan(api)).json["Diff"] is None


@pytest.mark.parametrize(
    ("path", "body", "status", "text"),
    [
        ("web", {}, 400, "Job must be specified"),
        ("other", {"Job": job_body()}, 400, "Job ID does not match"),
        ("web", {"Job": job_body(Priority=101)}, 400, "job priority must be between"),
        ("web", {"Job": job_body(Type="batch")}, 400, "cannot update job from type"),
        ("web?namespace=a%20b", {"Job": job_body()}, 400, "invalid namespace"),
        ("web?region=mars", {"Job": job_body()}, 400, "No path to region"),
    ],
)
async def test_an_invalid_plan_request_is_refused(api, path, body, status, text):
    await submit(api)
    name, _, query = path.partition("?")
    answer = await api.put(f"/v1/job/{name}/plan?{query}", body)

    assert answer.status == status
    assert text in answer.text


async def test_slow_plans_do_not_block_reads_and_are_limited_in_number(
    api, monkeypatch
):
    """Dry runs that take long hold up neither reads nor each other, up to a limit."""
    is_held = True

    def slow(*arguments):
        while is_held:
            yield
        return (yield from dry_run(*arguments))

    async def give_way(*_):
        await asyncio.sleep(0)

    monkeypatch.setattr("nodestate.server.api.endpoints.jobs.writes.dry_run", slow)
    monkeypatch.setattr("nodestate.clock.Pace.pause_if_due", give_way)
    body = {"Job": job_body()}
    runs = [
        asyncio.create_task(api.put("/v1/job/web/plan", body))
        for _ in range(DRY_RUNS_MAX + 1)
    ]
    done, _ = await asyncio.wait(runs, timeout=30, return_when=asyncio.FIRST_COMPLETED)
    is_held = bool(done)

    (over,) = done
    assert over.result().status == 429
    assert "DRY_RUNS_MAX" in over.result().text
    assert (await api.get("/v1/jobs")).status == 200
    is_held = False
    statuses = sorted(answer.status for answer in await asyncio.gather(*runs))
    assert statuses == [200] * DRY_RUNS_MAX + [429]
    assert (await api.put("/v1/job/web/plan", body)).status == 200


# What a dry run foretells of a rollout is what then happens.

MIN_HEALTHY_NS = 10_000_000_000


async def rollout_of(site, job):
    planned = (await site.api.put("/v1/job/web/plan", {"Job": job})).json
    return planned.get("Rollout", {}).get("grp")


@pytest.mark.slow
@pytest.mark.parametrize("canaries", [0, 1, 5])
@pytest.mark.parametrize("limit", [1, 3])
@pytest.mark.parametrize(("release", "count"), [("1", 6), ("2", 2), ("2", 4), ("2", 8)])
async def test_a_plans_rollout_steps_and_duration_match_the_real_rollout(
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


async def test_a_plan_warns_of_a_later_lack_of_room_though_the_first_step_fits(site):
    await site.deploy(service())
    job = service("2")
    job["TaskGroups"][0]["Tasks"][0]["Resources"] = {"CPU": 1500}

    planned = (await site.api.put("/v1/job/web/plan", {"Job": job})).json

    assert planned["FailedTGAllocs"] is None
    (risk,) = planned["Rollout"]["grp"]["Risks"]
    assert "no room for 1 allocation" in risk


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("job", "words"),
    [
        (service("2", MaxParallel=0), "An Update block"),
        (service("2", MaxParallel=3), "The group is down"),
        (service("2", HealthCheck="manual"), "operator"),
    ],
)
async def test_a_plan_warns_of_an_outage_or_of_a_wait_for_an_operator(site, job, words):
    await site.deploy(service())

    (risk,) = (await rollout_of(site, job))["Risks"]

    assert words in risk


async def test_a_plan_warns_of_a_drain_and_a_paused_scheduler(site):
    await site.deploy(service())
    await add_node(site.api, OTHER_ID)
    await site.api.put(
        "/v1/operator/scheduler/configuration", {"PauseEvalBroker": True}
    )
    await site.api.put(f"{NODE_PATH}/drain", {"DrainSpec": {"Deadline": 0}})

    drain, scheduler = (await rollout_of(site, service("2")))["Risks"]

    assert ("drain" in drain, "paused" in scheduler) == (True, True)


async def test_a_plan_names_the_version_that_a_failure_would_revert_to(site):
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
        "Replace 2 allocations, 1 at a time as new ones become healthy"
    ]
    assert (rollout["DurationMin"], rollout["Risks"]) == (2 * MIN_HEALTHY_NS, [])
