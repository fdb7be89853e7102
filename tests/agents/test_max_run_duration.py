"""Tests how the real agent enforces a group's `max_run_duration`, in virtual time."""

import asyncio
import json
from zlib import crc32

import pytest

from nodestate.agents import tasks
from nodestate.model.allocation import TIMED_OUT
from tests.agents.assigned import ALLOCATION_ID, SECOND, assigned
from tests.agents.virtual import task, virtual

LIMIT = {"MaxRunDuration": 60 * SECOND}
RECORD = f"records/{ALLOCATION_ID}"
LAST = task("run_s=1", "last", "poststop")


def has_timed_out(node):
    description = node.work.report()[0].client_description
    return (node.status(), description) == ("complete", TIMED_OUT)


@pytest.mark.parametrize("kind", ["batch", "sysbatch"])
@virtual
async def test_a_timeout_stops_tasks_gracefully_and_skips_poststop_tasks(node, kind):
    main = task("stop_s=inf", KillTimeout=5 * SECOND, ShutdownDelay=2 * SECOND)
    node.add(kind, task("run_s=20", "init", "prestart"), main, LAST, **LIMIT)
    await node.at(70)

    assert [node.times(x) for x in ("start", "stop", "kill")] == [[20], [62], [67]]
    assert (node.times("start", "last"), has_timed_out(node)) == ([], True)
    states = node.stored.task_states
    assert [x for x in states if tasks.has_timed_out([states[x]])] == ["web", "last"]
    assert not any(one.failed or one.failure for one in states.values())


@pytest.mark.parametrize(
    ("kind", "limit_s"), [("service", 5), ("batch", 0), ("batch", -5)]
)
@virtual
async def test_max_run_duration_is_ignored_for_a_service_or_if_it_is_not_positive(
    node, kind, limit_s
):
    node.add(kind, task(), MaxRunDuration=limit_s * SECOND)
    await node.at(10)

    assert (node.status(), node.times("stop")) == ("running", [])


@pytest.mark.sweep
@pytest.mark.parametrize(
    "specs",
    [
        [task("", "init", "prestart"), task()],
        [task("run_s=40,inf code=1")],
        [task("run_s=1"), task("", "last", "poststop")],
        [
            task(
                Templates=[
                    {"DestPath": "local/x", "EmbeddedTmpl": '{{ nomadVar "a" }}'}
                ]
            )
        ],
    ],
    ids=["prestart", "restart", "poststop", "template"],
)
@virtual
async def test_max_run_duration_covers_prestart_restarts_poststop_and_template_waits(
    node, specs
):
    node.client.task_tokens = lambda *_: asyncio.Event().wait()
    node.add("batch", *specs, **LIMIT)
    await node.at(59)
    assert node.status() in ("pending", "running")
    await node.at(61)

    assert (has_timed_out(node), node.machine.alive()) == (True, [])


@virtual
async def test_work_that_is_done_has_not_timed_out_while_its_sidecar_stops(node):
    sidecar = task("stop_s=3", "proxy", "prestart", sidecar=True)
    node.add("batch", task("run_s=59"), sidecar, **LIMIT)
    await node.at(70)

    assert (node.status(), has_timed_out(node)) == ("complete", False)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("before_s", "after_s", "stops_s"),
    [(0, 40, [40]), (60, 10, [30]), (60, 90, [90]), (60, 0, [])],
)
@virtual
async def test_an_in_place_update_changes_max_run_duration(
    node, before_s, after_s, stops_s
):
    node.add("batch", task(), MaxRunDuration=before_s * SECOND)
    await node.at(30)
    group = {"Tasks": [task()], "MaxRunDuration": after_s * SECOND}
    node.update(job=assigned("batch", group=group).job)
    await node.at(100)

    assert node.times("stop") == stops_s


@pytest.mark.sweep
@pytest.mark.parametrize("step_s", [-86_400, 3600])
@pytest.mark.parametrize("keeps_tasks", [False, True])
@virtual
async def test_neither_an_agent_restart_nor_a_clock_step_moves_the_max_run_deadline(
    node, step_s, keeps_tasks
):
    node.start(keeps_tasks=keeps_tasks)
    node.add("batch", task(), **LIMIT)
    await node.at(30)
    node.machine.step_clock(step_s)
    node.machine.kill_agent()
    node.start(keeps_tasks=keeps_tasks)
    await node.at(40)
    node.cut_off()
    await node.at(70)

    assert node.times("end")[-1] == 60


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("boot_s", "step_s", "starts_s", "end_s"),
    [(40, 0, [0, 40], 60), (70, 0, [0], 30), (40, -3600, [0, 40], 100)],
)
@virtual
async def test_max_run_duration_keeps_counting_across_a_reboot(
    node, boot_s, step_s, starts_s, end_s
):
    node.add("batch", task(), LAST, **LIMIT)
    await node.at(30)
    node.machine.reboot(has_power_loss=True)
    node.machine.step_clock(step_s)
    await node.at(boot_s)
    node.start()
    await node.at(110)

    assert (node.times("start"), node.times("end")[-1]) == (starts_s, end_s)
    assert (node.times("start", "last"), has_timed_out(node)) == ([], True)


@pytest.mark.parametrize("is_lost", [False, True])
@virtual
async def test_max_run_duration_counts_from_task_events_if_the_record_is_old_or_lost(
    node, is_lost
):
    node.add("batch", task(), **LIMIT)
    await node.at(30)
    node.machine.kill_agent()
    store = node.machine.store
    half = json.loads(store.read(RECORD).partition(b"\n")[0][9:])
    del half["SavedNs"], half["Record"]["BeganS"], half["Record"]["IsTimedOut"]
    text = json.dumps(half).encode()
    await store.replace(
        RECORD, b"" if is_lost else b"%08x %s\n" % (crc32(text), text) * 2
    )
    node.start()
    await node.at(70)

    assert (node.times("start"), node.times("stop")) == ([0], [60])


@virtual
async def test_a_timeout_that_only_the_servers_know_still_skips_poststop(node):
    node.add("batch", task("stop_s=4"), LAST, **LIMIT)
    await node.at(61)
    node.machine.reboot()
    node.machine.store.damage(RECORD, "remove")
    node.machine.step_clock(-3600)
    node.start()
    await node.at(70)

    assert (node.times("start", "last"), has_timed_out(node)) == ([], True)


@virtual
async def test_lost_work_has_not_timed_out_when_its_machine_returns_late(node):
    node.add("batch", task(), LAST, **LIMIT)
    await node.at(5)
    node.machine.reboot(has_power_loss=True)
    node.update(desired_status="stop", client_status="lost")
    await node.at(70)
    node.start()
    await node.at(90)

    assert (node.status(), node.times("start", "last")) == ("failed", [])


@virtual
async def test_the_limit_ends_the_poststop_task_of_stopped_work_without_a_timeout(node):
    node.add("batch", task(), task("", "last", "poststop"), **LIMIT)
    await node.at(5)
    node.stop()
    await node.at(90)

    assert (node.times("end", "last"), has_timed_out(node)) == ([60], False)
