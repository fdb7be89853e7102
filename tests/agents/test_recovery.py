"""Tests how a restarted agent recovers from its records, its running tasks and the servers' list.

The tests run in virtual time.
"""

import asyncio
import json
from itertools import count

import pytest
from msgspec.structs import replace

from nodestate.errors import RpcError
from nodestate.model.encoding import encode_json
from tests.agents.assigned import ALLOCATION_ID, SECOND
from tests.agents.virtual import ONE_RESTART, OTHER_ID, Node, task, virtual
from tests.waiting import soon

RECORD = f"records/{ALLOCATION_ID}"
DAMAGES = ["flip", "cut", "empty", "noise", "remove"]
SLOW_RESTART = ONE_RESTART | {"Delay": 30 * SECOND}


@pytest.mark.slow
@pytest.mark.parametrize("is_cut_off", [False, True])
@virtual
async def test_no_task_run_is_missed_or_repeated_at_whatever_point_the_agent_is_killed(
    node, is_cut_off
):
    for point in count():
        node.add("batch", task("run_s=1 code=1"), task("run_s=1", "last", "poststop"))
        node.machine.crash_at(point)
        await asyncio.sleep(5)
        if not node.machine.process.is_dead:
            break
        if is_cut_off:
            node.cut_off()
        node.start()
        await asyncio.sleep(10)
        node.reconnect()
        await asyncio.sleep(20)
        node.machine.kill_agent()

        assert [one.task for one in node.machine.runs] == ["web", "web", "last"], point
        assert (node.status(), node.events().count("Terminated")) == ("failed", 2), (
            point
        )
        node = Node()
        node.start()
    assert point > 20


@pytest.mark.parametrize(("keeps_tasks", "end_s"), [(False, 10), (True, 10), (True, 3)])
@virtual
async def test_a_task_that_ended_in_a_partition_is_reported_complete_though_marked_lost(
    node, keeps_tasks, end_s
):
    node.start(keeps_tasks=keeps_tasks)
    node.add("batch", task("run_s=5"))
    await node.at(2)
    node.cut_off()
    await node.at(end_s)
    node.machine.kill_agent()
    await node.at(20)
    node.update(client_status="lost", desired_status="stop", job=None)
    node.reconnect()
    node.machine.store.delay_s_max = 0.2
    node.cluster.statuses.clear()
    node.start(keeps_tasks=keeps_tasks)

    # A node that is ready gets the replacement of what is still lost.
    await soon(lambda: node.cluster.statuses.get(node.id) == "ready")
    assert (node.status(), node.events()) == ("complete", ["Started", "Terminated"])


@pytest.mark.parametrize("is_rebooted", [False, True])
@virtual
async def test_a_task_reported_as_ended_is_not_rerun_from_a_stale_record(
    node, is_rebooted
):
    node.add("batch", task("run_s=5"), task("", "other"))
    await node.at(2)
    earlier = dict(node.machine.store.files)
    await node.at(10)
    node.machine.store.files = earlier
    if is_rebooted:
        node.machine.reboot()
    node.cut_off()
    node.start()
    await node.at(30)
    node.reconnect()
    await node.at(60)

    assert (node.times("start"), node.events()) == ([0], ["Started", "Terminated"])
    assert [one.task for one in node.machine.alive()] == ["other"]


@virtual
async def test_a_tasks_exit_is_recorded_on_a_full_disk(node):
    node.start(keeps_tasks=False)
    node.add("batch", task("run_s=5"), *(task("", f"other{n}") for n in range(9)))
    await node.at(2)
    node.cut_off()
    node.machine.store.is_full = True
    await node.at(10)
    node.machine.reboot(has_power_loss=True)
    node.machine.store.is_full = False
    node.reconnect()
    node.start()
    await node.at(30)

    assert (node.times("start"), node.times("start", "other0")) == ([0], [0, 10])


@virtual
async def test_an_exit_code_survives_a_failing_disk_during_a_partition(node):
    node.add("batch", task("run_s=5 code=7"), RestartPolicy=None)
    await node.at(2)
    node.cut_off()
    node.machine.store.is_failing = True
    await node.at(10)
    node.reconnect()
    node.start()
    await node.at(20)

    assert (node.status(), node.stored.task_states["web"].failure.exit_code) == (
        "failed",
        7,
    )


@virtual
async def test_a_task_that_cannot_be_recorded_is_not_started(node):
    async def refuse(*_):
        raise OSError(28, "No space left on device")

    node.machine.store.replace = refuse
    node.add("batch", task())
    await node.at(5)

    assert (node.status(), node.machine.runs) == ("failed", [])


@virtual
async def test_a_disk_that_hangs_holds_up_no_stop_for_long(node):
    node.add("service", task())
    await node.at(2)
    node.machine.store.overwrite = lambda *_: asyncio.Event().wait()
    node.stop()
    await node.at(60)

    assert (node.times("stop"), node.status()) == ([7], "complete")


@pytest.mark.sweep
@pytest.mark.parametrize("how", DAMAGES)
@pytest.mark.parametrize("fate", ["wanted", "lost", "forgotten"])
@virtual
async def test_with_a_damaged_record_a_task_runs_until_the_servers_say_otherwise(
    node, how, fate
):
    node.add("service", task())
    await node.at(5)
    node.machine.store.damage(RECORD, how)
    node.cut_off()
    node.start()
    await node.at(30)
    assert node.machine.alive()

    if fate != "wanted":
        node.update(client_status="lost") if fate == "lost" else node.forget()
    node.reconnect()
    await node.at(60)

    assert (node.times("start"), len(node.machine.alive())) == ([0], fate == "wanted")


@virtual
async def test_a_record_with_a_wrong_checksum_is_not_believed(node):
    node.add("service", task())
    await node.at(5)
    files = node.machine.store.files
    assert b'"IsUnwanted":false' in files[RECORD]
    files[RECORD] = files[RECORD].replace(b'"IsUnwanted":false', b'"IsUnwanted": true')
    node.start()
    await node.at(20)

    assert node.times("end") == []


@virtual
async def test_new_work_waits_until_tasks_without_a_record_have_stopped(node):
    node.add("service", task("stop_s=3"))
    await node.at(5)
    node.machine.store.files.clear()
    node.start()
    node.forget()
    node.add("service", task(), id_=OTHER_ID)
    await node.at(20)

    assert node.times("start") == [0, 8]


@virtual
async def test_restart_delay_and_attempts_survive_an_agent_restart_without_servers(
    node,
):
    node.add("service", task("run_s=5"), RestartPolicy=SLOW_RESTART)
    await node.at(10)
    node.cut_off()
    node.machine.step_clock(3600)
    node.start()
    await node.at(100)
    node.reconnect()
    node.start()
    await node.at(105)

    assert (node.times("start"), node.status()) == ([0, 35], "failed")


@virtual
async def test_after_a_reboot_a_task_waits_for_a_server_but_not_for_its_restart_delay(
    node,
):
    await node.at(200)
    node.add("service", task("run_s=5,inf"), RestartPolicy=SLOW_RESTART)
    await node.at(210)
    node.machine.step_clock(-3600)
    node.machine.reboot()
    node.cut_off()
    node.start()
    await node.at(220)
    node.reconnect()
    node.start()
    await node.at(225)

    assert node.times("start") == [200, 220]


@virtual
async def test_a_stop_goes_on_without_a_server_and_sends_no_second_signal(node):
    node.add(
        "service",
        task("stop_s=inf", KillTimeout=20 * SECOND),
        task("", "last", "poststop"),
    )
    await node.at(5)
    node.stop()
    await node.at(10)
    node.cut_off()
    node.start()
    await node.at(30)

    assert (node.times("stop"), node.times("kill"), node.times("start", "last")) == (
        [5],
        [25],
        [25],
    )


@pytest.mark.parametrize("end", ["kill_agent", "reboot"])
@virtual
async def test_a_task_restart_interrupted_by_an_agent_kill_or_reboot_still_starts_the_task(
    node, end
):
    node.add("batch", task("stop_s=3 stop_code=0"), RestartPolicy=None)
    await node.at(5)
    node.machine.process.spawn(node.work.restart("web"))
    await node.at(6)
    getattr(node.machine, end)()
    await node.at(10)
    node.start()
    await node.at(30)

    assert (node.times("start"), len(node.machine.alive())) == ([0, 10], 1)


@virtual
async def test_a_task_that_was_replaced_meanwhile_is_not_started_again(node):
    node.add("service", task("run_s=5"))
    await node.at(2)
    node.machine.kill_agent()
    await node.at(10)
    node.update(client_status="lost")
    node.cut_off()
    node.machine.later(0.5, node.reconnect)
    node.start()
    await node.at(20)

    assert node.times("start") == [0]


@pytest.mark.parametrize(("end_s", "is_healthy"), [(5, False), (15, True)])
@virtual
async def test_a_failure_while_no_agent_runs_is_unhealthy_unless_health_was_set(
    node, end_s, is_healthy
):
    node.add("service", task("run_s=20"), RestartPolicy=None)
    await node.at(2)
    node.cut_off()
    await node.at(end_s)
    node.machine.kill_agent()
    await node.at(30)
    node.reconnect()
    node.start()
    await node.at(35)

    assert (node.status(), node.stored.deployment_status.healthy) == (
        "failed",
        is_healthy,
    )


@virtual
async def test_an_instance_stays_listed_while_the_next_agent_takes_its_task_up(node):
    node.add("service", task(Services=[{"Name": "web", "Provider": "nomad"}]))
    await node.at(5)
    node.machine.store.delay_s_max = 3
    node.start()

    for tenth in range(50, 150):
        await node.at(tenth / 10)
        assert node.listed() == ["web"]


@pytest.mark.parametrize("is_restarted", [False, True])
@virtual
async def test_a_task_that_ended_after_a_snapshot_is_reported_after_its_restore(
    node, is_restarted
):
    node.add("batch", task("run_s=5"))
    await node.at(2)
    saved = node.stored
    await node.at(20)
    if is_restarted:
        node.start()
    node.cluster.put(node.id, saved)
    await node.at(22)

    assert (node.status(), node.times("start")) == ("complete", [0])


@virtual
async def test_a_lost_allocation_that_a_restore_brings_back_is_run(node):
    node.add("service", task(), fields={"ClientStatus": "lost"})
    await node.at(5)
    node.update(client_status="running")
    await node.at(10)

    assert node.times("start") == [5]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("runs", "starts"),
    [
        ({}, [0, 10]),
        ({"StoppedRun": 0}, [0, 7]),
        ({"FailureCount": 1, "IntervalBeganNs": 2**62}, [0]),
    ],
)
@virtual
async def test_the_files_of_0_3_0_are_taken_over_without_a_server(node, runs, starts):
    node.add("service", task("run_s=10,inf", Env={"POOL": "${node.pool}"}))
    await node.at(5)
    kept = {"BootID": "boot-0", "NodePool": "gpu", "Assignment": node.stored}
    node.machine.store.files = {
        f"kept/{ALLOCATION_ID}/.assignment.json": encode_json(kept),
        f"kept/{ALLOCATION_ID}/.runs.json": json.dumps({"web": runs}).encode(),
        f"alloc/{ALLOCATION_ID}/.tasks.json": encode_json(node.stored.task_states),
    }
    node.cut_off()
    node.start()
    await node.at(20)

    assert (node.times("start"), list(node.machine.store.files)) == (starts, [RECORD])
    assert all(
        one.launch["environment"]["POOL"] == "gpu" for one in node.machine.alive()
    )


@virtual
async def test_a_task_that_ended_under_0_3_0_without_kept_tasks_is_not_run_again(node):
    """Such an agent saved the tasks' states, and no assignment."""
    node.add("batch", task("run_s=3"))
    await node.at(2)
    while_running = node.stored
    await node.at(5)
    node.machine.store.files = {
        f"alloc/{ALLOCATION_ID}/.tasks.json": encode_json(node.stored.task_states)
    }
    node.start()
    node.cluster.put(node.id, while_running)
    await node.at(20)

    assert (node.status(), node.times("start")) == ("complete", [0])


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True])
@virtual
async def test_interrupted_tasks_start_again_in_the_order_of_their_lifecycle(
    node, is_killed
):
    node.start(keeps_tasks=False)
    side = task("start_s=2", "side", "prestart", sidecar=True)
    node.add("service", side, task("start_s=1"), task("", "after", "poststart"))
    await node.at(5)
    node.machine.kill_agent() if is_killed else node.told_to_stop.set()
    await node.at(10)
    node.start()
    await node.at(20)

    assert [node.times("start", x)[1] for x in ("side", "web", "after")] == [12, 13, 13]


@virtual
async def test_a_reboot_does_not_bring_back_the_failures_of_a_past_interval(node):
    policy = ONE_RESTART | {"Interval": 10 * SECOND}
    node.add("service", task("run_s=1,inf,1,inf"), RestartPolicy=policy)
    await node.at(30)
    node.machine.reboot()
    node.start()
    await node.at(35)

    assert node.times("start") == [0, 1, 30, 31]


@virtual
async def test_a_poststop_task_runs_after_a_stop_has_interrupted_a_restart_of_all_tasks(
    node,
):
    node.add("service", task("stop_s=3"), task("run_s=5", "last", "poststop"))
    await node.at(5)
    node.machine.later(1, node.stop)
    await asyncio.gather(node.work.restart_all(), return_exceptions=True)
    await node.at(10)
    node.machine.reboot()
    node.start()
    await node.at(20)

    assert (node.times("start", "last"), node.status()) == ([8, 10], "complete")


@virtual
async def test_a_task_with_neither_record_nor_job_is_stopped(node):
    node.add("service", task())
    await node.at(5)
    node.machine.store.files.clear()
    node.start()
    node.update(desired_status="stop", job=None)
    await node.at(10)

    assert (node.status(), node.machine.alive()) == ("complete", [])


@virtual
async def test_an_unstoppable_task_without_a_record_delays_new_work_by_one_minute(node):
    node.add("service", task())
    await node.at(5)
    node.machine.store.files.clear()
    node.machine.driver.release = lambda _, **__: asyncio.Event().wait()
    node.start()
    node.forget()
    node.add("service", task(), id_=OTHER_ID)
    await node.at(70)

    assert node.times("start") == [0, 65]


@pytest.mark.parametrize("end", ["stop", "reboot", "partition"])
@virtual
async def test_an_unfinished_lost_batch_allocation_is_reported_failed(node, end):
    node.start(keeps_tasks=False)
    node.add("batch", task())
    await node.at(5)
    ends = {"stop": node.told_to_stop.set, "reboot": node.machine.reboot}
    ends.get(end, node.cut_off)()
    await node.at(20)
    node.update(client_status="lost", desired_status="stop")
    node.start() if end in ends else node.reconnect()
    await node.at(40)

    assert (node.status(), node.times("start")) == ("failed", [0])


@virtual
async def test_lost_batch_work_is_done_though_its_sidecar_has_yet_to_stop(node):
    node.add("batch", task("run_s=5"), task("", "side", "prestart", sidecar=True))
    await node.at(2)
    node.machine.kill_agent()
    await node.at(10)
    node.update(client_status="lost", desired_status="stop")
    node.start()
    await node.at(15)

    assert node.status() == "complete"


@virtual
async def test_a_task_that_the_servers_know_as_dead_is_stopped(node):
    node.add("batch", task(), task("", "other"))
    await node.at(5)
    states = node.stored.task_states
    node.update(task_states=states | {"web": replace(states["web"], state="dead")})
    await node.at(10)

    assert [one.task for one in node.machine.alive()] == ["other"]


@virtual
async def test_nothing_starts_of_an_allocation_that_the_servers_know_as_complete(node):
    node.add("service", task(), task("", "last", "poststop"))
    await node.at(5)
    node.update(client_status="complete", task_states=None)
    await node.at(10)

    assert (node.times("end"), node.times("start", "last")) == ([5], [])


@pytest.mark.parametrize(("act", "end_s"), [("ask_to_stop", 13), ("kill", 8)])
@virtual
async def test_the_next_agent_sends_a_stop_or_kill_signal_that_was_recorded_but_not_sent(
    node, act, end_s
):
    node.add("service", task("stop_s=inf"))
    await node.at(2)
    (run,) = node.machine.runs
    setattr(run, act, lambda *_: node.machine.kill_agent())
    node.stop()
    await node.at(8)
    delattr(run, act)
    node.start()
    await node.at(15)

    assert (len(node.times("stop")), node.times("end")) == (1, [end_s])


@pytest.mark.parametrize("is_signal_due", [False, True])
@virtual
async def test_the_next_agent_signals_no_listed_task_for_a_shutdown_that_was_cut_short(
    node, is_signal_due
):
    services = [{"Name": "web", "Provider": "nomad"}]
    node.add("service", task("stop_s=1", ShutdownDelay=5 * SECOND), Services=services)
    await node.at(2)
    (run,) = node.machine.runs
    run.ask_to_stop = lambda *_: node.machine.kill_agent()
    node.work.interrupt()
    await node.at(8 if is_signal_due else 4)
    del run.ask_to_stop
    listed_at_signal = []

    def note_listed(*arguments):
        listed_at_signal.append(node.listed())
        type(run).ask_to_stop(run, *arguments)

    run.ask_to_stop = note_listed
    node.machine.store.delay_s_max = 2
    node.start()
    await node.at(30)

    assert listed_at_signal == ([[]] if is_signal_due else [])
    assert (node.status(), node.listed()) == ("running", ["web"])


@pytest.mark.parametrize("keeps_tasks", [False, True])
@virtual
async def test_a_failed_task_needs_a_server_to_restart_after_a_reboot_or_without_keep_tasks(
    node, keeps_tasks
):
    node.start(keeps_tasks=keeps_tasks)
    node.add("batch", task("run_s=1 code=1"), RestartPolicy=SLOW_RESTART)
    await node.at(2)
    if keeps_tasks:
        node.machine.reboot()
    node.cut_off()
    node.start()
    await node.at(40)

    assert node.times("start") == [0]


@virtual
async def test_a_record_that_the_disk_refused_is_saved_once_the_disk_works(node):
    node.start(keeps_tasks=False)
    node.add("batch", task("run_s=5"))
    await node.at(2)
    node.cut_off()
    node.machine.store.is_failing = True
    await node.at(10)
    node.machine.store.is_failing = False
    await node.at(12)
    node.start()
    node.reconnect()
    await node.at(20)

    assert (node.status(), node.times("start")) == ("complete", [0])


@virtual
async def test_signalling_a_task_through_an_agent_that_has_ended_fails_as_not_running(
    node,
):
    """Its descriptors are closed, and their numbers may be those of other files."""
    node.add("service", task())
    await node.at(2)
    node.told_to_stop.set()
    await node.running

    with pytest.raises(RpcError, match="not running"):
        node.work.signal("web", "SIGHUP")


@virtual
async def test_the_next_agent_reads_a_saved_allocation_back_unchanged_without_a_server(
    node,
):
    check = {"Name": "up", "Type": "http", "Path": "/", "Interval": 60 * SECOND}
    last = task(
        hook="poststop",
        Templates=[{"EmbeddedTmpl": "é {{ 1 }}", "DestPath": "local/a", "Splay": 5}],
        Artifacts=[{"GetterSource": "https://example.com/a", "RelativeDest": "local/"}],
        Services=[{"Name": "web", "Provider": "nomad", "Checks": [check]}],
    )
    ports = {"Shared": {"Ports": [{"Label": "http", "Value": 2000, "HostIP": "::1"}]}}
    fields = {"AllocatedResources": ports}
    node.add("service", task("", "main"), last, fields=fields, ShutdownDelay=0)
    await node.at(1)
    saved = node.work.record.assignment
    node.cut_off()
    node.start()
    await node.at(2)

    assert node.work.record.assignment == saved


@pytest.mark.parametrize("is_driver_silent", [False, True])
@virtual
async def test_a_lost_allocations_exit_is_reported_though_its_record_is_damaged(
    node, is_driver_silent
):
    node.add("batch", task("run_s=5"))
    await node.at(2)
    node.machine.kill_agent()
    node.machine.store.damage(RECORD, "noise")
    await node.at(10)
    node.update(client_status="lost", desired_status="stop")
    node.machine.driver.hang.set(is_on=is_driver_silent)
    node.start()
    await node.at(25)
    node.machine.driver.hang.set(is_on=False)
    await node.at(35)

    assert (node.status(), node.events()) == ("complete", ["Started", "Terminated"])


@pytest.mark.parametrize("has_signal_left", [False, True])
@virtual
async def test_an_exit_counts_as_success_if_the_last_agents_signal_met_a_silent_driver(
    node, has_signal_left
):
    hang = node.machine.driver.hang
    node.add("batch", task("run_s=10 stop_s=3 stop_code=0"))
    await node.at(2)
    hang.set(is_on=not has_signal_left)
    node.work.interrupt()
    await node.at(3)
    hang.set(is_on=True)
    node.told_to_stop.set()
    await node.running
    node.start()
    hang.set(is_on=False)
    await asyncio.sleep(30)

    assert node.status() == "complete"
    assert len(node.times("start")) == 1 + has_signal_left


@virtual
async def test_a_removed_node_keeps_an_exit_without_a_record_until_it_has_joined_again(
    node,
):
    node.add("batch", task("run_s=5"))
    await node.at(2)
    node.machine.kill_agent()
    node.machine.store.damage(RECORD, "remove")
    node.update(client_status="lost", desired_status="stop")
    node.cluster.secrets.clear()
    node.cluster.join_secret = "another"
    await node.at(10)
    node.start()
    await node.at(20)
    node.cluster.join_secret = None
    await node.at(60)

    assert (node.status(), node.events()) == ("complete", ["Started", "Terminated"])


@virtual
async def test_an_unrecorded_start_is_not_repeated_while_no_server_answers(node):
    node.add("batch", task("start_s=2"))
    await node.at(1)
    node.machine.store.is_failing = True
    await node.at(5)
    node.cut_off()
    node.start()
    node.machine.store.is_failing = False
    await node.at(20)

    assert (node.status(), node.times("start")) == ("failed", [])


@pytest.mark.parametrize("is_told_to_stop", [False, True])
@virtual
async def test_a_failed_save_of_a_tasks_end_is_retried_within_a_second_and_on_exit(
    node, is_told_to_stop
):
    node.add("batch", task("run_s=1 code=1"), RestartPolicy=SLOW_RESTART)
    await node.at(2)
    node.machine.store.is_failing = True
    await node.at(36)
    node.machine.store.is_failing = False
    if is_told_to_stop:
        node.told_to_stop.set()
    await node.at(37)
    node.cut_off()
    node.start()
    await node.at(50)

    assert (node.status(), node.times("start")) == ("failed", [0])


@virtual
async def test_a_stopped_allocation_that_the_servers_mark_failed_is_settled(node):
    node.add("batch", task())
    await node.at(2)
    node.stop()
    await node.at(4)
    node.update(desired_status="run", client_status="failed")
    await node.at(6)

    assert (node.status(), node.work.is_settled) == ("failed", True)
