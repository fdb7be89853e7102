"""Tests the real agent while its Docker daemon, a fake in memory, hangs or is stopped."""

import asyncio
import signal
import time
from types import SimpleNamespace

import pytest

from nodestate.agents.host import local, service
from nodestate.agents.host.cleaning import Strays
from nodestate.agents.host.drivers.docker import (
    commands,
    container as docker_run,
    driver as docker,
)
from nodestate.agents.host.health import checks
from tests.agents.test_docker import container, engine, idle  # noqa: F401  fixtures
from tests.waiting import DEADLINE_S, soon

pytestmark = pytest.mark.slow

MS = 1_000_000
TAKEN = "Bind for 127.0.0.1:20001 failed: port is already allocated"


@pytest.fixture
def node(idle, monkeypatch):  # noqa: F811  a fixture
    """A node that waits only moments for a silent Docker."""
    for module, name in (
        (docker_run, "ANSWER_S_MAX"),
        (commands, "KILL_S_MAX"),
        (service, "SILENT_DRIVER_S_MAX"),
    ):
        monkeypatch.setattr(module, name, 0.2)
    idle.engine.has_live_restore = True
    return idle


@pytest.fixture(params=["hung", "stopped"])
def silence(request, node, monkeypatch):
    """Return what silences the daemon, and what brings it back."""
    check_s_max = docker.CHECK_S_MAX

    async def hang():
        # Only now: on a busy machine, a healthy daemon would miss this limit too.
        monkeypatch.setattr(docker, "CHECK_S_MAX", 0.2)
        node.engine.is_awake.clear()

    async def wake():
        monkeypatch.setattr(docker, "CHECK_S_MAX", check_s_max)
        node.engine.is_awake.set()

    is_hung = request.param == "hung"
    return (hang, wake) if is_hung else (node.engine.stop, node.engine.start)


@pytest.fixture
def is_outwaiting(monkeypatch):
    """An event that is set once a run has found Docker silent, and waits for its return."""
    event = asyncio.Event()
    insist = docker_run.Container._insist

    def note(run, call):
        if getattr(call, "func", None) == run._engine.call_if_there:
            event.set()
        return insist(run, call)

    monkeypatch.setattr(docker_run.Container, "_insist", note)
    return event


async def joined(node):
    """Wait for the driver too: on a busy machine the node joins before Docker has answered."""
    await soon(lambda: node.agent._registered)
    await soon(node.agent._is_open["docker"].is_set)
    # Until its containers were listed once, a new allocation may be one that runs already.
    await soon(lambda: node.agent._strays.are_known)


async def noticed(node):
    await soon(lambda: node.agent._registered and not node.is_healthy())
    await asyncio.sleep(0.1)


async def start_waits(node):
    works = node.agent.allocations.values()
    await soon(lambda: any("Waiting for Docker" in str(one.record) for one in works))


async def running(node, kind, *tasks, **group):
    node.add(kind, *(tasks or [container()]), **group)
    await node.becomes("running")
    return node.engine.running()


def exit_codes(node):
    events = node.stored.task_states["web"].events
    return [one.exit_code for one in events if one.type == "Terminated"]


async def test_a_container_exit_while_docker_is_silent_is_reported_afterwards(
    node, silence
):
    async with node.running():
        web = await running(node, "batch")
        await silence[0]()
        web.end(0)
        await noticed(node)
        assert node.events() == ["Received", "Started"]

        await silence[1]()
        await node.becomes("complete")
        await soon(node.is_healthy)

    assert exit_codes(node) == [0]


async def test_a_stop_waits_for_docker_and_then_grants_the_kill_timeout(node, silence):
    async with node.running():
        web = await running(
            node, "service", container(fields={"KillTimeout": 200 * MS})
        )
        taken, take = [], web.take
        web.take = lambda one: (
            taken.append(time.monotonic()) or (one == "9" and take(one))
        )
        await silence[0]()
        node.stop()
        await asyncio.sleep(0.3)
        assert node.stored.client_status == "running"

        await silence[1]()
        await node.becomes("complete")

    assert taken[1] - taken[0] > 0.15


async def test_the_next_agent_sends_the_stop_signal_that_docker_missed_before_sigkill(
    node, is_outwaiting, monkeypatch
):
    # The first agent stands for one that is killed, and so withdraws nothing.
    monkeypatch.setattr(docker_run.Container, "withdraw_stop", lambda _: False)
    fields = {"KillTimeout": 300 * MS, "KillSignal": "SIGUSR1"}
    async with node.running(keeps_tasks=True):
        web = await running(node, "service", container(fields=fields))
        taken, take = [], web.take
        web.take = lambda one: taken.append(one) or (one == "9" and take(one))
        await node.engine.stop()
        node.stop()
        await soon(lambda: "Killing" in node.events())

    async with node.running(keeps_tasks=True):
        await soon(is_outwaiting.is_set)
        await node.engine.start()
        await node.becomes("complete")

    assert taken == [f"{signal.SIGUSR1:d}", "9"]


async def test_a_task_that_exits_before_a_delayed_signal_is_terminated_not_killed(
    node, silence
):
    async with node.running():
        web = await running(node, "batch")
        await silence[0]()
        node.stop()
        await soon(lambda: "Killing" in node.events())
        await asyncio.sleep(0.05)
        web.end(0)
        await silence[1]()
        await node.becomes("complete")

    assert node.events()[-1] == "Terminated"


async def test_a_stop_signal_that_docker_may_have_taken_is_not_withdrawn(node):
    async def never_answer(_):
        asked.set()
        await asyncio.Event().wait()

    asked, node.engine.before["kill"] = asyncio.Event(), never_answer
    async with node.running(keeps_tasks=True):
        await running(node, "batch")
        node.stop()
        await asked.wait()

    record = node.agent.allocations[node.stored.id].record
    assert not record.tasks["web"].stop.is_waiting


async def test_a_task_that_finishes_after_its_agent_could_not_signal_it_is_done(
    node, silence
):
    async with node.running():
        web = await running(node, "batch")
        await silence[0]()
    web.end(0)
    await silence[1]()

    async with node.running():
        await soon(lambda: "Terminated" in node.events())

        assert node.events()[-1] == "Terminated"


async def test_a_start_waits_for_docker_and_uses_up_no_restart(node, silence):
    async with node.running():
        await joined(node)
        await silence[0]()
        node.add("batch", container())
        await noticed(node)
        await silence[1]()
        await node.becomes("running")

        assert "Restarting" not in node.events()


@pytest.mark.parametrize("end", ["stop", "limit"])
async def test_a_starts_wait_for_docker_ends_at_a_stop_or_at_its_time_limit(
    node, monkeypatch, end
):
    monkeypatch.setattr(docker, "START_S_MAX", 0 if end == "limit" else 99)
    async with node.running():
        await joined(node)
        await node.engine.stop()
        node.add("batch", container())
        if end == "stop":
            await soon(lambda: node.stored.task_states and "Driver" in node.events())
            node.stop()
        await node.becomes("complete" if end == "stop" else "failed")


async def test_a_start_still_times_out_after_a_container_listing_has_failed(
    node, monkeypatch
):
    monkeypatch.setattr(docker, "START_S_MAX", 0)
    monkeypatch.setattr(service, "STRAYS_EVERY_S", 0.05)
    async with node.running():
        await joined(node)
        await node.engine.stop()
        driver = node.agent._machine.drivers["docker"]
        await soon(lambda: node.agent._strays.is_silent(driver))
        node.add("batch", container())

        await node.becomes("failed")


async def test_a_stray_container_stays_tracked_while_a_silent_docker_cannot_remove_it():
    class Driver:
        async def allocation_ids(self):
            return listings.pop(0)

        async def release(self, _, **__):
            """A silent Docker puts this off."""

    listings = [{"stray"}, None, set(), None]
    driver = Driver()
    strays = Strays(SimpleNamespace(drivers={"docker": driver}), lambda _: False)
    await strays.look(driver)
    async with asyncio.TaskGroup() as group:
        strays.stop(group, keeps_exits=False)

    seen = []
    while listings:
        await strays.look(driver)
        seen.append((strays.include("stray"), strays.are_none))

    assert seen == [(True, False), (False, True), (False, False)]


@pytest.mark.parametrize("has_started", [False, True])
async def test_a_start_whose_answer_is_lost_runs_the_task_once(node, has_started):
    async def die(one):
        del node.engine.before["start"]
        one.state = "running" if has_started else "created"
        started.set()
        await asyncio.Event().wait()

    started, node.engine.before["start"] = asyncio.Event(), die
    async with node.running():
        node.add("batch", container())
        await started.wait()
        await node.engine.stop()
        await noticed(node)
        await node.engine.start()
        await node.becomes("running")

        assert node.engine.calls.count(("start", "web")) == (not has_started)
        assert "Restarting" not in node.events()


@pytest.mark.parametrize(
    ("has_died", "refusal", "is_retried"),
    [(True, TAKEN, False), (False, TAKEN, True), (True, "no room", True)],
)
async def test_a_port_that_a_dying_daemon_has_leaked_is_not_tried_again(
    node, has_died, refusal, is_retried
):
    async def refuse(_):
        return refusal

    node.engine.before["start"] = refuse
    async with node.running():
        await joined(node)
        if has_died:
            await node.engine.stop()
        node.add("service", container())
        if has_died:
            await start_waits(node)
            await node.engine.start()
        await node.becomes("failed")

    assert ("Restarting" in node.events()) == is_retried


async def test_a_sibling_that_was_paused_for_a_start_is_resumed_afterwards(node):
    async def die(_):
        del node.engine.before["unpause"]
        asked.set()
        await asyncio.Event().wait()

    asked, node.engine.before["unpause"] = asyncio.Event(), die
    first = {"Lifecycle": {"Hook": "prestart", "Sidecar": True}}
    async with node.running():
        node.add("service", container("side", first), container(volumes=["local/a:/a"]))
        await asked.wait()
        await node.engine.stop()
        await noticed(node)
        await node.engine.start()

        await soon(lambda: node.engine.running("side"))


async def test_the_next_agent_checks_and_lists_a_container_without_docker(
    node, silence
):
    listener = await asyncio.start_server(lambda _, to: to.close(), "127.0.0.1")
    port = str(listener.sockets[0].getsockname()[1])
    check = {"Name": "up", "Type": "tcp", "PortLabel": port, "Interval": 1000 * MS}
    listed = {
        "Name": "web",
        "Provider": "nomad",
        "PortLabel": "http",
        "Checks": [check],
    }

    def statuses():
        return [one.check_status for one in node.cluster.instances.values()]

    async with listener:
        async with node.running(keeps_tasks=True):
            await running(node, "service", container(fields={"Services": [listed]}))
        await silence[0]()
        node.cluster.instances.clear()

        async with node.running(keeps_tasks=True):
            await soon(lambda: statuses() == ["passing"])

    assert node.events() == ["Received", "Started"]


@pytest.mark.parametrize("has_rebooted", [False, True])
async def test_an_exit_while_no_agent_ran_counts_as_interrupted_only_after_a_reboot(
    node, monkeypatch, has_rebooted
):
    async with node.running(keeps_tasks=True):
        web = await running(node, "batch")
    await node.engine.stop()
    web.end(0)
    for module in (docker, local) if has_rebooted else ():
        monkeypatch.setattr(module, "boot_id", lambda: "another")

    async with node.running(keeps_tasks=True):
        await noticed(node)
        await node.engine.start()
        await soon(lambda: node.events()[2:])

    assert node.events()[2] == ("Interrupted" if has_rebooted else "Terminated")


async def test_a_script_check_waits_for_a_silent_docker_instead_of_failing(
    node, monkeypatch, silence, is_outwaiting
):
    monkeypatch.setattr(checks, "FIRST_RUN_S_MAX", 0.01)
    check = {"Name": "up", "Type": "script", "Command": "0", "Interval": 1000 * MS}
    listed = {"Name": "web", "PortLabel": "http", "Checks": [check]}
    async with node.running(keeps_tasks=True):
        await running(node, "service", container(fields={"Services": [listed]}))
        (runner,) = node.agent.allocations[node.stored.id]._runners.values()
        await silence[0]()
        script = SimpleNamespace(words=("0",), timeout_s=0.1)
        checking = asyncio.create_task(runner.run_script(script))
        await soon(is_outwaiting.is_set)
        script.timeout_s = 30  # for the second try, on a busy machine
        await silence[1]()

        assert await checking == (0, "")


async def test_an_agent_exits_while_docker_is_silent_and_reports_no_task_exit(
    node, silence
):
    async with asyncio.timeout(DEADLINE_S), node.running():
        web = await running(node, "service")
        await silence[0]()

    assert web.state == "running"
    assert not exit_codes(node)
