"""Tests which allocations fail after their start has waited a minute for the disk,
and which wait on.
"""

import pytest

from tests.agents.assigned import ALLOCATION_ID, SECOND
from tests.agents.virtual import ONE_RESTART, OTHER_ID, task, virtual

ALWAYS = {"Unlimited": True, "Delay": 30 * SECOND}
ONCE = {"Attempts": 1, "Interval": 600 * SECOND, "Delay": 5 * SECOND}
CRASHING = task("run_s=10 code=1")


def add(node, *tasks, kind="service", **group):
    node.add(kind, *(tasks or [task()]), **{"ReschedulePolicy": ALWAYS, **group})


async def stall(node, at_s=5):
    await node.at(at_s)
    node.machine.store.hang.set(is_on=True)


def stall_after_the_first_save(node):
    make = node.machine.folders.make

    async def hang_and_make(*arguments):
        await stall(node, 1)
        await make(*arguments)

    node.machine.folders.make = hang_and_make


async def expect_failure(node, at_s):
    await node.at(at_s - 1)
    assert node.status() == "pending"
    await node.at(at_s + 2)
    assert node.status() == "failed"
    run_count = len(node.machine.runs)
    node.machine.store.hang.set(is_on=False)
    await node.at(at_s + 10)
    assert not node.agent._running
    node.cut_off()
    node.start()
    await node.at(at_s + 20)
    assert (node.status(), len(node.machine.runs)) == ("failed", run_count)


async def expect_wait(node, name="web"):
    await node.at(100)
    node.machine.store.hang.set(is_on=False)
    await node.at(102)
    assert node.times("start", name)[-1] == 100


@pytest.mark.parametrize("kind", ["service", "batch"])
@virtual
async def test_a_first_start_fails_on_a_stalled_disk_and_nothing_starts_once_it_recovers(
    node, kind
):
    await stall(node)
    add(node, task(), task("", "last", "poststop"), kind=kind)

    await expect_failure(node, 65)
    assert "a minute" in node.stored.task_states["web"].events[-1].display_message


@pytest.mark.parametrize("keeps_tasks", [False, True])
@virtual
async def test_a_task_restart_on_a_stalled_disk_fails_a_minute_after_its_restart_delay(
    node, keeps_tasks
):
    node.start(keeps_tasks=keeps_tasks)
    add(node, CRASHING, RestartPolicy=ONE_RESTART | {"Delay": 20 * SECOND})
    await stall(node)

    await expect_failure(node, 90)


@virtual
async def test_a_start_fails_if_the_disk_hangs_only_after_the_record_is_saved(node):
    stall_after_the_first_save(node)
    add(node)

    await expect_failure(node, 70)


@virtual
async def test_a_start_fails_behind_a_predecessor_whose_files_cannot_be_cleared(node):
    add(node, id_=OTHER_ID)
    await stall(node)
    node.update(OTHER_ID, desired_status="stop")
    add(node, fields={"PreviousAllocation": OTHER_ID})

    await expect_failure(node, 65)


@virtual
async def test_the_stall_timeout_excludes_the_wait_for_another_allocation(node):
    await stall(node)
    add(node, fields={"WaitsFor": {"AllocID": OTHER_ID, "Limit": 20 * SECOND}})

    await expect_failure(node, 85)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "options",
    [
        {"kind": "system"},
        {"kind": "sysbatch"},
        {"EphemeralDisk": {"Sticky": True}},
        {"EphemeralDisk": {"Migrate": True}},
        {"ReschedulePolicy": None},
        {"ReschedulePolicy": ONCE | {"Attempts": 0}},
        {"ReschedulePolicy": ONCE | {"Delay": 600 * SECOND}},
        {"Update": {"ProgressDeadline": 0}, "fields": {"DeploymentID": "one"}},
    ],
)
@virtual
async def test_a_stateful_or_irreplaceable_allocation_waits_for_a_stalled_disk(
    node, options
):
    await stall(node)
    add(node, **options)

    await expect_wait(node)


@pytest.mark.parametrize("is_used_up", [False, True])
@virtual
async def test_a_stalled_start_fails_only_if_reschedule_attempts_remain_in_the_interval(
    node, is_used_up
):
    await stall(node)
    at_ns = node.machine.clock.now_ns() - (0 if is_used_up else 700 * SECOND)
    tracker = {"Events": [{"RescheduleTime": at_ns}]}
    add(node, ReschedulePolicy=ONCE, fields={"RescheduleTracker": tracker})

    await (expect_wait(node) if is_used_up else expect_failure(node, 65))


@virtual
async def test_an_allocation_that_fails_on_a_stalled_disk_is_unhealthy_in_its_deployment(
    node,
):
    await stall(node)
    update = {"ProgressDeadline": 600 * SECOND, "HealthyDeadline": 300 * SECOND}
    add(node, Update=update, fields={"DeploymentID": "one"})

    await expect_failure(node, 65)
    assert node.stored.deployment_status.healthy is False


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("kind", "tasks"),
    [
        ("service", [CRASHING, task("", "side", "prestart", sidecar=True)]),
        ("batch", [CRASHING, task("run_s=1", "done")]),
        ("batch", [task("run_s=10", "done"), task(hook="poststop")]),
    ],
)
@virtual
async def test_a_partly_running_or_partly_done_allocation_waits_for_a_stalled_disk(
    node, kind, tasks
):
    add(node, *tasks, kind=kind)
    await stall(node)

    await expect_wait(node)


@virtual
async def test_a_disk_stall_does_not_fail_a_task_that_its_driver_is_already_starting(
    node,
):
    add(node, task("start_s=10"))
    await stall(node)
    await node.at(100)
    node.machine.store.hang.set(is_on=False)
    await node.at(102)

    assert node.status() == "running"


@virtual
async def test_a_stalled_allocation_fails_only_once_a_server_is_reachable(node):
    add(node, CRASHING)
    await stall(node)
    node.cut_off()
    await node.at(100)
    assert not node.work.record.failed_name
    node.reconnect()
    await node.at(130)

    assert node.status() == "failed"


@pytest.mark.parametrize("deployment_id", ["", "one"])
@virtual
async def test_a_stalled_restart_outside_a_rollout_fails_despite_progress_deadline_0(
    node, deployment_id
):
    healthy_s = 1 if deployment_id else 50
    update = {
        "ProgressDeadline": 0,
        "MinHealthyTime": healthy_s * SECOND,
        "HealthyDeadline": 300 * SECOND,
    }
    restart = ONE_RESTART | {"Delay": 20 * SECOND}
    fields = {"DeploymentID": deployment_id}
    add(node, CRASHING, Update=update, RestartPolicy=restart, fields=fields)
    await stall(node)

    await expect_failure(node, 90)


@virtual
async def test_an_allocation_stopped_while_waiting_for_a_stalled_disk_does_not_fail(
    node,
):
    await stall(node)
    add(node, id_=OTHER_ID)
    await node.at(30)
    node.update(OTHER_ID, desired_status="stop")
    await node.at(120)

    assert not node.agent.allocations[OTHER_ID].record.failed_name


@virtual
async def test_an_allocation_waiting_for_a_stalled_disk_stays_pending_while_its_agent_exits(
    node,
):
    node.start(keeps_tasks=False)
    add(node, task("stop_s=25", KillTimeout=30 * SECOND), id_=OTHER_ID)
    await node.at(0.5)
    stall_after_the_first_save(node)
    add(node)
    await node.at(55)
    node.told_to_stop.set()
    await node.at(75)

    assert node.status() == "pending"


@virtual
async def test_a_restart_without_a_record_fails_behind_a_stalled_predecessor(node):
    add(node, task("stop_s=4"), id_=OTHER_ID)
    add(node, CRASHING, fields={"PreviousAllocation": OTHER_ID})
    await node.at(2)
    node.machine.store.remove(f"records/{ALLOCATION_ID}")
    node.start()
    node.update(client_status="pending", task_states=None)  # as after a restore
    node.update(OTHER_ID, desired_status="stop")
    await stall(node)

    await expect_failure(node, 70)
