"""Agents start no task of an allocation while the servers say that it waits."""

import pytest
from msgspec.structs import replace

from nodestate.agents.fates import Behaviour, Span
from nodestate.agents.simulated import TaskMachine
from nodestate.model.allocation import Wait
from tests.agents.assigned import ALLOCATION_ID, SECOND, assigned
from tests.agents.virtual import OTHER_ID, task, virtual

TEXT = "Waiting for allocation 99999999 on db-1 to stop"
STEADY = Behaviour(start=Span(SECOND, SECOND))


def waits(limit_s=None, id_=OTHER_ID):
    limit = None if limit_s is None else limit_s * SECOND
    return {"WaitsFor": {"AllocID": id_, "NodeName": "db-1", "Limit": limit}}


@pytest.mark.sweep
@pytest.mark.parametrize("freed", [None, Wait(alloc_id=OTHER_ID, limit=0)])
@virtual
async def test_waiting_tasks_report_why_and_start_when_the_servers_end_the_wait(
    node, freed
):
    migrate = {"MinHealthyTime": 2 * SECOND, "HealthyDeadline": 5 * SECOND}
    tasks = task(), task("run_s=0", "first", "prestart")
    node.add("service", *tasks, fields=waits(), Migrate=migrate)
    await node.at(200)
    node.start()
    await node.at(400)
    report = node.cluster.last_report(ALLOCATION_ID)
    assert (report.client_status, report.client_description) == ("pending", TEXT)
    assert report.task_states["web"].events[-1].display_message == TEXT

    node.update(waits_for=freed)
    await node.at(405)

    assert (node.times("start", "first"), node.times("start")) == ([400], [400])
    assert node.stored.deployment_status.healthy is True


@virtual
async def test_the_limit_of_a_wait_for_a_predecessor_counts_from_when_the_agent_reads_it(
    node,
):
    node.add("service", task(), fields=waits(30))
    await node.at(20)
    node.update(waits_for=Wait(alloc_id=OTHER_ID, limit=100 * SECOND))
    await node.at(200)

    assert node.times("start") == [120]


@virtual
async def test_an_allocation_that_is_stopped_as_it_waits_runs_nothing(node):
    node.add("batch", task(), task("", "last", "poststop"), fields=waits())
    await node.at(5)
    node.update(desired_status="stop", waits_for=None)
    await node.at(10)

    assert (node.status(), node.machine.trace) == ("complete", [])


@virtual
async def test_a_wait_for_a_predecessor_brought_back_by_a_restore_delays_no_task_restart(
    node,
):
    node.add("service", task("run_s=10"))
    await node.at(5)
    node.update(waits_for=Wait(alloc_id=OTHER_ID))
    await node.at(6)
    node.start()
    await node.at(15)

    assert node.times("start") == [0, 10]


@virtual
async def test_a_successor_starts_at_its_wait_limit_though_its_local_predecessor_still_runs(
    node,
):
    node.add("service", task(), task("", "last", "poststop"))
    await node.at(5)
    fields = {"PreviousAllocation": ALLOCATION_ID, **waits(30, ALLOCATION_ID)}
    node.add("service", task("", "new"), id_=OTHER_ID, fields=fields)
    node.stop()
    await node.at(100)

    assert (node.times("end", "last"), node.times("start", "new")) == ([], [35])


STICKY = {"EphemeralDisk": {"Sticky": True}}
RECORD = f"records/{ALLOCATION_ID}"


def add_successor(node, group, *, is_named=True, limit_s=30):
    fields = {} if limit_s is None else waits(limit_s, ALLOCATION_ID)
    fields["PreviousAllocation"] = ALLOCATION_ID if is_named else ""
    node.add("service", task("", "new"), id_=OTHER_ID, fields=fields, **group)


def writers(node):
    return [one.task for one in node.machine.folders.written[OTHER_ID]]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("old", "new", "is_named"),
    [
        (STICKY, STICKY, True),
        (STICKY, STICKY, False),
        (STICKY, {}, True),
        ({}, STICKY, True),
        ({"Migrate": {"StartFirst": False}}, {}, True),
    ],
)
@virtual
async def test_exclusive_work_on_one_node_waits_for_its_predecessor_beyond_the_limit(
    node, old, new, is_named
):
    node.add("service", task(), task("run_s=100", "last", "poststop"), **old)
    await node.at(5)
    node.update(desired_status="stop", client_status="lost")
    add_successor(node, new, is_named=is_named)
    await node.at(200)

    assert node.times("start", "new") == [105]
    assert ("web" in writers(node)) == (is_named and new == STICKY)


@pytest.mark.parametrize("limit_s", [30, 300])
@virtual
async def test_alloc_start_frees_exclusive_work_before_and_after_the_limit(
    node, limit_s
):
    node.add("service", task(), task("", "last", "poststop"), **STICKY)
    await node.at(5)
    node.update(desired_status="stop", client_status="lost")
    add_successor(node, STICKY, limit_s=limit_s)
    await node.at(50)
    node.update(OTHER_ID, waits_for=Wait(alloc_id=ALLOCATION_ID, limit=0))
    await node.at(60)

    assert node.times("start", "new") in ([50], [51])


@pytest.mark.parametrize("record", ["stale", "damaged"])
@virtual
async def test_a_successor_waits_for_its_predecessors_end_despite_a_stale_or_damaged_record(
    node, record
):
    node.add("service", task("stop_s=inf", KillTimeout=20 * SECOND), **STICKY)
    await node.at(5)
    before_the_stop = node.machine.store.files[RECORD]
    node.update(desired_status="stop", client_status="lost")
    add_successor(node, STICKY, limit_s=None)
    await node.at(6)
    node.machine.store.files[RECORD] = before_the_stop if record == "stale" else b""
    node.cut_off()
    node.start()
    await node.at(15)
    node.reconnect()
    await node.at(60)

    assert node.times("start", "new") == node.times("end")
    assert writers(node) == ["web", "new"]


@virtual
async def test_a_successor_waits_for_a_lost_run_that_a_silent_driver_hides(node):
    node.add("service", task("stop_s=3"), **STICKY)
    await node.at(5)
    node.machine.store.damage(RECORD, "noise")
    node.machine.driver.hang.set(is_on=True)
    node.start()
    node.update(desired_status="stop", client_status="lost")
    add_successor(node, STICKY, limit_s=None)
    await node.at(32)
    node.machine.driver.hang.set(is_on=False)
    await node.at(60)

    assert node.times("start", "new") == node.times("end")
    assert writers(node) == ["web", "new"]


@pytest.mark.parametrize(("limit_s", "start_s"), [(None, 1001), (400, 401)])
def test_a_simulated_allocation_starts_when_its_wait_is_lifted_or_times_out(
    limit_s, start_s
):
    work = TaskMachine(assigned(**waits(limit_s)), STEADY, "seed", 0)
    work.advance(399 * SECOND)
    assert work.report()[0].client_description == TEXT

    work.advance(1000 * SECOND)
    work.see(replace(work.assignment, waits_for=None), 1000 * SECOND)
    work.advance(2000 * SECOND)

    report, _ = work.report()
    assert {x.started_at.ns for x in report.task_states.values()} == {start_s * SECOND}
    assert report.deployment_status.healthy is True
