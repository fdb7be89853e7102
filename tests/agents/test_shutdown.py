"""Tests what the agent does when its machine shuts down, the drain before that, and
`node stop-tasks`.
"""

import asyncio

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from nodestate.agents.host.lifecycle import inputs
from nodestate.agents.host.lifecycle.record import Now
from nodestate.agents.host.service import HostAgent
from nodestate.errors import ResponseError
from tests.agents.assigned import ALLOCATION_ID, SECOND, assigned
from tests.agents.cluster import unreachable
from tests.agents.test_membership import conditions_of
from tests.agents.virtual import OTHER_ID, task, virtual

TASKS = (task("stop_s=2"), task("", "proxy", "prestart", sidecar=True))


async def working(node, *, goes_down=True, deadline_s=0, keeps_tasks=True, **more):
    """Run two tasks, and tell the agent to stop at second 10."""
    spec = replace(node.machine.spec, drain_deadline_s=deadline_s, **more)
    node.start(keeps_tasks=keeps_tasks, spec=spec, is_going_down=lambda: goes_down)
    node.add("service", *TASKS)
    await node.at(10)
    node.told_to_stop.set()


@virtual
async def test_a_shutdown_stops_kept_tasks_in_order_and_tells_the_servers(node):
    await working(node)
    await node.running

    assert (node.times("stop"), node.times("stop", "proxy")) == ([10], [12])
    assert node.cluster.statuses[node.id] == "down"


@pytest.mark.parametrize("deadline_s", [0, 60])
@virtual
async def test_a_node_that_leaves_is_down_once_its_tasks_have_ended(node, deadline_s):
    await working(node, goes_down=False, deadline_s=deadline_s)
    node.agent.is_leaving.set()
    await node.at(11)
    assert node.cluster.statuses[node.id] == "ready"
    await node.running

    assert (node.times("stop"), node.times("stop", "proxy")) == ([10], [12])
    assert (node.cluster.statuses[node.id], node.cluster.shutdowns) == ("down", [])


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("past", "wait_s", "is_told"),
    [
        ("twin", 100, False),
        ("copy", 5, False),
        ("copy", 100, True),
        ("reboot", 5, True),
        ("restart", 5, True),
    ],
)
@virtual
async def test_a_possible_clone_of_a_node_leaves_without_telling_the_servers(
    node, past, wait_s, is_told
):
    await working(node, goes_down=past == "reboot")
    await node.running
    if past in {"copy", "reboot"}:
        node.machine.reboot()
    node.start()
    conditions_of(node)
    node.cluster.heartbeat_fields["has_twin"] = past == "twin"
    await asyncio.sleep(wait_s)
    reports = len(node.cluster.reports)

    node.agent.is_leaving.set()
    node.told_to_stop.set()
    await node.running

    assert (node.cluster.statuses[node.id] == "down") == is_told
    assert (len(node.cluster.reports) > reports) == is_told


@pytest.mark.parametrize("keeps_tasks", [False, True])
@virtual
async def test_without_a_drain_the_node_is_closed_while_its_tasks_stop(
    node, keeps_tasks
):
    await working(node, goes_down=keeps_tasks, keeps_tasks=keeps_tasks, reboot_wait_s=7)
    await node.at(10.5)

    assert (node.cluster.shutdowns, node.cluster.wait_ns) == ([0], 7 * SECOND)


@virtual
async def test_a_refused_shutdown_hold_is_requested_again_before_the_agent_exits(node):
    node.cluster.shutdown_answer = ResponseError(403, "not yet")
    await working(node)
    await node.at(11)
    node.cluster.shutdown_answer = False
    await node.running

    assert node.cluster.wait_ns == 600 * SECOND


@pytest.mark.parametrize(("kind", "stop_s"), [("system", 12), ("sysbatch", 10)])
@virtual
async def test_system_jobs_stop_last(node, kind, stop_s):
    node.add(kind, task("", "shipper"), id_=OTHER_ID)
    await working(node)
    await node.running

    assert (node.times("stop"), node.times("stop", "shipper")) == ([10], [stop_s])


@virtual
async def test_a_stop_that_hangs_holds_system_jobs_up_only_for_a_while(node):
    node.add("system", task("", "shipper"), id_=OTHER_ID)
    await working(node, kill_timeout_s_max=2)
    node.work.interrupt = lambda: None
    await node.at(60)

    assert node.times("stop", "shipper") == [20]


@pytest.mark.parametrize("kind", ["service", "batch"])
@virtual
async def test_interrupted_work_is_pending_and_starts_again_after_the_boot(node, kind):
    node.start(is_going_down=lambda: True)
    node.add(kind, task())
    await node.at(10)
    node.told_to_stop.set()
    await node.running
    assert node.status() == "pending"

    node.machine.reboot(has_power_loss=False)
    node.start()
    await node.at(30)
    assert (node.status(), len(node.times("start"))) == ("running", 2)


@virtual
async def test_a_sticky_disk_marked_lost_during_a_reboot_is_kept_for_its_successor(
    node,
):
    disk = {"EphemeralDisk": {"Sticky": True}}
    node.start(is_going_down=lambda: True)
    node.add("service", task(), **disk)
    await node.at(10)
    node.told_to_stop.set()
    await node.running
    node.update(desired_status="stop", client_status="lost")
    node.machine.reboot(has_power_loss=False)
    node.start()
    await node.at(100)

    fields = {"PreviousAllocation": ALLOCATION_ID}
    node.add("service", task(), id_=OTHER_ID, fields=fields, **disk)
    await node.at(110)
    assert ALLOCATION_ID in node.machine.folders.ids()
    assert node.machine.folders.inherited == {OTHER_ID: ALLOCATION_ID}


@pytest.mark.parametrize("is_asked", [False, True])
@virtual
async def test_a_shutdown_drain_uses_start_first_if_configured(node, is_asked):
    await working(node, deadline_s=3, drain_starts_first=is_asked)
    await node.running

    assert node.cluster.starts_first is is_asked


@virtual
async def test_a_restart_of_the_agents_service_stops_and_drains_nothing(node):
    await working(node, goes_down=False, deadline_s=60)
    await node.running

    assert len(node.machine.alive()) == 2
    assert node.cluster.shutdowns == []


@pytest.mark.parametrize("keeps_tasks", [False, True])
@virtual
async def test_a_shutdown_at_the_agents_start_stops_kept_tasks(node, keeps_tasks):
    await working(node, goes_down=False)
    await node.running
    node.machine.driver.open = lambda: node.at(13)
    node.start(keeps_tasks=keeps_tasks, is_going_down=lambda: True)
    node.told_to_stop.set()
    await node.running

    assert (node.times("stop"), node.times("stop", "proxy")) == ([13], [15])


@pytest.mark.sweep
@pytest.mark.parametrize("keeps_tasks", [False, True])
@pytest.mark.parametrize(
    ("answer", "stop_s"),
    [(True, 70), (False, 21), (unreachable(), 31), (ResponseError(404, "old"), 21)],
)
@virtual
async def test_a_shutdown_waits_for_its_drain_only_while_servers_move_work(
    node, keeps_tasks, answer, stop_s
):
    await working(node, goes_down=keeps_tasks, deadline_s=60, keeps_tasks=keeps_tasks)
    await node.at(20.5)
    node.cluster.shutdown_answer = answer
    await node.running

    assert node.times("stop") == [stop_s]
    assert set(node.cluster.shutdowns) == {60e9}


@virtual
async def test_the_next_agent_releases_the_hold_after_a_power_cut_in_the_drain(node):
    await working(node, deadline_s=60)
    await node.at(15)
    node.machine.reboot(has_power_loss=True)
    node.start()
    await node.at(60)

    assert node.cluster.shutdowns[-2:] == [60e9, 0]
    assert len(node.machine.alive()) == 2


@virtual
async def test_stop_tasks_needs_no_server_and_fails_no_task(node, monkeypatch):
    await working(node, goes_down=False)
    await node.running
    asked_count = node.client.asked_count
    with monkeypatch.context() as patch:
        patch.setattr(HostAgent, "run", lambda agent, _: agent.stop_tasks())
        patch.setattr(node.machine.driver, "fingerprint", lambda: None)
        node.start()
        assert await node.running
    assert (node.times("stop"), node.times("stop", "proxy")) == ([10], [12])
    assert node.client.asked_count == asked_count

    node.cut_off()
    node.start()
    await asyncio.sleep(30)
    assert not node.machine.alive()  # the work may run elsewhere by now
    node.reconnect()
    await asyncio.sleep(30)
    assert len(node.machine.alive()) == 2


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["system", "sysbatch", "service", "batch"])
@virtual
async def test_stop_tasks_interrupts_all_jobs_at_once_and_starts_nothing(
    node, monkeypatch, kind
):
    tasks = (task("", "shipper"), task("", "sweeper", "poststop"))
    node.add(kind, *tasks, id_=OTHER_ID)
    await working(node, goes_down=False)
    await node.running
    with monkeypatch.context() as patch:
        patch.setattr(HostAgent, "run", lambda agent, _: agent.stop_tasks())
        patch.setattr(node.machine.driver, "fingerprint", lambda: None)
        node.start()
        assert await node.running
    node.start()
    await node.at(60)

    assert node.status(OTHER_ID) == "running"
    assert node.times("stop", "shipper") == [10]
    assert not node.times("start", "sweeper")


@pytest.mark.parametrize("how", ["shutdown", "stop-tasks"])
@virtual
async def test_after_an_offline_shutdown_with_a_damaged_record_only_unfinished_tasks_rerun(
    node, monkeypatch, how
):
    node.add("batch", task("run_s=5"), task("stop_code=0", "unfinished"))
    await node.at(2)
    node.machine.kill_agent()
    node.machine.store.damage(f"records/{ALLOCATION_ID}", "noise")
    node.cut_off()
    await node.at(10)
    with monkeypatch.context() as patch:
        if how == "stop-tasks":
            patch.setattr(HostAgent, "run", lambda agent, _: agent.stop_tasks())
        node.start(is_going_down=lambda: True)
        await node.at(15)
        node.told_to_stop.set()
        assert await node.running is not False
    assert not node.machine.alive()
    node.machine.reboot()
    node.reconnect()
    node.start()
    await node.at(60)

    assert (node.times("start"), node.events()) == ([0], ["Started", "Terminated"])
    assert [one.task for one in node.machine.alive()] == ["unfinished"]


@virtual
async def test_stop_tasks_says_if_a_task_may_still_run(node, monkeypatch):
    await working(node, goes_down=False)
    await node.running
    node.machine.driver.hang.set(is_on=True)
    monkeypatch.setattr(HostAgent, "run", lambda agent, _: agent.stop_tasks())
    node.start()

    assert await node.running is False


STICKY = {"EphemeralDisk": {"Sticky": True}}


async def last_log_line(node):
    with capture_logs() as logs:
        node.told_to_stop.set()
        await node.running
    return logs[-1]


@virtual
async def test_the_last_log_line_names_the_work_that_waits_for_the_node(node):
    node.start(keeps_tasks=False)
    node.add("service", task(), fields={"Name": "db.main[0]"}, **STICKY)
    node.add("service", task(), id_=OTHER_ID)
    await node.at(10)
    line = await last_log_line(node)

    assert line["allocations"] == "db.main[0] (a sticky disk)"
    assert line["wait"] == "10m0s"
    assert (
        line["to_move_without_data"] == f"nodestate node drain -enable -yes {node.id}"
    )


@virtual
async def test_the_last_log_line_skips_an_allocation_whose_job_lacks_its_group(node):
    node.start(keeps_tasks=False)
    node.add("service", task(), fields={"Name": "db.main[0]"}, **STICKY)
    await node.at(10)
    await last_log_line(node)
    sticky = node.agent.allocations[ALLOCATION_ID].record
    groupless = inputs.received(assigned(TaskGroup="gone"), "", Now(0.0, 1))

    with capture_logs() as logs:
        node.agent._hold.log_waiting([groupless, sticky])

    assert logs[-1]["allocations"] == "db.main[0] (a sticky disk)"


@pytest.mark.sweep
@pytest.mark.parametrize(
    "why", ["stateless", "system", "stopped", "kept", "no wait", "no hold", "leaving"]
)
@virtual
async def test_the_log_names_no_waiting_work_if_none_waits(node, why):
    spec = replace(node.machine.spec, reboot_wait_s=0 if why == "no wait" else 600)
    node.start(keeps_tasks=why == "kept", spec=spec)
    disk = {} if why == "stateless" else STICKY
    node.add("system" if why == "system" else "service", task(), **disk)
    await node.at(5)
    if why == "stopped":
        node.stop()
    if why == "no hold":
        node.cluster.shutdown_answer = ResponseError(404, "old")
    if why == "leaving":
        node.agent.is_leaving.set()
    await node.at(10)

    assert "to_move_without_data" not in await last_log_line(node)


# Handing disks over


async def going_for_good(node, how="no wait"):
    """Run a task with a `migrate` disk, and tell the agent at second 10 to go for good."""
    spec = replace(node.machine.spec, reboot_wait_s=0 if how == "no wait" else 600)
    node.start(keeps_tasks=False, spec=spec)
    node.add(
        "service",
        task(),
        fields={"Name": "db.main[0]"},
        EphemeralDisk={"Migrate": True},
    )
    await node.at(10)
    if how == "leaving":
        node.agent.is_leaving.set()
    node.told_to_stop.set()


@pytest.mark.parametrize("how", ["no wait", "leaving"])
@pytest.mark.parametrize("is_copied", [True, False])
@virtual
async def test_a_node_that_goes_for_good_drains_and_names_the_disks_that_stay(
    node, how, is_copied
):
    await going_for_good(node, how)
    await node.at(100)
    assert (node.cluster.shutdowns[0], node.cluster.wait_ns) == (60 * 10**9, 0)
    assert not node.times("stop")

    node.cluster.needed_ids = [] if is_copied else [ALLOCATION_ID]
    node.cluster.shutdown_answer = False
    with capture_logs() as logs:
        await node.running

    lost = [
        x["allocations"] for x in logs if x["event"].startswith("disks not handed over")
    ]
    assert lost == ([] if is_copied else ["db.main[0]"])


@pytest.mark.parametrize(
    ("answer", "from_s", "stop_s"),
    [
        (True, 0, 670),
        (ResponseError(503, "No cluster leader"), 15, 670),
        (ResponseError(404, "node not found"), 15, 15),
        (ResponseError(503, "No cluster leader"), 0, 20),
    ],
    ids=["slow copy", "outage", "purged", "no server from the start"],
)
@virtual
async def test_a_handover_that_has_begun_outlasts_an_outage_up_to_its_limit(
    node, answer, from_s, stop_s
):
    node.cluster.shutdown_answer = True if from_s else answer
    await going_for_good(node)
    await node.at(max(from_s, 10))
    node.cluster.shutdown_answer = answer

    await node.running

    assert node.times("stop") == [pytest.approx(stop_s, abs=11)]


@virtual
async def test_a_handover_asks_systemd_for_as_long_as_it_may_take(node, monkeypatch):
    asked = []
    monkeypatch.setattr("nodestate.system.systemd.extend_timeout", asked.append)
    node.cluster.shutdown_answer = True
    await going_for_good(node)

    await node.at(11)

    assert asked[-1] > 660
