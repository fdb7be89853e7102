"""Tests `-keep-tasks`, by which tasks outlive their agent, with real tasks and a cluster in memory.

An agent that is told to stop is cancelled wherever it is, so it leaves what a crash leaves.
"""

import asyncio
import subprocess

import pytest

from nodestate.agents import agent, heartbeat_schedule
from nodestate.agents.host import local, service
from nodestate.agents.host.drivers import kept_process
from nodestate.agents.host.facts import HostSpec
from nodestate.errors import RpcError
from tests.agents import test_host
from tests.agents.assigned import ALLOCATION_ID
from tests.agents.cluster import unreachable
from tests.agents.hosts import WITH_A_CHILD, kill_all_in, script
from tests.agents.test_host import Host
from tests.local.running import is_alive
from tests.waiting import soon

pytestmark = pytest.mark.slow
ON_CUE = "echo run; mkfifo cue; echo $PPID $$ >pids; read code <cue; rm cue; echo end; exit $code"


class KeepingHost(Host):
    def keeping(self):
        return self.running(keeps_tasks=True)

    @property
    def kept(self):
        return self.path / "kept" / ALLOCATION_ID

    @property
    def record(self):
        return self.path / "records" / ALLOCATION_ID

    @property
    def output(self):
        return self.text("alloc/logs/web.stdout.0").split()

    async def leave_running(self, kind, *tasks, **group):
        """Have an agent start the tasks and end; return the processes of `web`."""
        async with self.keeping():
            self.add(kind, *tasks, **group)
            processes = await self.pids()
            await soon(lambda: self.has_event("Started"))
        return processes

    def has_event(self, kind):
        return "web" in (self.stored.task_states or ()) and kind in self.events()

    async def end_with(self, code, processes):
        await asyncio.to_thread((self.files / "web/cue").write_text, f"{code}\n")
        await soon(lambda: not any(map(is_alive, processes)))


@pytest.fixture
def host(tmp_path, monkeypatch):
    for name in ("WATCH_PAUSE_S", "REPORT_EVERY_S"):
        monkeypatch.setattr(agent, name, 0.001)
    for name in ("CLEAN_EVERY_S", "LEAVE_S_MAX"):
        monkeypatch.setattr(service, name, 0.01)
    monkeypatch.setattr(service, "HEAD_START_S", 0)
    yield KeepingHost(tmp_path / ("longer-than-the-path-of-a-socket-" * 4))
    kill_all_in(tmp_path)


def reboot(monkeypatch):
    for module in (kept_process, local):
        monkeypatch.setattr(module, "boot_id", lambda: "another")


async def test_the_next_agent_takes_up_a_task_and_can_stop_it(host):
    processes = await host.leave_running("service", script(WITH_A_CHILD))
    assert host.cluster.statuses[host.node_id] != "down"
    assert host.record.stat().st_mode & 0o077 == 0
    assert host.kept.parent.stat().st_mode & 0o077 == 0

    async with host.keeping():
        reported = len(host.cluster.reports)
        await soon(lambda: host.cluster.reports[reported:])
        assert all(map(is_alive, processes))
        assert host.stored.client_status == "running"
        host.stop()
        await host.becomes("complete")

    assert host.events()[2:] == ["Started", "Killing", "Terminated", "Killed"]
    assert not any(map(is_alive, processes[1:]))
    assert not host.kept.exists()
    assert not list((host.path / "sessions").iterdir())


@pytest.mark.parametrize(("code", "status"), [(0, "complete"), (7, "failed")])
@pytest.mark.parametrize("is_rebooted", [False, True])
async def test_output_and_exit_code_from_while_no_agent_ran_are_kept(
    host, monkeypatch, code, status, is_rebooted
):
    processes = await host.leave_running("batch", script(ON_CUE), RestartPolicy=None)
    await host.end_with(code, processes)
    ended_ns = host.cluster.clock.now_ns()
    if is_rebooted:
        reboot(monkeypatch)

    async with host.keeping():
        await host.becomes(status)

    terminated = host.stored.task_states["web"].events[3]
    assert (terminated.type, terminated.exit_code) == ("Terminated", code)
    assert terminated.time < ended_ns
    assert host.output == ["run", "end"]


async def test_signalling_a_kept_task_through_an_agent_that_has_ended_fails_as_not_running(
    host,
):
    """Its descriptors are closed, and their numbers may be those of other files."""
    await host.leave_running("service", script(WITH_A_CHILD))

    with pytest.raises(RpcError, match="not running"):
        host.agent.allocations[ALLOCATION_ID].signal("web", "SIGHUP")


async def test_an_agent_that_keeps_tasks_sends_a_last_heartbeat_on_exit(
    host, monkeypatch
):
    monkeypatch.setattr(service, "LEAVE_S_MAX", 30)
    monkeypatch.setattr(heartbeat_schedule, "TTL_S_MIN", 1e6)
    async with host.keeping():
        await soon(lambda: host.cluster.statuses.get(host.node_id) == "ready")
        host.cluster.statuses.clear()

    assert host.cluster.statuses == {host.node_id: "ready"}


async def test_nothing_is_reported_before_the_servers_list_is_read(host, monkeypatch):
    """The saved health may be that of an earlier deployment."""
    await host.leave_running("service", script(WITH_A_CHILD))
    reported, is_reading = len(host.cluster.reports), asyncio.Event()

    async def never(*_):
        is_reading.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(test_host.HttpLink, "pull", never)
    async with host.keeping():
        await soon(is_reading.is_set)

    assert not host.cluster.reports[reported:]


@pytest.mark.parametrize("is_damaged", [False, True])
@pytest.mark.parametrize("fate", ["lost", "forgotten"])
async def test_a_kept_task_that_the_servers_no_longer_want_is_stopped(
    host, fate, is_damaged
):
    processes = await host.leave_running("service", script(WITH_A_CHILD))
    host.cluster.update(host.node_id, ALLOCATION_ID, client_status="lost")
    if fate == "forgotten":
        host.cluster.allocations.clear()
    if is_damaged:
        host.record.write_text("{")

    async with host.keeping():
        await soon(lambda: not host.kept.exists())

    assert not any(map(is_alive, processes[1:]))


async def test_a_kept_task_with_a_damaged_record_is_not_restarted(host):
    processes = await host.leave_running("batch", script(ON_CUE))
    host.record.write_text("{")

    async with host.keeping():
        await soon(lambda: host.record.read_text() != "{")
        await host.end_with(0, processes)
        await host.becomes("complete")

    assert host.output == ["run", "end"]


@pytest.mark.parametrize("is_watched", [False, True])
async def test_a_kept_task_whose_supervisor_was_killed_is_killed_before_its_restart(
    host, is_watched
):
    processes = await host.leave_running("service", script(WITH_A_CHILD))
    if not is_watched:
        processes[0].kill()
        await soon(lambda: not is_alive(processes[0]))

    async with host.keeping():
        if is_watched:
            reported = len(host.cluster.reports)
            await soon(lambda: host.cluster.reports[reported:])
            processes[0].kill()
        await host.pids()

    assert not any(map(is_alive, processes[1:]))


async def test_a_process_with_the_pid_of_a_supervisor_is_left_alone(host):
    processes = await host.leave_running("service", script(WITH_A_CHILD))
    kill_all_in(host.path)
    with subprocess.Popen(  # noqa: ASYNC220  it only sleeps
        ["sleep", "300"], cwd=host.files / "web", start_new_session=True
    ) as other:
        try:
            record = host.kept / "web/record"
            text = record.read_text()
            line = f"session {processes[0].pid}\n"
            assert line in text
            record.write_text(text.replace(line, f"session {other.pid}\n"))

            async with host.keeping():
                await host.pids()

            assert other.poll() is None
        finally:
            other.kill()


async def test_a_task_that_a_shutdown_ended_runs_again_if_the_servers_want_it(
    host, monkeypatch
):
    task = script("trap 'exit 0' TERM; sleep 300 & echo $PPID $$ $! >pids; wait")
    processes = await host.leave_running("batch", task, RestartPolicy=None)
    for process in processes[:2]:
        process.terminate()
    await soon(lambda: not any(map(is_alive, processes)))
    reboot(monkeypatch)
    host.client.error, host.client.asked_count = unreachable(), 0
    async with host.keeping():
        await soon(lambda: host.client.asked_count)
        await asyncio.sleep(0)
    assert not (host.files / "web/pids").exists()
    host.client.error = None

    async with host.keeping():
        await host.pids()
        await soon(lambda: host.events()[-2:] == ["Interrupted", "Started"])


async def test_an_agent_without_keep_tasks_adopts_kept_tasks_and_stops_them_on_exit(
    host, monkeypatch
):
    monkeypatch.setattr(service, "LEAVE_S_MAX", 30)
    processes = await host.leave_running("service", script(WITH_A_CHILD))

    async with host.running():
        reported = len(host.cluster.reports)
        await soon(lambda: host.cluster.reports[reported:])
        assert all(map(is_alive, processes))

    assert not any(map(is_alive, processes[1:]))
    assert (host.stored.client_status, host.events()[-1]) == ("pending", "Interrupted")
    assert not host.kept.exists()


async def test_a_task_whose_driver_is_no_longer_enabled_is_stopped(host, monkeypatch):
    processes = await host.leave_running("service", script(WITH_A_CHILD))
    monkeypatch.setattr(test_host, "HostSpec", lambda **_: HostSpec())

    async with host.keeping():
        await host.becomes("failed")

    assert not any(map(is_alive, processes[1:]))


async def test_a_kept_tasks_exit_code_is_saved_without_growing_its_record(host):
    processes = await host.leave_running("batch", script(ON_CUE))
    size = (host.kept / "web/record").stat().st_size
    await host.end_with(0, processes)
    assert (host.kept / "web/record").stat().st_size == size

    async with host.keeping():
        await host.becomes("complete")

    assert host.output == ["run", "end"]


async def test_a_command_that_cannot_start_fails_with_the_reason(host):
    async with host.keeping():
        host.add("batch", script("", Config={"command": "/no/such"}))
        await host.becomes("failed")

    assert "/no/such" in host.stored.task_states["web"].events[-1].display_message


async def test_the_files_of_the_first_release_with_kept_tasks_are_read(host):
    """Never change this text: such supervisors run on under every later agent."""
    await host.leave_running("batch", script(ON_CUE), RestartPolicy=None)
    kill_all_in(host.path)
    text = "boot x\nsession 1\nstarted 5\nof a later release\nexited 3 9 more\n    "
    (host.kept / "web/record").write_text(text)

    async with host.keeping():
        await host.becomes("failed")

    event = host.stored.task_states["web"].failure
    assert (event.exit_code, event.time) == (3, 9)


async def test_a_supervisor_obeys_signal_and_kill_orders_in_the_first_releases_format(
    host,
):
    text = "trap 'echo hup' HUP; trap '' INT; echo $PPID $$ >pids; while :; do sleep 1 & wait; done"
    processes = await host.leave_running("service", script(text, KillTimeout=1000))
    orders = host.kept / "web/orders"

    orders.write_bytes(b"\xc8\x01")
    await soon(lambda: host.output == ["hup"])
    orders.write_bytes(b"\x00")
    await soon(lambda: not any(map(is_alive, processes)))

    assert "\nexited -9 " in (host.kept / "web/record").read_text()
