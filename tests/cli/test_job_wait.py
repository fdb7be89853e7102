"""Tests `job wait` against a real leader, with the test acting as the agent."""

import asyncio

import pytest

from nodestate.cli.job import health
from nodestate.errors import NoLeaderError
from nodestate.model.allocation import TIMED_OUT
from nodestate.model.text import format_rfc3339
from nodestate.wire.agent_proxy import CheckResult
from tests.build import SECOND_NS, group_body, instance_body
from tests.cli.conftest import StoppedClock, run_at
from tests.server.api.conftest import NODE_PATH, OTHER_ID, SECRET, running_api
from tests.server.api.guarding import guard
from tests.server.api.leading import ROUND_S, running_site, service
from tests.server.api.working import DRIVERS, ROOM, register_services, submit

slow = pytest.mark.slow
LOOK_S = 5.0
"""How far the command's clock moves whenever it sleeps."""
CRASH = [{"Type": "Terminated", "ExitCode": 7, "Time": (10**9 + 1) * SECOND_NS}]
NO_RETRY = {"ReschedulePolicy": {"Attempts": 0, "Unlimited": False}}
ONE_RETRY = {
    "ReschedulePolicy": {
        "Attempts": 1,
        "Interval": 3600 * SECOND_NS,
        "Delay": 5 * SECOND_NS,
        "DelayFunction": "constant",
        "Unlimited": False,
    }
}
NO_DEPLOYMENT = {"Update": {"MaxParallel": 0}}
TYPES = ["service", "system", "batch", "sysbatch"]


def at(seconds):
    return format_rfc3339((10**9 + seconds) * SECOND_NS)


def reported(status, state, started_s=0, **task):
    states = {"app": {"State": state, "StartedAt": at(started_s), **task}}
    return {"ClientStatus": status, "TaskStates": states}


RUNS = reported("running", "running")
HEALTHY = RUNS | {"DeploymentStatus": {"Healthy": True, "Timestamp": at(10)}}
DONE = reported("complete", "dead")
FAILS = reported("failed", "dead", Failed=True, Events=CRASH)
RESTARTS = reported("pending", "pending", Restarts=1, Events=CRASH)


class Waiter(StoppedClock):
    """The command's clock. Whenever the command sleeps, the next step is taken.

    A step is a report for all allocations that have not ended, or a function.
    """

    def __init__(self, site):
        self.site, self.api, self._loop = site, site.api, asyncio.get_running_loop()
        self.now_s, self.steps = 0.0, []

    async def submit(self, type_, **group):
        await submit(self.api, Type=type_, TaskGroups=[group_body(**group)])

    async def wait(self, *steps, limit="30s"):
        self.steps = [*steps]
        return await run_at(self.site.url, f"job wait -timeout {limit} web", clock=self)

    async def take(self, step):
        await self.api.clock.step(ROUND_S)
        if callable(step):
            await step()
        elif step:
            for id_ in self.live():
                node_id = self.api.replica.state().allocations[id_].node_id
                body = {"SecretID": SECRET, "Alloc": [{"ID": id_, **step}]}
                await self.api.put(f"/v1/node/{node_id}/allocations", body)
        await self.api.clock.step(ROUND_S)

    def live(self):
        found = self.api.replica.state().allocations.values()
        return [one.id for one in found if not one.is_terminal]

    def monotonic_s(self):
        return self.now_s

    async def sleep(self, seconds):
        self.now_s += LOOK_S
        step = self.take(self.steps.pop(0) if self.steps else None)
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(step, self._loop))


@pytest.fixture
async def waiter():
    async with running_site() as site:
        yield Waiter(site)


# Batch work


async def test_batch_work_is_followed_through_a_reschedule(waiter):
    await waiter.submit("batch", **ONE_RETRY)

    ran = await waiter.wait(FAILS, None, RUNS, DONE)

    assert (ran.code, waiter.steps) == (0, [])
    assert ran.out.endswith('Version 0 of job "web" is complete\n')


@pytest.mark.parametrize("type_", ["batch", pytest.param("sysbatch", marks=slow)])
async def test_a_final_batch_failure_exits_with_1_and_names_the_cause(waiter, type_):
    await waiter.submit(type_, **(NO_RETRY if type_ == "batch" else {}))

    ran = await waiter.wait(FAILS)

    assert ran.code == 1
    assert 'is failed: task "app": exited with code 7' in ran.err


@slow
@pytest.mark.parametrize("type_", ["batch", "sysbatch"])
async def test_a_batch_allocation_that_timed_out_fails_the_wait(waiter, type_):
    await waiter.submit(type_)

    ran = await waiter.wait(DONE | {"ClientDescription": TIMED_OUT})

    assert (ran.code, TIMED_OUT in ran.err) == (1, True)


@slow
@pytest.mark.parametrize("type_", ["batch", "sysbatch"])
async def test_only_allocations_of_the_current_job_version_decide_the_wait(
    waiter, type_
):
    policy = NO_RETRY if type_ == "batch" else {}
    for number, (end, code) in enumerate([(DONE, 0), (FAILS, 1), (DONE, 0)]):
        tasks = [group_body()["Tasks"][0] | {"Env": {"N": str(number)}}]
        await waiter.submit(type_, Tasks=tasks, **policy)

        assert ((await waiter.wait(end)).code, waiter.steps) == (code, [])


@slow
async def test_a_failed_allocation_beyond_a_lowered_count_is_ignored(waiter):
    await waiter.submit("batch", Count=2, **NO_RETRY)
    await waiter.take(FAILS)
    await waiter.submit("batch", Count=1, **NO_RETRY)

    assert (await waiter.wait(DONE)).code == 0


@slow
async def test_wait_fails_for_a_sysbatch_version_that_reruns_nothing(waiter):
    await waiter.submit("sysbatch")
    await waiter.take(DONE)
    await submit(waiter.api, Type="sysbatch", Priority=60)

    assert (await waiter.wait()).code == 1


@slow
async def test_a_sysbatch_job_that_ran_nowhere_has_failed(waiter):
    await submit(waiter.api, Type="sysbatch", Datacenters=["other"])

    ran = await waiter.wait()

    assert (ran.code, 'no nodes in datacenter "other"' in ran.err) == (1, True)


@pytest.mark.parametrize(
    "block",
    [
        {"ParameterizedJob": {}},
        pytest.param({"Periodic": {"Spec": "@daily"}}, marks=slow),
    ],
)
async def test_waiting_for_a_periodic_or_parameterized_job_is_refused(waiter, block):
    await submit(waiter.api, Type="batch", **block)

    ran = await waiter.wait()

    assert (ran.code, "only through child jobs" in ran.err) == (1, True)


# Services and system jobs


async def test_a_service_is_waited_for_until_its_deployment_succeeds(waiter):
    await waiter.submit("service")

    ran = await waiter.wait(RUNS, HEALTHY)

    assert (ran.code, waiter.now_s) == (0, 2 * LOOK_S)
    assert ran.out.endswith('Version 0 of job "web" is healthy\n')


@slow
@pytest.mark.parametrize("type_", ["service", "system"])
async def test_without_deployment_health_tasks_must_run_for_min_healthy_time(
    waiter, type_
):
    await waiter.submit(type_, **(NO_DEPLOYMENT if type_ == "service" else {}))

    ran = await waiter.wait(RUNS)

    assert (ran.code, waiter.now_s) == (0, LOOK_S + 10)


@slow
@pytest.mark.parametrize("type_", ["service", "system"])
async def test_a_crash_loop_is_not_healthy_though_every_poll_finds_it_running(
    waiter, type_
):
    await waiter.submit(type_)
    await waiter.take(HEALTHY)
    first, *later = (reported("running", "running", 20 + n) for n in range(7))
    await waiter.take(first)

    assert (await waiter.wait(*later)).code == 2


@slow
async def test_a_timeout_names_the_task_that_restarts(waiter):
    await waiter.submit("system")

    ran = await waiter.wait(RUNS, RESTARTS, limit="15s")

    assert (ran.code, waiter.now_s) == (2, 15)
    assert "exited with code 7" in ran.out


@slow
@pytest.mark.parametrize(
    ("type_", "group"), [("system", {}), ("service", NO_DEPLOYMENT | NO_RETRY)]
)
async def test_a_failed_allocation_that_is_not_rescheduled_fails_the_wait(
    waiter, type_, group
):
    await waiter.submit(type_, **group)

    ran = await waiter.wait(FAILS)

    assert (ran.code, "exited with code 7" in ran.err) == (1, True)


@slow
async def test_a_services_replacement_is_waited_for(waiter):
    await waiter.submit("service", **NO_DEPLOYMENT, **ONE_RETRY)

    assert (await waiter.wait(FAILS, None, HEALTHY)).code == 0


@slow
async def test_an_allocation_reported_unhealthy_blocks_the_wait_without_a_deployment(
    waiter,
):
    await waiter.submit("service", **NO_DEPLOYMENT)

    assert (
        await waiter.wait(RUNS | {"DeploymentStatus": {"Healthy": False}})
    ).code == 2


@slow
async def test_a_check_that_fails_after_the_deployment_blocks_the_wait_until_it_passes(
    waiter,
):
    await waiter.submit("service")
    await waiter.take(HEALTHY)

    async def check(status):
        instance = instance_body(*waiter.live(), CheckStatus=status)
        assert (await register_services(waiter.api, instance)).status == 200

    await check("critical")
    ran = await waiter.wait(None, lambda: check("passing"))

    assert (ran.code, waiter.steps) == (0, [])
    assert "to pass its checks" in ran.out


@slow
@pytest.mark.parametrize(
    ("listed", "mode", "status", "said"),
    [
        ("passing", "healthiness", "pending", 'check "up" to run'),
        ("critical", "healthiness", "failure", "busy"),
        ("critical", "readiness", "failure", ""),
    ],
)
async def test_pending_or_failing_agent_checks_block_the_wait_but_readiness_checks_do_not(
    waiter, monkeypatch, listed, mode, status, said
):
    async def ask(_client, allocation_id):
        result = CheckResult(check="up", mode=mode, status=status, output="busy")
        return [result] if allocation_id in ids or listed == "passing" else []

    monkeypatch.setattr(health, "_checks_of", ask)
    await waiter.submit("service", Count=3, **NO_DEPLOYMENT)
    await waiter.take(HEALTHY)
    ids = sorted(waiter.live())[1:2]
    await register_services(waiter.api, instance_body(*ids, CheckStatus=listed))

    ran = await waiter.wait(limit="5s")

    assert (ran.code, said in ran.err) == (2 if said else 0, True)


@slow
@pytest.mark.parametrize(
    ("group", "task", "asked", "code"),
    [({}, "app", 0, 0), (NO_DEPLOYMENT, "init", 1, 0), (NO_DEPLOYMENT, "app", 1, 2)],
)
async def test_without_a_deployment_one_agent_is_asked_for_the_checks_of_running_tasks(
    waiter, monkeypatch, group, task, asked, code
):
    async def ask(_client, allocation_id):
        ids.add(allocation_id)
        return [CheckResult(check="up", task=task, status="pending")]

    ids = set()
    monkeypatch.setattr(health, "_checks_of", ask)
    await waiter.submit("service", Count=3, **group)
    states = HEALTHY["TaskStates"] | {"init": {"State": "dead"}}
    await waiter.take(HEALTHY | {"TaskStates": states})

    assert ((await waiter.wait(limit="5s")).code, len(ids)) == (code, asked)


@slow
async def test_an_auto_revert_fails_the_wait(waiter):
    await waiter.site.deploy(service(count=1, AutoRevert=True))
    await waiter.site.begin(service("2", count=1, AutoRevert=True, ProgressDeadline=0))

    ran = await waiter.wait(FAILS | {"DeploymentStatus": {"Healthy": False}}, HEALTHY)

    assert (ran.code, "rolling back to job version 0" in ran.err) == (1, True)


@slow
@pytest.mark.parametrize("then", ["run", "scale"])
async def test_an_earlier_auto_revert_fails_the_wait_until_the_job_is_run_or_scaled(
    waiter, then
):
    good = service(count=1, AutoRevert=True)
    await waiter.site.deploy(good)
    id_ = await waiter.site.begin(service("2", count=1, AutoRevert=True))
    await waiter.api.put(f"/v1/deployment/fail/{id_}", {"DeploymentID": id_})
    await waiter.take(HEALTHY)

    ran = await waiter.wait(HEALTHY)

    assert (ran.code, "rolling back to job version 0" in ran.err) == (1, True)
    if then == "run":
        await waiter.api.put("/v1/jobs", {"Job": good})
    else:
        body = {"Count": 2, "Target": {"Group": good["TaskGroups"][0]["Name"]}}
        assert (await waiter.api.put("/v1/job/web/scale", body)).status == 200
    assert (await waiter.wait(HEALTHY)).code == 0


@slow
@pytest.mark.parametrize("then", ["purge", "scale"])
async def test_a_failed_deployment_of_another_version_does_not_count(waiter, then):
    job = service(count=1)
    id_ = await waiter.site.begin(job)
    await waiter.api.put(f"/v1/deployment/fail/{id_}", {"DeploymentID": id_})
    if then == "purge":
        await waiter.api.ask("DELETE", "/v1/job/web?purge=true")
        await waiter.site.begin(job)
    else:
        body = {"Count": 2, "Target": {"Group": job["TaskGroups"][0]["Name"]}}
        assert (await waiter.api.put("/v1/job/web/scale", body)).status == 200

    assert (await waiter.wait(HEALTHY, HEALTHY)).code == 0


@slow
async def test_a_failed_deployment_fails_the_wait_until_the_next_job_version(waiter):
    id_ = await waiter.site.begin(service(count=1))
    await waiter.api.put(f"/v1/deployment/fail/{id_}", {"DeploymentID": id_})

    ran = await waiter.wait(HEALTHY)

    assert (ran.code, "marked as failed" in ran.err) == (1, True)
    await waiter.site.begin(service("2", count=1))
    assert (await waiter.wait(HEALTHY)).code == 0


@slow
async def test_canaries_are_waited_for_until_they_are_promoted(waiter):
    await waiter.site.deploy(service(count=1, Canary=1))
    id_ = await waiter.site.begin(service("2", count=1, Canary=1))

    ran = await waiter.wait(HEALTHY, limit="10s")

    assert (ran.code, "promot" in ran.err) == (2, True)
    body = {"DeploymentID": id_, "All": True}
    await waiter.api.put(f"/v1/deployment/promote/{id_}", body)
    assert (await waiter.wait()).code == 0


@slow
async def test_a_canary_without_room_keeps_the_version_from_being_healthy(waiter):
    await waiter.site.deploy(service(count=1))
    job = service("2", count=1, Canary=2)
    job["TaskGroups"][0]["Tasks"][0]["Resources"] = {"MemoryMB": 3000}
    await waiter.site.begin(job)

    ran = await waiter.wait(HEALTHY, limit="15s")

    assert (ran.code, "memory" in ran.err) == (2, True)


@slow
async def test_a_failed_allocation_does_not_end_the_wait_while_its_deployment_is_active(
    waiter,
):
    id_ = await waiter.site.begin(service(count=1))
    body = {"DeploymentID": id_, "Pause": True}
    await waiter.api.put(f"/v1/deployment/pause/{id_}", body)

    assert (await waiter.wait(FAILS, limit="10s")).code == 2


@slow
async def test_an_old_version_on_an_ineligible_node_does_not_satisfy_the_wait(waiter):
    await waiter.submit("system")
    await waiter.take(HEALTHY)
    await waiter.api.put(f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"})
    await waiter.submit("system", Meta={"new": "yes"})

    ran = await waiter.wait(limit="10s")

    assert (ran.code, "version 1 to be placed" in ran.err) == (2, True)


@slow
@pytest.mark.parametrize("type_", ["service", "system"])
async def test_allocations_kept_through_a_job_update_satisfy_the_wait(waiter, type_):
    await waiter.submit(type_)
    await waiter.take(HEALTHY)
    await submit(waiter.api, Type=type_, Priority=60)

    assert (await waiter.wait(HEALTHY)).code == 0


# Every type


@slow
@pytest.mark.parametrize("type_", ["service", "system", "batch"])
@pytest.mark.parametrize("cause", ["drain", "down", "stop"])
async def test_a_drained_lost_or_stopped_allocation_is_judged_by_its_replacement(
    waiter, type_, cause
):
    api = waiter.api
    await waiter.submit(type_)
    await waiter.take(RUNS if type_ == "batch" else HEALTHY)
    (id_,) = waiter.live()
    path, body = {
        "drain": (f"{NODE_PATH}/drain", {"DrainSpec": {"Deadline": -1}}),
        "down": (f"{NODE_PATH}/heartbeat", {"SecretID": SECRET, "Status": "down"}),
        "stop": (f"/v1/allocation/{id_}/stop", {}),
    }[cause]
    assert (await api.put(path, body)).status == 200
    await waiter.take(None)
    events = [{"Type": "Killing"}, {"Type": "Terminated", "ExitCode": 137}]
    await waiter.site.report({"ID": id_, **reported("complete", "dead", Events=events)})

    async def add_room():
        await api.register(OTHER_ID, NodeResources=ROOM, Drivers=DRIVERS)

    ran = await waiter.wait(add_room, DONE if type_ == "batch" else HEALTHY)

    assert (ran.code, waiter.steps) == (0, []), ran


@slow
@pytest.mark.parametrize("type_", ["service", "batch"])
async def test_waiting_for_a_job_with_count_0_succeeds_with_a_note(waiter, type_):
    await waiter.submit(type_, Count=0)

    ran = await waiter.wait()

    assert (ran.code, "wants no allocations" in ran.out) == (0, True)


@slow
@pytest.mark.parametrize("type_", TYPES)
async def test_a_wait_for_unplaced_allocations_times_out_naming_the_exhausted_resource(
    waiter, type_
):
    small = ROOM | {"Memory": {"MemoryMB": 100}}
    await waiter.api.register(OTHER_ID, NodeResources=small, Drivers=DRIVERS)
    tasks = [group_body()["Tasks"][0] | {"Resources": {"MemoryMB": 3000}}]
    count = 1 if type_.startswith("sys") else 2
    if type_ == "batch":  # work that ends would make room
        tasks[0]["Resources"]["MemoryMB"] = 5000
    await waiter.submit(type_, Tasks=tasks, Count=count)

    ran = await waiter.wait(DONE if type_ == "sysbatch" else HEALTHY, limit="15s")

    assert (ran.code, "memory" in ran.err) == (2, True)


@slow
async def test_a_system_job_without_nodes_is_not_healthy(waiter):
    await submit(waiter.api, Type="system", Datacenters=["other"])

    ran = await waiter.wait(limit="10s")

    assert (ran.code, 'no nodes in datacenter "other"' in ran.err) == (2, True)


@slow
@pytest.mark.parametrize("type_", ["service", "batch"])
@pytest.mark.parametrize("change", ["stopped", "purged", "changed", "purged and run"])
async def test_stopping_purging_or_changing_the_job_fails_the_wait(
    waiter, type_, change
):
    async def step():
        if change != "changed":
            purge = str(change != "stopped").lower()
            await waiter.api.ask("DELETE", f"/v1/job/web?purge={purge}")
        if change in {"changed", "purged and run"}:
            await waiter.submit(type_, Count=2)

    await waiter.submit(type_)

    ran = await waiter.wait(step)

    said = "changed" if change == "purged and run" else change
    assert (ran.code, ran.err) == (1, f"The job was {said}\n")


@slow
async def test_the_wait_outlasts_servers_that_do_not_answer(waiter, monkeypatch):
    async def fail(**_):
        raise NoLeaderError("No cluster leader")

    async def go_away():
        monkeypatch.setattr(waiter.api.replica, "wait_until_linearizable", fail)

    async def come_back():
        monkeypatch.undo()

    await waiter.submit("batch")

    ran = await waiter.wait(go_away, come_back, DONE)

    assert (ran.code, "did not catch up" in ran.out) == (0, True)


@slow
@pytest.mark.parametrize(("capability", "code"), [("list-jobs", 1), ("read-job", 2)])
async def test_a_token_needs_read_job_and_no_more(capability, code):
    async with running_api(acl_enabled=True) as api:
        rules = f'namespace "default" {{ capabilities = ["{capability}"] }}'
        token = (await guard(api)).may(team=rules)

        ran = await run_at(
            f"http://127.0.0.1:{api.port}",
            f"job wait -token {token} -timeout 1ns web",
            clock=Ticking(),
        )

    assert (ran.code, "Permission denied" in ran.err) == (code, code == 1)


class Ticking(StoppedClock):
    now_s = 0.0

    def monotonic_s(self):
        self.now_s += 1
        return self.now_s
