"""Tests in virtual time how tasks start, stop and restart, and how services and health follow."""

import asyncio
import signal
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from nodestate.agents.host import allocation, task_runner
from nodestate.agents.host.facts import HostSpec
from nodestate.agents.host.health import checks
from nodestate.agents.host.health.probes import Finding
from nodestate.errors import RpcError
from nodestate.model.allocation import DesiredTransition
from tests.agents.assigned import ALLOCATION_ID, SECOND, given_devices
from tests.agents.virtual import ONE_RESTART, OTHER_ID, task, virtual

SERVICE = {"Name": "web", "Provider": "nomad", "PortLabel": "80"}
MISSING = {"command": "missing"}
REPLACES = {"id_": OTHER_ID, "fields": {"PreviousAllocation": ALLOCATION_ID}}


@virtual
async def test_tasks_start_and_stop_in_the_order_of_their_lifecycle(node):
    node.add(
        "service",
        task("run_s=1", "last", "poststop"),
        task("run_s=1", "after", "poststart"),
        task("start_s=1 stop_s=2"),
        task("stop_s=1", "boss", Leader=True),
        task("start_s=1 stop_s=3", "side", "prestart", sidecar=True),
        task("run_s=2", "first", "prestart"),
    )
    await node.at(20)
    node.stop()
    await node.at(30)

    starts = [
        node.times("start", x)
        for x in ("first", "side", "boss", "web", "after", "last")
    ]
    assert starts == [[0], [1], [2], [3], [3], [26]]
    stops = [node.times("stop", x) for x in ("boss", "web", "side")]
    assert stops == [[20], [21], [23]]
    assert (node.status(), node.stored.deployment_status.healthy) == ("complete", True)
    assert node.events() == ["Started", "Killing", "Terminated", "Killed"]
    assert node.machine.folders.closed == {ALLOCATION_ID}


@virtual
async def test_a_service_that_keeps_ending_fails_with_its_siblings(node):
    node.add("service", task("run_s=1"), task("", "other"))
    await node.at(5)

    assert (node.times("start"), node.events()[-1]) == ([0, 1], "Not Restarting")
    assert node.events("other")[1:] == [
        "Sibling Task Failed",
        "Killing",
        "Terminated",
        "Killed",
    ]
    assert (node.status(), node.stored.deployment_status.healthy) == ("failed", False)
    other = node.stored.task_states["other"]
    assert (other.failed, other.events[-4].failed_sibling) == (False, "web")


@pytest.mark.sweep
@pytest.mark.parametrize("step_s", [0, -3600, 3600])
@virtual
async def test_restart_intervals_ignore_steps_of_the_wall_clock(node, step_s):
    policy = {
        "Attempts": 1,
        "Interval": 20 * SECOND,
        "Delay": 4 * SECOND,
        "Mode": "delay",
    }
    node.add("service", task("run_s=1"), RestartPolicy=policy)
    await node.at(3)
    node.machine.step_clock(step_s)
    await node.at(45)

    assert node.times("start") == [0, 5, 21, 26, 42]


@pytest.mark.parametrize("hook", ["", "prestart"])
@virtual
async def test_a_poststop_task_runs_though_no_task_could_start(node, hook):
    others = [
        task("run_s=1", "last", "poststop"),
        *([task("", "main")] if hook else []),
    ]
    node.add("batch", task("", "web", hook, Config=MISSING), *others)
    await node.at(5)

    assert [one.task for one in node.machine.runs] == ["last"]
    assert (node.status(), node.events("last")) == ("failed", ["Started", "Terminated"])


@virtual
async def test_nothing_runs_of_an_allocation_that_is_stopped_when_it_arrives(node):
    node.add(
        "batch", task(), task("", "last", "poststop"), fields={"DesiredStatus": "stop"}
    )
    await node.at(5)

    assert (node.status(), node.machine.runs) == ("complete", [])


@virtual
async def test_a_group_without_a_main_task_runs_its_poststop_task(node):
    node.add("batch", task("run_s=1", "web", "poststop"))
    await node.at(5)

    assert (node.status(), node.events()) == ("complete", ["Started", "Terminated"])


@virtual
async def test_a_poststop_task_gets_one_minute_if_the_servers_no_longer_list_its_allocation(
    node,
):
    node.add("service", task("", "main"), task("", "web", "poststop"))
    await node.at(5)
    node.forget()
    await node.at(80)

    assert (node.times("start"), node.times("end")) == ([5], [65])


CAUSES = {
    "stop": lambda node: node.stop(),
    "leader": lambda node: node.machine.alive("boss")[0].end(0),
    "sibling": lambda node: node.machine.alive("boss")[0].end(1),
    "restart": lambda node: asyncio.ensure_future(node.work.restart("web")),
    "restart all": lambda node: asyncio.ensure_future(node.work.restart_all()),
    "agent": lambda node: node.told_to_stop.set(),
    "check": lambda _: None,
}


@pytest.mark.sweep
@pytest.mark.parametrize("cause", CAUSES)
@virtual
async def test_every_kind_of_stop_deregisters_waits_signals_and_then_kills(
    node, cause, monkeypatch
):
    finding = Finding("failure" if cause == "check" else "success", "")
    monkeypatch.setattr(checks, "run_probe", lambda _: asyncio.sleep(0, finding))
    check = {"Type": "tcp", "Interval": 20 * SECOND, "CheckRestart": {"Limit": 1}}
    times = {"ShutdownDelay": 4 * SECOND, "KillTimeout": 7 * SECOND}
    web = task("stop_s=inf", Services=[SERVICE | {"Checks": [check]}], **times)
    node.start(keeps_tasks=False)
    node.add(
        "batch", web, task("", "boss", Leader=cause == "leader"), RestartPolicy=None
    )
    await node.at(9)
    assert node.listed() == ["web"]

    await node.at(10)
    CAUSES[cause](node)

    await node.at(11)
    assert node.listed() == []
    await node.at(25)
    assert (node.times("stop"), node.times("kill")) == ([14], [21])
    assert node.listed() == (["web"] if "restart" in cause else [])


@pytest.mark.sweep
@pytest.mark.parametrize(("answer_s", "signal_s"), [(2, 12), (1000, 15)])
@pytest.mark.parametrize("cause", ["stop", "restart"])
@virtual
async def test_the_kill_signal_waits_a_bounded_time_for_deregistration(
    node, cause, answer_s, signal_s
):
    node.add("service", task(Services=[SERVICE]))
    await node.at(10)
    node.client.update_services = lambda *_, **__: asyncio.sleep(answer_s)

    CAUSES[cause](node)
    await node.at(20)

    assert node.times("stop") == [signal_s]


@pytest.mark.parametrize("found_s", [13, 30])
@virtual
async def test_a_new_agents_wait_for_deregistration_begins_when_it_finds_the_task(
    node, found_s
):
    taken_up = node.machine.driver.taken_up

    @asynccontextmanager
    async def taken_up_late(start):
        await node.at(found_s)
        async with taken_up(start) as run:
            yield run

    node.add("service", task(Services=[SERVICE]))
    await node.at(10)
    node.client.update_services = lambda *_, **__: asyncio.sleep(1000)
    node.stop()
    await node.at(12)

    node.machine.driver.taken_up = taken_up_late
    node.start()
    await node.at(40)

    assert node.times("stop") == [found_s + 5]


@virtual
async def test_the_shutdown_delays_of_group_and_task_add_up(node):
    node.add("service", task(ShutdownDelay=2 * SECOND), ShutdownDelay=3 * SECOND)
    await node.at(10)
    node.stop()
    await node.at(20)

    assert node.times("stop") == [15]


@virtual
async def test_the_servers_can_cut_a_shutdown_delay_short(node):
    hour = {"ShutdownDelay": 3600 * SECOND}
    node.add("service", task(**hour), **hour)
    await node.at(5)
    node.stop()
    await node.at(10)
    node.update(desired_transition=DesiredTransition(no_shutdown_delay=True))
    await node.at(11)

    assert node.times("stop") == [10]


@virtual
async def test_a_long_shutdown_delay_does_not_hold_up_the_end_of_the_agent(node):
    node.start(keeps_tasks=False)
    node.add("service", task(ShutdownDelay=3600 * SECOND), task("", "last", "poststop"))
    await node.at(5)
    node.told_to_stop.set()
    await node.running

    assert (node.times("stop"), node.times("start", "last")) == ([35], [])
    assert (node.status(), node.events()[-1]) == ("pending", "Interrupted")


@virtual
async def test_a_stop_reads_the_newest_version_of_the_task(node):
    node.add("service", task("stop_s=inf", KillTimeout=2 * SECOND))
    await node.at(5)
    newest = {
        "ShutdownDelay": 6 * SECOND,
        "KillTimeout": 20 * SECOND,
        "KillSignal": "SIGUSR1",
    }
    node.update_in_place(task("stop_s=inf", **newest))
    await node.at(10)
    node.stop()
    await node.at(40)

    assert (node.times("stop"), node.times("kill")) == ([16], [36])
    assert node.machine.trace[1].detail == signal.SIGUSR1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit_s", "kill_s", "text"), [(30, 35, "30s"), (600, 125, "2m0s")]
)
@virtual
async def test_the_node_bounds_the_kill_timeout_and_the_event_says_so(
    node, limit_s, kill_s, text
):
    node.start(spec=HostSpec(kill_timeout_s_max=limit_s))
    node.add("service", task("stop_s=inf", KillTimeout=120 * SECOND))
    await node.at(5)
    node.stop()
    await node.at(130)

    assert node.times("kill") == [kill_s]
    # A supervisor stops its task by itself when its agent is killed.
    assert node.machine.runs[0].launch["kill_timeout_s"] == kill_s - 5
    assert (
        f"Waiting {text} " in node.stored.task_states["web"].events[-3].display_message
    )


@virtual
async def test_a_task_gets_its_whole_kill_timeout_by_default(node):
    node.add("service", task("stop_s=36", KillTimeout=300 * SECOND))
    await node.at(5)
    node.stop()
    await node.at(45)

    assert (node.times("kill"), node.status()) == ([], "complete")


@virtual
async def test_an_agent_that_ends_waits_only_30_s_for_a_task(node):
    node.start(is_going_down=lambda: True)
    node.add("service", task("stop_s=inf", KillTimeout=300 * SECOND))
    await node.at(5)
    node.told_to_stop.set()
    await node.running

    assert node.times("kill") == [35]
    assert node.machine.runs[0].launch["kill_timeout_s"] == 30


@virtual
async def test_a_task_stopped_while_starting_ends_as_soon_as_it_has_started(node):
    node.add("service", task("start_s=5"))
    await node.at(2)
    node.stop()
    await node.at(10)

    assert (node.times("end"), node.status()) == ([5], "complete")


@virtual
async def test_a_batch_task_that_finishes_before_the_signal_of_a_restart_is_done(node):
    node.add("batch", task("run_s=5", ShutdownDelay=10 * SECOND))
    await node.at(2)
    await node.work.restart("web")
    await node.at(20)

    assert (node.times("start"), node.status()) == ([0], "complete")


@virtual
async def test_a_batch_task_that_finishes_while_its_restart_is_saved_is_done(node):
    node.add("batch", task("run_s=5"))
    await node.at(4)
    node.machine.store.wait = lambda: asyncio.sleep(1)
    await node.work.restart("web")
    await node.at(40)

    assert (node.times("start"), node.status()) == ([0], "complete")


@virtual
async def test_the_groups_shutdown_delay_applies_to_a_poststop_task(node):
    node.start(keeps_tasks=False)
    last = task("", "last", "poststop")
    node.add("batch", task("run_s=1"), last, ShutdownDelay=5 * SECOND)
    await node.at(2)
    node.told_to_stop.set()
    await node.at(10)

    assert node.times("stop", "last") == [6]


@virtual
async def test_a_restart_of_all_tasks_begins_with_the_prestart_task_each_time(node):
    node.add(
        "service", task(), task("run_s=1", "first", "prestart"), RestartPolicy=None
    )
    for second in (5, 10):
        await node.at(second)
        await node.work.restart_all()
    await node.at(15)

    assert (node.times("start", "first"), node.times("start")) == (
        [0, 5, 10],
        [1, 6, 11],
    )


@virtual
async def test_a_restart_of_all_tasks_fails_if_the_allocation_is_stopped_meanwhile(
    node,
):
    node.add("service", task("stop_s=3"))
    await node.at(5)
    node.machine.later(1, node.stop)

    with pytest.raises(RpcError, match="has ended"):
        await node.work.restart_all()
    await node.at(10)
    assert (node.times("start"), node.status()) == ([0], "complete")


@virtual
async def test_a_group_service_is_registered_before_its_task_starts_and_during_a_restart(
    node,
):
    policy = ONE_RESTART | {"Delay": 6 * SECOND}
    node.add(
        "service",
        task("start_s=2 run_s=3,inf"),
        Services=[SERVICE],
        RestartPolicy=policy,
    )

    for second in range(1, 15):
        await node.at(second)
        assert node.listed() == ["web"]
    assert node.times("start") == [2, 13]


@virtual
async def test_a_replacements_healthy_deadline_counts_from_its_predecessors_end(node):
    node.add("service", task("stop_s=inf", KillTimeout=20 * SECOND))
    await node.at(5)
    migrate = {"MinHealthyTime": 2 * SECOND, "HealthyDeadline": 5 * SECOND}
    node.add("service", task("", "new"), Migrate=migrate, **REPLACES)
    node.stop()
    await node.at(30)

    assert node.times("start", "new") == [25]
    assert node.cluster.last_report(OTHER_ID).deployment_status.healthy is True


@virtual
async def test_the_device_of_a_lost_allocation_is_used_only_after_its_end(node):
    node.add(
        "batch", task("stop_s=3"), fields={"AllocatedResources": given_devices("0")}
    )
    await node.at(5)
    node.update(client_status="lost", job=None)
    renamed = given_devices("0", kind="nvidia/gpu/T4-16GB")
    node.add("batch", task(), id_=OTHER_ID, fields={"AllocatedResources": renamed})
    await node.at(10)

    assert node.times("start") == [0, 8]


@pytest.mark.parametrize(("code", "is_healthy"), [(0, True), (1, False)])
@virtual
async def test_health_waits_for_a_poststart_task(node, code, is_healthy):
    policy = ONE_RESTART | {"Attempts": 2, "Delay": 8 * SECOND}
    after = task(f"run_s=1 code={code}", "after", "poststart")
    migrate = {"MinHealthyTime": 5 * SECOND, "HealthyDeadline": 300 * SECOND}
    node.add("service", task(), after, RestartPolicy=policy, Migrate=migrate)
    await node.at(30)

    assert node.stored.deployment_status.healthy is is_healthy


@pytest.mark.parametrize("step_s", [-600, 600])
@virtual
async def test_a_step_of_the_wall_clock_does_not_change_when_health_is_set(
    node, step_s
):
    node.add("service", task())
    await node.at(2)
    node.machine.step_clock(step_s)
    node.update()

    await node.at(9)
    assert node.stored.deployment_status is None
    await node.at(11)
    assert node.stored.deployment_status.healthy is True


@virtual
async def test_a_disconnect_stops_only_groups_with_stop_after_client_disconnect(node):
    node.add("service", task(), StopAfterClientDisconnect=20 * SECOND)
    node.add("service", task("", "other"), id_=OTHER_ID)
    await node.at(100)
    node.cut_off()
    heard_s = node.cluster.heartbeats[-1][0]
    await node.at(200)
    node.reconnect()
    await node.at(230)

    assert (node.times("end"), node.times("end", "other")) == ([int(heard_s) + 30], [])
    assert node.status() == "failed"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("module", "name"),
    [(task_runner, "plan_launch"), (allocation, "next_steps"), (checks, "checks_of")],
)
@virtual
async def test_any_exception_fails_its_own_allocation_alone(
    node, module, name, monkeypatch, capsys
):
    sound = getattr(module, name)

    def broken(subject, *arguments, **named):
        if getattr(subject, "assignment", subject).name == "bad":
            raise RecursionError("a secret")
        return sound(subject, *arguments, **named)

    monkeypatch.setattr(module, name, broken)
    node.add("service", task("run_s=3"), task("", "sibling"))
    node.add("service", task("", "other"), id_=OTHER_ID)
    await node.at(2)
    node.cluster.put(node.id, replace(node.stored, name="bad"))
    await node.at(10)

    assert (node.status(), [x.task for x in node.machine.alive()]) == (
        "failed",
        ["other"],
    )
    assert "RecursionError" in node.stored.task_states["web"].failure.display_message
    assert node.stored.deployment_status.healthy is False
    assert "a secret" not in repr((node.stored, capsys.readouterr()))


@virtual
async def test_a_task_that_fails_while_its_last_run_is_removed_does_not_start_again(
    node,
):
    running = node.machine.driver.running

    @asynccontextmanager
    async def not_removed(start):
        async with running(start) as run:
            yield run
        await asyncio.sleep(1)
        raise OSError(5, "Input/output error")

    node.machine.driver.running = not_removed
    node.add("service", task("run_s=1,inf"))
    await node.at(10)

    assert (node.status(), node.times("start")) == ("failed", [0])


@virtual
async def test_a_run_failed_by_its_driver_stops_after_its_shutdown_delay_and_fails(
    node,
):
    starts, running = [], node.machine.driver.running
    node.machine.driver.running = lambda start: starts.append(start) or running(start)
    node.add("batch", task("stop_code=0", ShutdownDelay=3 * SECOND), RestartPolicy=None)
    await node.at(5)

    starts[0].fail_run("no network")
    await node.at(10)

    assert (node.times("stop"), node.status()) == ([8], "failed")


@virtual
async def test_a_poststop_task_waits_for_a_start_under_way(node):
    node.add("service", task("start_s=5 stop_s=1"), task("", "last", "poststop"))
    await node.at(2)
    node.stop()
    await node.at(10)

    assert node.times("start", "last") == [6]


@virtual
async def test_the_healthy_time_of_an_in_place_update_counts_from_its_arrival(node):
    node.add("service", task())
    await node.at(20)
    node.update(deployment_id="next", deployment_status=None)

    await node.at(29)
    assert node.stored.deployment_status is None
    await node.at(31)
    assert node.stored.deployment_status.healthy is True


@virtual
async def test_a_task_that_ran_out_of_memory_has_failed_whatever_it_returns(node):
    node.add("batch", task(), RestartPolicy=None)
    await node.at(2)
    (run,) = node.machine.runs
    run.end(0)
    run.exit = run.exit._replace(is_oom_killed=True)
    await node.at(5)

    assert node.status() == "failed"


@virtual
async def test_a_batch_jobs_sidecar_is_restarted_even_after_exit_code_0(node):
    side = task("run_s=1,inf", "side", "prestart", sidecar=True)
    node.add("batch", task(), side)
    await node.at(5)

    assert node.times("start", "side") == [0, 1]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("${NOMAD_ALOC_DIR}/cache", 'did you mean "NOMAD_ALLOC_DIR"?'),
        ("${meta.nosuch}", 'unknown name "meta.nosuch"'),
        ("${attr.nosuch}", "unknown name"),
        ("${node.nosuch}", "unknown name"),
        ("${X} ${NOMAD_X:-d} $${NOMAD_X} ${node.unique.name}", ""),
        ("${NOMAD_META_a_b} ${NOMAD_META_a-b}", ""),
    ],
)
@virtual
async def test_a_misspelt_name_of_nomads_in_a_config_fails_the_task(node, text, said):
    config = {"command": text, "args": []}
    node.add("service", task(Config=config, Meta={"a-b": "1"}, Env={"A": "${meta.no}"}))
    await node.at(1)

    events = node.stored.task_states["web"].events
    assert (node.status(), node.times("start")) == (
        ("failed", []) if said else ("running", [0])
    )
    assert any(said in one.display_message for one in events)


@virtual
async def test_a_task_that_runs_with_an_unknown_name_outlasts_the_agents_upgrade(
    node, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.setattr("nodestate.jobspec.interpolation._OWN_PREFIXES", ())
        node.add("service", task(Config={"command": "${NOMAD_NOSUCH}"}))
        await node.at(1)

    node.start()
    await node.at(60)

    assert (node.status(), node.times("start")) == ("running", [0])
