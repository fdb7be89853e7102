"""Commands say what keeps a job from running: a pause, a failing task, a lack of nodes."""

import asyncio
import io
import json

import pytest
from msgspec.structs import replace

from nodestate.cli.job import batch
from nodestate.cli.main import execute
from nodestate.cli.session import Session
from nodestate.cli.terminal import Console
from nodestate.fsm.state import State
from nodestate.server.api.routes import ROUTES
from nodestate.server.api.warnings import SCHEDULED_ROUTES
from nodestate.wire.work import Allocation, JobStub
from tests.build import group_body, job_body
from tests.cli.conftest import CountingIds, Ran, StoppedClock, cells, typed_in
from tests.fakes import Terminal
from tests.server.api.conftest import NODE_ID, OTHER_ID
from tests.server.api.leading import BROKEN, service
from tests.server.api.working import DRIVERS, ROOM, submit

RESUME = "nodestate operator scheduler set-config -pause-eval-broker=false"
NO_PROGRAM = {"Type": "Driver Failure", "DisplayMessage": "no /bin/nosuch"}
PRINT = job_body("print", Type="batch", ParameterizedJob={})


def start(site, line, job=None, *, out=None, err=None):
    """Run a command on a thread; with a `Terminal` for `out`, as a person would."""
    out, err = out or io.StringIO(), err or io.StringIO()
    session = Session(
        console=Console(out, err, typed_in(json.dumps(job))),
        environment={"NODESTATE_ADDR": site.url},
        clock=StoppedClock(),
        ids=CountingIds(),
    )

    def run():
        return Ran(execute(line.split(), session), out.getvalue(), err.getvalue())

    return asyncio.ensure_future(asyncio.to_thread(run))


async def typing(site, line, job=None, **streams):
    return await site.serving(start(site, line, job, **streams))


def plain(release="1"):
    """Return a service without an update block."""
    job = service(release, count=1)
    del job["TaskGroups"][0]["Update"]
    return job


async def pause(site, is_paused=True):
    body = {"PauseEvalBroker": is_paused}
    await site.api.put("/v1/operator/scheduler/configuration", body)


async def end(site, job_id, status, *events):
    """Have the agent report how a job's live allocation has ended."""
    await site.api.clock.step(2)
    allocations = site.api.replica.state().allocations.values()
    (live,) = (
        one for one in allocations if one.job_id == job_id and not one.is_terminal
    )
    task = {"State": "dead", "Failed": status == "failed", "Events": events}
    await site.report(
        {"ID": live.id, "ClientStatus": status, "TaskStates": {"app": task}}
    )
    await site.api.clock.step(2)
    return live.id


# A paused scheduler


def test_every_route_listed_for_the_paused_scheduler_warning_exists():
    assert {one.name for one in ROUTES} >= SCHEDULED_ROUTES


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        "job run -",
        "job run -detach -",
        "job stop web",
        "job scale web 2",
        "job revert web 0",
        "job eval web",
        "job dispatch -detach print",
        "job periodic force clock",
        "job plan -",
        "job status",
        "job status web",
        "job status -short web",
        "alloc stop {allocation}",
        "node drain -enable -yes {node}",
        "node drain -plan {node}",
        "node roll -plan {node} -- true {{}}",
        "deployment status {deployment}",
        "eval status {evaluation}",
    ],
)
async def test_a_command_says_that_the_scheduler_is_paused_before_it_waits(site, line):
    await site.deploy(plain())
    await site.deploy(plain("2"))
    await submit(site.api, "print", Type="batch", ParameterizedJob={})
    await submit(site.api, "clock", Type="batch", Periodic={"Spec": "@yearly"})
    state, err = site.api.replica.state(), io.StringIO()
    live = next(one for one in state.allocations.values() if not one.is_terminal)
    line = line.format(
        allocation=live.id,
        node=NODE_ID,
        deployment=live.deployment_id,
        evaluation=live.eval_id,
    )
    await pause(site)

    task = start(site, line, plain("3"), err=err)
    await site.api.until(lambda: task.done() or site.api.gauge("nodestate_api_waiters"))
    said = err.getvalue()
    await pause(site, is_paused=False)
    await site.serving(task)

    assert said.count(RESUME) == 1


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{}, {"Type": "batch", "ParameterizedJob": {}}])
async def test_job_status_watch_shows_that_the_scheduler_is_paused(site, fields):
    await submit(site.api, **fields)
    await pause(site)
    out = io.StringIO()

    task = start(site, "job status -watch web", out=out)
    await site.api.until(lambda: RESUME in out.getvalue())
    await site.api.ask("DELETE", "/v1/job/web?purge=true")

    assert (await task).code == 1


async def test_a_scheduler_that_runs_is_not_mentioned(site):
    assert (await typing(site, "job run -", plain())).err == ""
    assert site.api.gauge("nodestate_scheduler_paused") == 0
    await pause(site)
    assert site.api.gauge("nodestate_scheduler_paused") == 1


# Following a service without an update block


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "stream"), [("", io.StringIO), ("-wait", io.StringIO), ("", Terminal)]
)
async def test_job_run_exits_with_1_if_the_service_cannot_start(site, flags, stream):
    job = plain(BROKEN)
    job["TaskGroups"][0]["ReschedulePolicy"] = {"Attempts": 0, "Unlimited": False}
    task = start(site, f"job run {flags} -", job, out=stream())
    await site.api.until(lambda: site.api.replica.state().jobs)
    await end(site, "web", "failed", NO_PROGRAM)

    ran = await site.serving(task)

    assert (ran.code, "failed: no /bin/nosuch" in ran.out) == (1, True)


async def test_job_run_on_a_terminal_shows_a_stuck_deployments_progress_deadline(site):
    err = Terminal()
    task = start(site, "job run -", plain(BROKEN), out=Terminal(), err=err)
    await site.api.until(lambda: site.api.replica.state().jobs)
    await end(site, "web", "failed", NO_PROGRAM)

    await site.api.until(lambda: "progress deadline 20" in err.getvalue())
    await site.api.ask("DELETE", "/v1/job/web")
    await site.serving(task)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("line", ["job revert web 0", "job scale web 2"])
async def test_revert_and_scale_follow_the_deployment_too(site, line):
    await site.deploy(plain())
    await site.deploy(plain("2"))

    ran = await typing(site, line)

    assert (ran.code, ran.out.endswith("completed successfully\n")) == (0, True)


async def test_job_run_wait_says_that_a_batch_job_has_no_deployment(site):
    ran = await typing(site, "job run -wait -", job_body(Type="batch"))

    assert (ran.code, "no deployment" in ran.out) == (0, True)


@pytest.mark.parametrize("line", ["run -wait -detach -", "scale -wait -json web 2"])
async def test_the_wait_flag_is_refused_with_detach_or_json(site, line):
    ran = await typing(site, f"job {line}", plain())

    assert (ran.code, "-wait cannot be used" in ran.err) == (1, True)
    assert not site.api.replica.state().jobs


@pytest.mark.slow
async def test_status_names_the_cause_of_a_failure(site):
    await submit(site.api)
    id_ = await end(site, "web", "failed", NO_PROGRAM)

    ran = await typing(site, "job status web")

    assert f'{id_[:8]}|grp|task "app": no /bin/nosuch' in cells(ran.out)


# Children


async def child(site):
    return (await site.api.put("/v1/job/print/dispatch", {})).json["DispatchedJobID"]


@pytest.mark.slow
async def test_status_shows_how_each_child_has_ended(site):
    policy = {"Attempts": 1, "Delay": 5 * 10**9, "Interval": 10**13}
    group = PRINT["TaskGroups"][0] | {"ReschedulePolicy": policy}
    await site.api.put("/v1/jobs", {"Job": PRINT | {"TaskGroups": [group]}})
    exited = {"Type": "Terminated", "ExitCode": 3}
    children = []
    for statuses in (["complete"], ["failed", "failed"], ["failed", "complete"], []):
        children.append(await child(site))
        for status in statuses:
            await end(site, children[-1], status, *[exited][: status == "failed"])
            await site.api.clock.step(6)

    shown = cells((await typing(site, "job status print")).out)

    assert shown[-5:] == [
        "ID|Status|Outcome",
        f"{children[0]}|dead|complete",
        f'{children[1]}|dead|failed: task "app": exited with code 3',
        f"{children[2]}|dead|complete",
        f"{children[3]}|running|-",
    ]


async def test_job_status_shows_the_failure_cause_of_only_the_newest_children(
    site, monkeypatch
):
    monkeypatch.setattr("nodestate.cli.job.batch.CHILDREN_READ_MAX", 1)
    group = PRINT["TaskGroups"][0] | {"ReschedulePolicy": {"Attempts": 0}}
    await site.api.put("/v1/jobs", {"Job": PRINT | {"TaskGroups": [group]}})
    children = []
    for _ in range(2):
        children.append(await child(site))
        await end(site, children[-1], "failed", {"Type": "Terminated", "ExitCode": 3})

    shown = cells((await typing(site, "job status print")).out)

    assert f"{children[0]}|dead|failed" in shown
    assert f'{children[1]}|dead|failed: task "app": exited with code 3' in shown


@pytest.mark.slow
async def test_status_of_a_parent_ends_with_why_its_latest_child_fails(site):
    await site.api.put("/v1/jobs", {"Job": PRINT})
    id_ = await end(site, await child(site), "failed", NO_PROGRAM)

    failing = cells((await typing(site, "job status print")).out)
    await child(site)
    over = cells((await typing(site, "job status print")).out)

    assert failing[-1] == f'{id_[:8]}|grp|task "app": no /bin/nosuch'
    assert "Failures" not in over


@pytest.mark.parametrize("statuses", [("failed", "complete"), ("complete", "failed")])
def test_a_sysbatch_child_has_failed_if_it_failed_on_any_node(statuses):
    ended = [
        Allocation(id="a", name="print.grp[0]", node_id=node_id, client_status=status)
        for node_id, status in zip((NODE_ID, OTHER_ID), statuses, strict=True)
    ]

    assert batch._outcome(JobStub(id="print", type="sysbatch"), ended) == "failed"


@pytest.mark.slow
async def test_the_logs_of_a_parent_are_those_of_its_newest_child(site):
    await submit(site.api, "print", Type="batch", ParameterizedJob={})
    assert "has no children" in (await typing(site, "alloc logs -job print")).err
    await end(site, await child(site), "complete")
    newest = await child(site)
    await end(site, newest, "failed")

    ran = await typing(site, "alloc logs -job print")

    assert f'Using the newest child, "{newest}"' in ran.err
    assert "Error reading logs" in ran.err  # as far as it goes without an agent


# No nodes


async def test_job_status_shows_the_latest_placement_failure_after_a_partial_placement(
    site,
):
    job = service(count=3) | {"Datacenters": ["fra"]}
    cpu = int(0.6 * ROOM["Cpu"]["CpuShares"])
    job["TaskGroups"][0]["Tasks"][0]["Resources"] = {"CPU": cpu}
    await site.api.put("/v1/jobs", {"Job": job})
    await site.api.clock.step(2)
    await site.api.register(
        OTHER_ID, Datacenter="fra", NodeResources=ROOM, Drivers=DRIVERS, Status="ready"
    )
    await site.api.clock.step(2)

    ran = await typing(site, "job status web")

    assert "(failed to place 2 allocations)" in ran.out
    assert 'Dimension "cpu" exhausted' in ran.out


@pytest.mark.sweep
@pytest.mark.parametrize("line", ["job run -", "job plan -", "job status web"])
@pytest.mark.parametrize(
    ("job", "said"),
    [
        ({"NodePool": "gpu"}, 'Pool "gpu" has no nodes; 1 is in pool "default"'),
        (
            {"Datacenters": ["fra*"]},
            'Pool "default" has no nodes in datacenter "fra*"; 1 is in datacenter "dc1"',
        ),
        ({"NodePool": "demo"}, "The job's 1 node takes no work: 1 is ineligible"),
    ],
)
async def test_a_job_that_finds_no_node_says_why(site, line, job, said):
    await site.api.put("/v1/node/pool/gpu", {"Name": "gpu"})
    if job.get("NodePool") == "demo":
        await site.api.register(
            OTHER_ID, NodePool="demo", NodeResources=ROOM, Drivers=DRIVERS
        )
        await site.api.put(
            f"/v1/node/{OTHER_ID}/eligibility", {"Eligibility": "ineligible"}
        )
    await typing(site, "job run -", job_body(**job))

    ran = await typing(site, line, job_body(**job))

    assert f"* {said}" in ran.out


@pytest.mark.parametrize(
    ("place", "job", "said"),
    [
        (
            {"NodePool": "gpu"},
            {"NodePool": "gpu"},
            'Pool "gpu" has only external nodes; 1 is in pool "default"',
        ),
        (
            {"Datacenter": "fra"},
            {"Datacenters": ["fra"]},
            'Pool "default" has only external nodes in datacenter "fra"; 1 is in',
        ),
        (
            {"Datacenter": "ams"},
            {"Datacenters": ["fra"]},
            'Pool "default" has no nodes in datacenter "fra"',
        ),
    ],
)
async def test_a_place_with_external_nodes_is_not_called_empty(site, place, job, said):
    await site.api.put("/v1/node/pool/gpu", {"Name": "gpu"})
    await site.api.put("/v1/nodes", {"Node": {"Name": "db", "External": True} | place})

    ran = await typing(site, "job plan -", job_body(**job))

    assert f"* {said}" in ran.out


async def test_a_system_job_without_a_node_is_warned_of(site):
    ran = await typing(site, "job run -", job_body(Type="system", Datacenters=["fra"]))

    assert (ran.code, 'no nodes in datacenter "fra"' in ran.err) == (0, True)


async def test_the_plan_of_a_system_job_without_a_node_says_so(site):
    ran = await typing(site, "job plan -", job_body(Type="system", Datacenters=["fra"]))

    assert 'would run nowhere. Pool "default" has no nodes in datacenter' in ran.out
    assert "successfully" not in ran.out


def with_driver(driver, **fields):
    task = {"Name": "app", "Driver": driver, "Config": {"image": "i"}}
    return job_body(TaskGroups=[group_body(Tasks=[task])], **fields)


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["service", "system", "sysbatch"])
@pytest.mark.parametrize(
    ("driver", "advice"), [("docker", "docker only with -docker"), ("exec", "no exec")]
)
async def test_a_placement_failure_names_the_missing_driver_and_how_to_enable_it(
    site, kind, driver, advice
):
    for line in ("job plan -", "job run -", "job status web"):
        ran = await typing(site, line, with_driver(driver, Type=kind))

        assert f"(the group needs {driver})" in ran.out
        assert f"nodestate's agent has {advice}" in ran.out
        assert "room" not in ran.out
        assert (ran.code == 2) == (line == "job run -")


@pytest.mark.slow
@pytest.mark.parametrize("line", ["job run -", "job stop web"])
async def test_a_system_job_that_is_placed_or_stopped_shows_no_failure(site, line):
    await typing(site, "job run -", with_driver("exec", Type="system"))

    await typing(site, line, job_body(Type="system"))

    assert "Placement Failure" not in (await typing(site, "job status web")).out


@pytest.mark.slow
async def test_an_old_evaluation_does_not_blame_the_driver_of_a_later_job_version(site):
    await typing(site, "job run -", with_driver("exec", Type="system"))
    [old_id] = site.api.replica.state().evaluations
    await site.api.clock.step(1)
    await typing(site, "job run -", job_body(Type="system"))

    ran = await typing(site, f"eval status {old_id}")

    assert ("missing drivers" in ran.out, "raw_exec" in ran.out) == (True, False)


async def test_a_drain_plan_blames_a_missing_driver_and_not_capacity(site):
    await site.deploy(plain())
    await site.api.register(OTHER_ID, NodeResources=ROOM, Status="ready")

    ran = await typing(site, f"node drain -plan {NODE_ID}")

    assert 'No node fits 1 allocation of job "web"' in ran.out
    assert "raw_exec only with -raw-exec" in ran.out
    assert "room" not in ran.out


async def test_a_system_job_with_one_open_node_is_not_warned_of(site):
    await site.api.register(OTHER_ID, Status="down")
    await submit(site.api, Type="system")

    assert (await typing(site, "job run -", job_body(Type="system"))).err == ""


async def test_a_restored_deployment_is_not_taken_for_that_of_a_new_version(site):
    await site.deploy(plain())
    state = site.api.replica.state()
    (old,) = state.deployments.values()
    state.put(State.deployments, replace(old, job_spec_modify_index=1 << 40))
    all_at_once = plain("2")
    all_at_once["TaskGroups"][0]["Update"] = {"MaxParallel": 0}

    ran = await typing(site, "job run -wait -", all_at_once)

    assert (ran.code, "no deployment" in ran.out) == (0, True)


async def test_drain_monitor_succeeds_once_a_holds_drain_is_over(site):
    await typing(site, f"node hold add -owner me -drain {NODE_ID}")
    await site.come_to_rest()
    held = await typing(site, f"node drain -monitor {NODE_ID}")
    await typing(site, f"node hold release -owner me {NODE_ID}")
    released = await typing(site, f"node drain -monitor {NODE_ID}")

    assert (held.code, "have stopped" in held.out, released.code) == (0, True, 1)


async def test_eval_status_does_not_drop_monitor_for_json(site):
    ran = await typing(site, "eval status -monitor -json 2ae0e6a5")

    assert (ran.code, "cannot be used with -json" in ran.err) == (1, True)
