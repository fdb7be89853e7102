"""Tests the `alloc` and `eval` commands."""

import asyncio
import json
import textwrap

import pytest

from nodestate.cli.job.work import (
    FOLLOWED_MAX,
    addresses_of,
    failure_lines,
    score_table,
)
from nodestate.model.allocation import (
    AllocatedPort,
    AllocatedResources,
    AllocatedShared,
    AllocatedTask,
    AllocMetric,
    NodeScore,
)
from nodestate.model.node import NetworkResource, Port
from nodestate.wire.work import Allocation, AllocationResources
from tests.cli.conftest import StoppedClock, cells
from tests.scripted_server import NODE_ID, Answer
from tests.scripted_work import (
    ALLOC_ID,
    BLOCKED_ID,
    EVAL_ID,
    METRIC,
    NEW_ALLOC_ID,
    WHY,
    add_evaluation,
    allocation,
    evaluation,
    full_allocation,
)

# `alloc status` and `alloc stop`.

STOP = f"/v1/allocation/{ALLOC_ID}/stop"


@pytest.fixture
def placed(scripted):
    scripted.on("/v1/allocations", Answer([allocation()]))
    scripted.on(f"/v1/allocation/{ALLOC_ID}", Answer(full_allocation()))
    scripted.on(STOP, Answer({"EvalID": EVAL_ID, "Index": 40}))
    add_evaluation(scripted, evaluation(TriggeredBy="alloc-stop"))
    return scripted


async def test_an_allocation_is_shown(placed, run):
    ran = await run("alloc status a1b2c3d")

    assert (ran.code, ran.err) == (0, "")
    assert placed.queries("/v1/allocations") == [{"prefix": "a1b2c3"}]
    assert ran.out == textwrap.dedent(
        f"""\
        ID                  = {ALLOC_ID}
        Eval ID             = e1b2c3d4
        Name                = web.cache[0]
        Node ID             = f7476465
        Node Name           = web1
        Job ID              = web
        Job Version         = 3
        Client Status       = pending
        Client Description  = <none>
        Desired Status      = run
        Desired Description = <none>
        Created             = 1m30s ago
        Modified            = 1m30s ago
        Health              = healthy

        Task "redis" is "running"
        Task Resources
        CPU      Memory   Disk     Addresses
        500 MHz  256 MiB  300 MiB  admin: 10.0.0.5:80
                                   db: 10.0.0.5:20001

        Task Events:
        Started At     = 2023-11-14T22:11:00Z
        Finished At    = N/A
        Total Restarts = 1
        Last Restart   = 2023-11-14T22:12:00Z

        Recent Events:
        Time                  Type      Description
        2023-11-14T22:11:51Z  Started   up
        2023-11-14T22:11:50Z  Received  Task received by client
        """
    )


async def test_verbose_alloc_status_shows_placement_metrics(placed, run):
    ran = await run("alloc status -verbose", ALLOC_ID)

    lines = ran.out.splitlines()
    assert f"Eval ID             = {EVAL_ID}" in lines
    assert "Evaluated Nodes     = 5" in lines
    assert "Allocation Time     = 120µs" in lines
    place = lines.index("Placement Metrics")
    assert lines[place + 1].split("  ")[0] == "Node"
    assert lines[place + 2].split() == [NODE_ID, "0.5", "-0.25", "0.125"]


async def test_short_shows_the_last_event_of_each_task(placed, run):
    ran = await run("alloc status -short", ALLOC_ID)

    assert ran.out.partition("\nTasks\n")[2] == (
        "Name   State    Last Event  Time\n"
        "redis  running  Started     2023-11-14T22:11:51Z\n"
    )


@pytest.mark.parametrize(
    ("first", "checks", "shown"),
    [
        (True, "failing", "unhealthy"),
        (True, "recovering", "recovering"),
        (False, "passing", "healthy"),
    ],
)
async def test_alloc_status_shows_health_from_the_current_checks(
    placed, run, first, checks, shown
):
    one = full_allocation(DeploymentStatus={"Healthy": first, "Checks": checks})
    placed.on(f"/v1/allocation/{ALLOC_ID}", Answer(one))

    ran = await run("alloc status", ALLOC_ID)

    assert f"Health              = {shown}" in ran.out.splitlines()


async def test_alloc_status_shows_migration_and_reschedule_links(placed, run):
    moved = full_allocation(
        DeploymentStatus={"Healthy": False},
        DesiredTransition={"Migrate": True},
        PreviousAllocation=NEW_ALLOC_ID,
        NextAllocation=NEW_ALLOC_ID,
        FollowupEvalID=EVAL_ID,
        RescheduleTracker={"Events": [{"PrevAllocID": NEW_ALLOC_ID}]},
        TaskStates=None,
        TaskResources=None,
    )
    placed.on(f"/v1/allocation/{ALLOC_ID}", Answer(moved))

    ran = await run("alloc status", ALLOC_ID)

    assert ran.out.splitlines()[13:] == [
        "Health               = unhealthy",
        "Migrating            = true",
        "Previous Alloc ID    = a1b2c3d4",
        "Replacement Alloc ID = a1b2c3d4",
        "Followup Eval ID     = e1b2c3d4",
        "Reschedule Attempts  = 1",
    ]


async def test_a_task_that_nobody_has_reported_is_pending(placed, run):
    silent = full_allocation(TaskStates=None, Resources=None)
    placed.on(f"/v1/allocation/{ALLOC_ID}", Answer(silent))

    ran = await run("alloc status", ALLOC_ID)

    assert 'Task "redis" is "pending"\n' in ran.out
    assert "Started At     = N/A\n" in ran.out
    assert "Recent Events" not in ran.out


async def test_allocations_are_listed(placed, run):
    ran = await run("alloc status")

    assert ran.out == (
        "ID        Node ID   Job ID  Task Group  Version  Desired  Status   "
        "Created    Modified\n"
        "a1b2c3d4  f7476465  web     cache       3        run      pending  "
        "1m30s ago  1m30s ago\n"
    )


@pytest.mark.parametrize(("words", "text"), [([], "[\n"), ([ALLOC_ID], "{\n")])
async def test_alloc_status_with_json_prints_an_array_or_an_object(
    placed, run, words, text
):
    assert (await run("alloc status -json", *words)).out.startswith(text)


async def test_alloc_stop_stops_the_allocation_and_monitors_the_evaluation(placed, run):
    ran = await run("alloc stop a1b2c3d4")

    assert (ran.code, placed.bodies(STOP)) == (0, [{}])
    assert ran.out.splitlines()[-1] == (
        '==> Evaluation "e1b2c3d4" finished with status "complete"'
    )


async def test_an_allocation_shows_what_it_waits_for_and_is_started(placed, run):
    path, waiting = f"/v1/allocation/{ALLOC_ID}", {"WaitsFor": {"AllocID": EVAL_ID}}
    placed.on(path, Answer(full_allocation() | waiting))
    placed.on(f"{path}/start", Answer({"EvalID": "", "Index": 40}))

    shown, ran = await run("alloc status a1b2c3d4"), await run("alloc start a1b2c3d4")

    assert "Waits For Alloc ID = e1b2c3d4" in " ".join(shown.out.split())
    assert (ran.code, ran.out) == (0, 'Allocation "a1b2c3d4" waits no longer\n')
    assert placed.bodies(f"{path}/start") == [{}]
    placed.on(f"{path}/start", Answer({"EvalID": "", "Index": 0}))
    assert "was not waiting" in (await run("alloc start a1b2c3d4")).out


async def test_a_stop_can_skip_the_shutdown_delay(placed, run):
    await run("alloc stop -detach -no-shutdown-delay", ALLOC_ID)

    assert placed.asked[-1].query == {"no_shutdown_delay": "true"}


async def test_alloc_stop_with_detach_or_json_does_not_monitor(placed, run):
    detached = await run("alloc stop -detach", ALLOC_ID)
    as_json = await run("alloc stop -json", ALLOC_ID)

    assert detached.out == f"{EVAL_ID}\n"
    assert '"Index": 40' in as_json.out


# Why allocations have no place: what is said of each kind of reason.


@pytest.mark.parametrize(
    ("metric", "text"),
    [
        (AllocMetric(), "No nodes were eligible for evaluation"),
        (AllocMetric(nodes_evaluated=1, class_exhausted={"large": 2}), 'Class "large" exhausted on 2 nodes'),
        (AllocMetric(nodes_evaluated=1, quota_exhausted=["cpu"]), 'Quota limit hit "cpu"'),
    ],
)  # fmt: skip
def test_each_placement_failure_reason_has_its_own_line(metric, text):
    assert list(failure_lines({"web": metric}))[1:] == [f"  * {text}"]


def test_placement_failures_are_sorted_by_group_with_allocation_counts():
    one, two = AllocMetric(), AllocMetric(coalesced_failures=1)

    assert list(failure_lines({"b": two, "a": one}))[::2] == [
        'Task Group "a" (failed to place 1 allocation):',
        'Task Group "b" (failed to place 2 allocations):',
    ]
    assert list(failure_lines(None)) == []


def test_a_missing_score_is_shown_as_zero_in_the_score_table():
    scores = NodeScore(node_id="a1b2c3d4-00", scores={"x": 0.5}, norm_score=0.5)
    other = NodeScore(node_id="b1b2c3d4-00", scores={"y": 0.25}, norm_score=0.25)

    table = score_table(AllocMetric(score_meta_data=(scores, other)), verbose=False)

    assert [line.split() for line in table.splitlines()] == [
        ["Node", "x", "y", "final", "score"],
        ["a1b2c3d4", "0.5", "0", "0.5"],
        ["b1b2c3d4", "0", "0.25", "0.25"],
    ]
    assert score_table(AllocMetric(), verbose=False) == ""


# `eval status` and `eval list`.


@pytest.fixture
def evaluated(scripted):
    scripted.on("/v1/evaluations", Answer([evaluation()]))
    scripted.on(f"/v1/evaluation/{EVAL_ID}", Answer(evaluation()))
    scripted.on(f"/v1/evaluation/{EVAL_ID}/allocations", Answer([]))
    return scripted


async def test_an_evaluation_is_shown(evaluated, run):
    evaluated.on(f"/v1/evaluation/{EVAL_ID}/allocations", Answer([allocation()]))

    ran = await run("eval status e1b2c")

    assert (ran.code, ran.err) == (0, "")
    assert evaluated.queries("/v1/evaluations") == [{"prefix": "e1b2"}]
    assert ran.out == textwrap.dedent(
        """\
        ID                 = e1b2c3d4
        Create Time        = 1m30s ago
        Modify Time        = 1m30s ago
        Status             = complete
        Status Description = complete
        Type               = service
        TriggeredBy        = job-register
        Job ID             = web
        Namespace          = default
        Priority           = 50
        Placement Failures = false

        Placed Allocations
        ID        Node ID   Task Group  Version  Desired  Status   Created    Modified
        a1b2c3d4  f7476465  cache       3        run      pending  1m30s ago  1m30s ago
        """
    )


async def test_verbose_eval_status_shows_placement_failures_and_the_blocked_evaluation(
    evaluated, run
):
    evaluated.on(
        f"/v1/evaluation/{EVAL_ID}",
        Answer(
            evaluation(
                FailedTGAllocs={"cache": METRIC}, BlockedEval=BLOCKED_ID, NodeID=NODE_ID
            )
        ),
    )

    ran = await run("eval status -verbose", EVAL_ID)

    lines = ran.out.splitlines()
    assert f"Node ID            = {NODE_ID}" in lines
    assert "Placement Failures = true" in lines
    assert f"Blocked Eval       = {BLOCKED_ID}" in lines
    assert lines[lines.index("Failed Placements") + 1 :] == [
        'Task Group "cache" (failed to place 2 allocations):',
        *(f"  {line}" for line in WHY),
        "",
        f'Evaluation "{BLOCKED_ID}" waiting for additional capacity to place remainder',
    ]


@pytest.mark.parametrize("status", ["pending", "blocked"])
async def test_an_evaluation_that_is_not_over_has_no_failures_yet(
    evaluated, run, status
):
    evaluated.on(f"/v1/evaluation/{EVAL_ID}", Answer(evaluation(Status=status)))

    ran = await run("eval status", EVAL_ID)

    assert "Placement Failures = N/A - In Progress\n" in ran.out


async def test_eval_status_with_json_prints_the_evaluation(evaluated, run):
    ran = await run("eval status -json", EVAL_ID)

    assert ran.out.startswith(f'{{\n    "ID": "{EVAL_ID}"')


async def test_evaluations_are_listed_newest_first(evaluated, run):
    blocked = evaluation(ID=BLOCKED_ID, Status="blocked", CreateIndex=50)
    evaluated.on("/v1/evaluations", Answer([evaluation(NodeID=NODE_ID), blocked]))

    ran = await run("eval list")

    assert cells(ran.out)[1:] == [
        "e1b2c3d4|50|job-register|web|default|<none>|blocked|N/A - In Progress",
        "e1b2c3d4|50|job-register|web|default|f7476465|complete|false",
    ]


async def test_eval_list_sends_its_filters_and_prints_the_next_page_command(
    evaluated, run
):
    token = {"X-Nomad-NextToken": BLOCKED_ID}
    evaluated.on("/v1/evaluations", Answer([evaluation()], headers=token))
    words = ["-job", "web", "-status", "complete", "-filter", "Priority > 1"]

    ran = await run("eval list -verbose", *words, "-per-page", "1")
    await run("eval list -page-token", BLOCKED_ID)

    assert evaluated.queries("/v1/evaluations") == [
        {"job": "web", "status": "complete", "filter": "Priority > 1", "per_page": "1"},
        {"next_token": BLOCKED_ID},
    ]
    assert ran.out.splitlines()[-1] == (
        "nodestate eval list -verbose -job 'web' -status complete "
        f"-filter 'Priority > 1' -per-page 1 -page-token {BLOCKED_ID}"
    )


async def test_eval_list_with_json_prints_an_array(evaluated, run):
    assert (await run("eval list -json")).out.startswith("[\n    {")


# Following an evaluation: what is said at each look, and how it ends.


@pytest.fixture
def follow(scripted, run):
    """Follow the evaluation that the script has."""
    scripted.on("/v1/evaluations", Answer([evaluation()]))

    async def follow_it(*words):
        # The first look is what finds the evaluation.
        path = f"/v1/evaluation/{EVAL_ID}"
        scripted.on(path, scripted.script(path)[0], *scripted.script(path))
        return await run("eval status -monitor", *words, EVAL_ID)

    return follow_it


async def test_the_monitor_follows_an_evaluation_until_it_completes(scripted, follow):
    running = allocation(ClientStatus="running", ClientDescription="Tasks are running")
    add_evaluation(
        scripted,
        evaluation(Status="pending"),
        evaluation(Status="pending"),
        evaluation(),
        allocations=[[], [allocation()], [running]],
    )

    ran = await follow()

    assert (ran.code, ran.err) == (0, "")
    assert ran.out.splitlines() == [
        '==> Monitoring evaluation "e1b2c3d4"',
        '    Evaluation triggered by job "web"',
        '    Allocation "a1b2c3d4" created: node "f7476465", group "cache"',
        '    Allocation "a1b2c3d4" status changed: "pending" -> "running" '
        "(Tasks are running)",
        '    Evaluation status changed: "pending" -> "complete"',
        '==> Evaluation "e1b2c3d4" finished with status "complete"',
    ]
    assert scripted.queries(f"/v1/evaluation/{EVAL_ID}")[1:] == [
        {},
        {"index": "40", "wait": "25000ms"},
        {"index": "41", "wait": "25000ms"},
    ]


async def test_verbose_shows_full_ids(scripted, follow):
    add_evaluation(
        scripted,
        evaluation(NodeID=NODE_ID, CreateIndex=60),
        allocations=[[allocation()]],
    )

    ran = await follow("-verbose")

    assert ran.out.splitlines() == [
        f'==> Monitoring evaluation "{EVAL_ID}"',
        f'    Evaluation triggered by node "{NODE_ID}"',
        f'    Allocation "{ALLOC_ID}" modified: node "{NODE_ID}", group "cache"',
        f'==> Evaluation "{EVAL_ID}" finished with status "complete"',
    ]


async def test_the_monitor_prints_placement_failures_and_exits_with_2(scripted, follow):
    add_evaluation(
        scripted, evaluation(FailedTGAllocs={"cache": METRIC}, BlockedEval=BLOCKED_ID)
    )

    ran = await follow()

    assert ran.code == 2
    assert ran.out.splitlines()[2:] == [
        '==> Evaluation "e1b2c3d4" finished with status "complete" '
        "but failed to place all allocations:",
        '    Task Group "cache" (failed to place 2 allocations):',
        *(f"      {line}" for line in WHY),
        '    Evaluation "e1b2c3d4" waiting for additional capacity to place remainder',
    ]


async def test_the_monitor_continues_with_the_next_evaluation(scripted, follow):
    add_evaluation(scripted, evaluation(NextEval=BLOCKED_ID, Wait=30_000_000_000))
    add_evaluation(
        scripted, evaluation(ID=BLOCKED_ID, Status="failed", StatusDescription="why")
    )

    ran = await follow("-verbose")

    assert ran.code == 1
    assert ran.out.splitlines()[3:] == [
        f'    Monitoring next evaluation "{BLOCKED_ID}" in 30s',
        f'==> Monitoring evaluation "{BLOCKED_ID}"',
        '    Evaluation triggered by job "web"',
        f'==> Evaluation "{BLOCKED_ID}" finished with status "failed": why',
    ]


async def test_the_monitor_gives_up_on_a_cycle_of_evaluations(scripted, follow):
    add_evaluation(scripted, evaluation(NextEval=EVAL_ID))

    ran = await follow()

    assert ran.code == 1
    assert (
        ran.err
        == f"Stopped following after {FOLLOWED_MAX} evaluations in a row: 'job status' shows how the job goes on\n"
    )


async def test_persistent_read_errors_end_the_monitor(scripted, follow, monkeypatch):
    monkeypatch.setattr(StoppedClock, "sleep", lambda *_: asyncio.sleep(0))
    add_evaluation(scripted, evaluation())
    scripted.on(f"/v1/evaluation/{EVAL_ID}/allocations", Answer("no", 500))

    ran = await follow()

    assert ran.code == 1
    assert ran.err == (
        "Error reading allocations: Unexpected response code: 500 (no)\n"
    )


# Checks

CHECKS = f"/v1/client/allocation/{ALLOC_ID}/checks"
ALIVE = {
    "ID": "9810e9",
    "Check": "alive",
    "Group": "web.cache[0]",
    "Service": "web",
    "Mode": "healthiness",
    "Status": "failure",
    "StatusCode": 503,
    "Output": "no database",
    "Timestamp": 1_700_000_000,
}


@pytest.fixture
def checked(placed):
    placed.on(
        f"/v1/allocation/{ALLOC_ID}", Answer(full_allocation(ClientStatus="running"))
    )
    placed.on(CHECKS, Answer({"9810e9": ALIVE}))
    return placed


async def test_checks_are_shown_with_their_output(checked, run):
    ran = await run("alloc checks", ALLOC_ID)

    assert cells(ran.out) == [
        "Status of 1 Nomad Service Checks",
        "",
        "ID = 9810e9",
        "Name = alive",
        "Group = web.cache[0]",
        "Task = (group)",
        "Service = web",
        "Status = failure",
        "StatusCode = 503",
        "Mode = healthiness",
        "Timestamp = 2023-11-14T22:13:20Z",
        "Output = no database",
    ]
    as_json = await run("alloc checks -json", ALLOC_ID)
    assert json.loads(as_json.out) == {"9810e9": {**ALIVE, "Task": ""}}


async def test_alloc_status_shows_checks_only_if_the_agent_answers(checked, run):
    shown = await run("alloc status", ALLOC_ID)
    checked.on(CHECKS, Answer("No path to node", status=404))
    without = await run("alloc status", ALLOC_ID)

    assert "web|(group)|alive|healthiness|failure" in cells(shown.out)
    assert (without.code, without.err, "Checks" in without.out) == (0, "", False)
    assert (await run("alloc checks", ALLOC_ID)).code == 1


def test_a_task_port_also_listed_as_shared_is_shown_only_for_that_task():
    own = [NetworkResource(ip="10.0.0.1", dynamic_ports=[Port(label="db", value=7)])]
    shared = tuple(
        AllocatedPort(label=label, value=value, host_ip="10.0.0.1")
        for label, value in (("http", 8), ("db", 7))
    )
    resources = AllocatedResources(
        tasks={"a": AllocatedTask(networks=own)}, shared=AllocatedShared(ports=shared)
    )
    read = Allocation(id=ALLOC_ID, allocated_resources=resources)

    of_a, of_b = (
        [label for label, _ in addresses_of(read, [AllocationResources(networks=one)])]
        for one in (own, None)
    )

    assert (of_a, of_b) == (["http", "db"], ["http"])


async def test_the_status_does_not_wait_for_a_silent_agent(checked, run, monkeypatch):
    monkeypatch.setattr("nodestate.cli.job.work.CHECKS_S_MAX", 0)

    ran = await run("alloc status", ALLOC_ID)

    assert (ran.code, "Checks" in ran.out) == (0, False)
