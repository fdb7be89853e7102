"""Tests the verdict that `job wait` draws from the records that it has read, case by case."""

import pytest
from msgspec.structs import replace

from nodestate.cli.job.wait_verdict import (
    Done,
    Failed,
    Observed,
    Waiting,
    judge,
    needs_checks,
)
from nodestate.model.allocation import (
    TIMED_OUT,
    DeploymentStatus,
    StopReason,
    TaskEvent,
    TaskState,
)
from nodestate.model.deployment import Deployment
from nodestate.model.evaluation import Evaluation, Trigger
from nodestate.model.job import JobType
from nodestate.model.text import Timestamp
from nodestate.wire.agent_proxy import CheckResult
from nodestate.wire.work import Allocation
from tests.build import group, job

SERVICE = job("web", group(count=1), version=1)
BATCH = replace(SERVICE, type=JobType.BATCH)
SYSTEM = replace(SERVICE, type=JobType.SYSTEM)

STARTED_NS = 5
HEALTHY = DeploymentStatus(healthy=True, timestamp=Timestamp(STARTED_NS + 1))
UNHEALTHY = DeploymentStatus(healthy=False)
RUNS = Allocation(
    id="a",
    task_group="g",
    job_version=1,
    desired_status="run",
    client_status="running",
    task_states={"t": TaskState(state="running", started_at=Timestamp(STARTED_NS))},
    deployment_status=HEALTHY,
)
FAILS = replace(RUNS, client_status="failed", task_states=None)
ENDED = replace(RUNS, client_status="complete")

PENDING = Evaluation(status="pending")
BLOCKED = Evaluation(status="blocked")
SUBMITTED = Evaluation(status="complete", triggered_by=Trigger.JOB_REGISTER)
ACTIVE = Deployment(job_version=1, status="running", status_description="it runs")
TOO_LATE = Deployment(job_version=1, status="failed", status_description="too late")
ROLLBACK = "too late - rolling back to job version 0"
UNDONE = replace(TOO_LATE, job_version=0, status_description=ROLLBACK)
BUSY = CheckResult(check="up", status="failure", output="busy")

NO_TASK = Waiting('task "t" to run in allocation "a"')
NO_CHECKS = Waiting('allocation "a" to pass its checks')
UNPLACED = Waiting("version 1 to be placed", is_unplaced=True)


def seen(awaited_job=SERVICE, one=RUNS, *, evaluations=(), deployments=(), **fields):
    usual = {"job": awaited_job, "evaluations_before": evaluations}
    return Observed(
        awaited_job=awaited_job,
        allocations=[one] if one else [],
        evaluations=evaluations,
        deployments=deployments,
        **usual | fields,
    )


def runs(**fields):
    return seen(one=replace(RUNS, **fields))


CASES = {
    "healthy": (seen(), Done()),
    "started without a verdict": (runs(deployment_status=None), Done(frozenset({STARTED_NS}))),
    # The version
    "stopped": (seen(job=replace(SERVICE, stop=True)), Failed("The job was stopped")),
    "changed": (seen(job=replace(SERVICE, version=2)), Failed("The job was changed")),
    "deployment failed": (seen(deployments=[TOO_LATE]), Failed("The deployment has ended: too late")),
    "deployment tried again": (seen(deployments=[TOO_LATE, replace(ACTIVE, status="successful", create_index=1)]), Done()),
    "older deployment failed": (seen(deployments=[replace(TOO_LATE, job_version=0)]), Done()),
    "rolled back": (seen(deployments=[UNDONE]), Failed(f"The deployment has ended: {ROLLBACK}")),
    "rolled back and submitted": (seen(deployments=[UNDONE], evaluations=[SUBMITTED]), Done()),
    # Tasks
    "failed for good": (seen(one=FAILS), Failed('The allocation "a" is failed')),
    "failed before an evaluation": (seen(one=FAILS, evaluations=[PENDING]), NO_TASK),
    "failed during the reads": (seen(one=FAILS, evaluations_before=[PENDING]), NO_TASK),
    "failed in a deployment": (seen(one=FAILS, deployments=[ACTIVE]), NO_TASK),
    "service ended": (seen(one=ENDED), Failed('The allocation "a" has ended')),
    "batch runs": (seen(BATCH), Waiting('allocation "a" to end')),
    "batch done": (seen(BATCH, ENDED), Done()),
    "batch done and stopped": (seen(BATCH, replace(ENDED, desired_status="stop")), Done()),
    "batch timed out": (seen(BATCH, replace(ENDED, client_description=TIMED_OUT)), Failed(f'The allocation "a" is complete: {TIMED_OUT}')),
    # Checks
    "check fails": (seen(checks={"a": [BUSY]}), Waiting('check "up" to pass: "busy" in allocation "a"')),
    "check of a task that does not run": (seen(checks={"a": [replace(BUSY, task="init")]}), Done()),
    "fails in the registry": (seen(failing_ids={"a"}), NO_CHECKS),
    "registry overruled": (seen(failing_ids={"a"}, checks={"a": [replace(BUSY, status="success")]}), Done()),
    "never healthy": (runs(deployment_status=UNHEALTHY), NO_CHECKS),
    "healthy late": (runs(deployment_status=replace(UNHEALTHY, checks="passing")), Done(frozenset({STARTED_NS}))),
    # Placement
    "deployment goes on": (seen(deployments=[ACTIVE]), Waiting("the deployment: it runs")),
    "deployment lacks room": (seen(deployments=[ACTIVE], evaluations=[BLOCKED]), UNPLACED),
    "only an old version": (runs(job_version=0), UNPLACED),
    "only a replaced one": (runs(next_allocation="b"), UNPLACED),
    "only a stopped one": (runs(desired_status="stop"), UNPLACED),
    "only a removed group": (runs(task_group="old"), UNPLACED),
    "service being evaluated": (seen(evaluations=[PENDING]), Done()),
    "system job being evaluated": (seen(SYSTEM, evaluations=[PENDING]), UNPLACED),
    "batch waits for room": (seen(BATCH, None, evaluations=[BLOCKED]), UNPLACED),
    "batch never ran": (seen(BATCH, None), Failed("Not all work of version 1 has run", is_unplaced=True)),
}  # fmt: skip


@pytest.mark.sweep
@pytest.mark.parametrize("case", CASES)
def test_job_wait_reaches_the_expected_verdict_for_each_observed_state(case):
    observed, verdict = CASES[case]

    assert judge(observed) == verdict


@pytest.mark.parametrize(
    ("observed", "is_asked"),
    [
        (seen(), True),
        (seen(deployments=[ACTIVE]), False),
        (seen(deployments=[ACTIVE], failing_ids={"a"}), True),
        (seen(one=FAILS), False),
        (seen(BATCH), False),
    ],
)
def test_an_agents_checks_are_read_only_if_they_can_change_the_verdict(
    observed, is_asked
):
    assert needs_checks(observed, observed.allocations[0]) is is_asked


def numbered(number, status, reason=StopReason.NOT_STOPPED):
    return replace(
        RUNS,
        name=f"web.g[{number}]",
        client_status=status,
        desired_status="stop" if reason else "run",
        desired_description=str(reason),
    )


FIRST_DONE = numbered(0, "complete")
LOST = Failed('The allocation "a" is lost')
NOT_RUN = Failed("Not all work of version 1 has run", is_unplaced=True)
PLACES = {
    "killed copy": (2, [FIRST_DONE, numbered(0, "complete", StopReason.RECONNECTED)], NOT_RUN),
    "only a killed copy": (1, [numbered(0, "complete", StopReason.RECONNECTED)], NOT_RUN),
    "only a cancelled copy": (1, [numbered(0, "complete", StopReason.DRAIN_CANCELLED)], NOT_RUN),
    "failed copy": (1, [FIRST_DONE, numbered(0, "failed", StopReason.RECONNECTED)], Done()),
    "copy that still stops": (1, [FIRST_DONE, numbered(0, "running", StopReason.RECONNECTED)], Done()),
    "lost copy": (1, [FIRST_DONE, numbered(0, "lost", StopReason.NODE_DOWN)], Done()),
    "one number done twice": (2, [FIRST_DONE, FIRST_DONE], NOT_RUN),
    "lost within the count": (2, [FIRST_DONE, numbered(1, "lost", StopReason.NODE_DOWN)], LOST),
    "lost beyond the count": (1, [FIRST_DONE, numbered(1, "lost", StopReason.NODE_DOWN)], Done()),
    "lost, but not yet stopped, beyond the count": (1, [FIRST_DONE, numbered(1, "lost")], Done()),
    "moved beyond the count": (1, [FIRST_DONE, numbered(1, "failed", StopReason.MIGRATING)], Done()),
    "killed beyond the count": (1, [numbered(1, "complete", StopReason.NOT_NEEDED)], NOT_RUN),
    "done beyond the count": (1, [numbered(1, "complete")], Done()),
    "done beyond the count before a move": (1, [numbered(1, "complete", StopReason.MIGRATING)], Done()),
    "runs beyond the count": (1, [numbered(1, "running")], Waiting('allocation "a" to end')),
    "failed beyond the count": (1, [numbered(1, "failed")], Failed('The allocation "a" is failed')),
}  # fmt: skip


@pytest.mark.parametrize("case", PLACES)
def test_a_batch_verdict_ignores_cancelled_copies_and_losses_beyond_the_count(case):
    count, allocations, verdict = PLACES[case]
    observed = seen(job("web", group(count=count), version=1, type=JobType.BATCH))
    observed.allocations = allocations

    assert judge(observed) == verdict


@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.parametrize("end", ["Terminated", "Killed"])
def test_lost_batch_work_is_done_if_its_task_had_succeeded(number, end):
    events = TaskEvent(type="Started"), TaskEvent(type=end)
    states = {"t": TaskState(state="dead", events=events)}
    lost = replace(numbered(number, "lost", StopReason.NODE_DOWN), task_states=states)

    assert (judge(seen(BATCH, lost)) == Done()) is (end == "Terminated")


def test_sysbatch_allocations_with_the_same_name_are_judged_per_node():
    observed = seen(replace(SERVICE, type=JobType.SYSBATCH))
    observed.allocations = [FIRST_DONE, numbered(0, "lost", StopReason.NODE_DOWN)]

    assert judge(observed) == LOST
