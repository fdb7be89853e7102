"""`-keep-tasks` with real tasks and a cluster in memory.

An agent that is told to stop is cancelled wherever it is, so it leaves what a crash leaves.
"""

import asyncio
import errno
import json
import os
import subprocess
from itertools import count

import pytest

from nodestate.agents import agent
from nodestate.agents.host import allocation, ledger, service
from nodestate.agents.host.directory import open_directory
from nodestate.agents.host.drivers import kept_process
from nodestate.agents.host.facts import HostSpec
from nodestate.clock import SystemClock
from nodestate.errors import RpcError
from tests.agents import test_host
from tests.agents.assigned import ALLOCATION_ID, SECOND, assigned
from tests.agents.cluster import unreachable
from tests.agents.hosts import WITH_A_CHILD, kill_all_in, script
from tests.agents.test_host import ONE_RESTART, Host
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
    for name in ("SILENCE_CHECK_EVERY_S", "LEAVE_S_MAX", "LOCK_POLL_S"):
        monkeypatch.setattr(service, name, 0.01)
    monkeypatch.setattr(service, "HEAD_START_S", 0)
    yield KeepingHost(tmp_path / ("longer-than-the-path-of-a-socket-" * 4))
    kill_all_in(tmp_path)


def reboot(monkeypatch):
    for module in (kept_process, ledger):
        monkeypatch.setattr(module, "boot_id", lambda: "another")


async def test_the_next_agent_takes_up_a_task_and_can_stop_it(host):
    processes = await host.leave_running("service", script(WITH_A_CHILD))
    assert host.cluster.statuses[host.node_id] != "down"
    assert (host.kept / ".assignment.json").stat().st_mode & 0o077 == 0
    assert host.kept.parent.stat().st_mode & 0o077 == 0

    async with host.keeping():
        reported = len(host.cluster.reports)
        await soon(lambda: host.cluster.reports[reported:])
        assert all(map(is_alive, processes))
        assert host.stored.client_status == "running"
        host.stop()
        await host.becomes("complete")

    assert host.events() == ["Received", "Started", "Killing", "Terminated", "Killed"]
    assert not any(map(is_alive, processes[1:]))
    assert not host.kept.exists()
    assert not list((host.path / "sessions").iterdir())


@pytest.mark.parametrize(("code", "status"), [(0, "complete"), (7, "failed")])
@pytest.mark.parametrize("is_rebooted", [False, True])
async def test_output_and_exit_code_that_came_meanwhile_are_there(
    host, monkeypatch, code, status, is_rebooted
):
    processes = await host.leave_running("batch", script(ON_CUE), RestartPolicy=None)
    await host.end_with(code, processes)
    ended_ns = host.cluster.clock.now_ns()
    if is_rebooted:
        reboot(monkeypatch)

    async with host.keeping():
        await host.becomes(status)

    terminated = host.stored.task_states["web"].events[2]
    assert (terminated.type, terminated.exit_code) == ("Terminated", code)
    assert terminated.time < ended_ns
    assert host.output == ["run", "end"]


async def test_the_restart_policy_counts_across_agents_that_reach_no_server(host):
    processes = await host.leave_running("service", script(ON_CUE))
    host.client.error = unreachable()
    await host.end_with(1, processes)
    async with host.keeping():
        processes = await host.pids()
    await host.end_with(1, processes)

    async with host.keeping():
        await soon(lambda: not host.kept.exists())
    host.client.error = None
    async with host.keeping():
        await host.becomes("failed")

    assert host.stored.task_states["web"].restarts == 1
    assert host.output == ["run", "end"] * 2


async def test_the_delay_of_a_restart_is_not_cut_short(host):
    policy = {**ONE_RESTART, "Delay": SECOND // 2}
    async with host.keeping():
        host.add("batch", script("test -e once || ! : >once"), RestartPolicy=policy)
        await soon(lambda: host.has_event("Restarting"))

    async with host.keeping():
        await host.becomes("complete")

    state = host.stored.task_states["web"]
    assert state.started_at.ns - state.last_restart.ns > 0.45 * SECOND


async def test_a_stop_goes_on_without_a_server_and_the_poststop_task_runs(host):
    stubborn = script(f"trap '' INT; {ON_CUE}", KillTimeout=30 * SECOND)
    last = script("echo last", "last", Lifecycle={"Hook": "poststop"})
    async with host.keeping():
        host.add("service", stubborn, last)
        processes = await host.pids()
        await soon(lambda: host.has_event("Started"))
        host.stop()
        await soon(lambda: host.has_event("Killing"))
    host.client.error = unreachable()
    await host.end_with(1, processes)

    async with host.keeping():
        await soon(lambda: not host.kept.exists())

    assert host.output == ["run", "end"]
    assert host.text("alloc/logs/last.stdout.0") == "last\n"


def started_works(monkeypatch):
    works, run = [], allocation.HostAllocation.run
    monkeypatch.setattr(
        allocation.HostAllocation, "run", lambda w: works.append(w) or run(w)
    )
    return works


async def test_a_run_that_the_agent_has_let_go_takes_no_signal(host, monkeypatch):
    """Its descriptors are closed, and their numbers may be those of other files."""
    works = started_works(monkeypatch)
    await host.leave_running("service", script(WITH_A_CHILD))

    with pytest.raises(RpcError, match="not running"):
        works[0].signal("web", "SIGHUP")


async def leave_restarting(host, monkeypatch):
    """Have an agent end while a task that it is to restart has not stopped yet."""
    works = started_works(monkeypatch)
    async with host.keeping():
        task = script(f"trap '' INT; {ON_CUE}", KillTimeout=30 * SECOND)
        host.add("batch", task, RestartPolicy=None)
        processes = await host.pids()
        await host.becomes("running")
        await soon(lambda: host.output)
        restart = asyncio.create_task(works[0].restart("web"))
        await soon(lambda: host.has_event("Restart Signaled"))
        restart.cancel()
    return processes


async def test_a_restart_on_request_is_neither_a_failure_nor_completion(
    host, monkeypatch
):
    await host.end_with(0, await leave_restarting(host, monkeypatch))

    async with host.keeping():
        await host.pids()

    await soon(lambda: host.output == ["run", "end", "run"])


async def test_a_restart_that_a_power_cut_ended_does_not_stop_the_next_run(
    host, monkeypatch
):
    await leave_restarting(host, monkeypatch)
    kill_all_in(host.path)
    (host.files / "web/cue").unlink()
    async with host.keeping():
        processes = await host.pids()
    await host.end_with(0, processes)

    async with host.keeping():
        await soon(lambda: not host.kept.exists() or host.output.count("run") > 2)

    assert host.output == ["run", "run", "end"]


async def test_a_stop_that_was_noted_but_not_sent_is_sent(host):
    processes = await host.leave_running("service", script(WITH_A_CHILD))
    (host.kept / ".runs.json").write_text('{"web": {"StoppedRun": 0}}')

    async with host.keeping():
        await host.pids()

    assert not any(map(is_alive, processes[1:]))


async def test_a_start_that_was_not_noted_is_reported(host):
    processes = await host.leave_running("service", script(WITH_A_CHILD))
    (host.files / ".tasks.json").write_text(
        '{"web": {"State": "pending", "Events": []}}'
    )

    async with host.keeping():
        await soon(lambda: host.events() == ["Started"])

    assert host.stored.client_status == "running"
    assert all(map(is_alive, processes))


async def test_a_poststop_task_that_ended_meanwhile_completes_the_allocation(host):
    last = script(ON_CUE, Lifecycle={"Hook": "poststop"})
    async with host.keeping():
        host.add("service", script("exec sleep 300", "main"), last)
        await host.becomes("running")
        host.stop()
        processes = await host.pids()
    await host.end_with(0, processes)

    async with host.keeping():
        await host.becomes("complete")

    assert host.output == ["run", "end"]


async def test_a_task_knows_the_pool_of_the_join_token_without_a_server(host):
    task = script(f"echo $POOL; {ON_CUE}", Env={"POOL": "${node.pool}"})
    processes = await host.leave_running("service", task)
    path = host.kept / ".assignment.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"NodePool": "gpu"}))
    host.client.error = unreachable()
    await host.end_with(1, processes)

    async with host.keeping():
        await host.pids()

    await soon(lambda: "gpu" in host.output)


async def test_an_agent_that_ends_leaves_the_next_a_whole_ttl(host, monkeypatch):
    monkeypatch.setattr(service, "LEAVE_S_MAX", 30)
    monkeypatch.setattr(agent, "TTL_S_MIN", 1e6)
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
async def test_what_the_servers_no_longer_want_is_stopped(host, fate, is_damaged):
    processes = await host.leave_running("service", script(WITH_A_CHILD))
    host.cluster.update(host.node_id, ALLOCATION_ID, client_status="lost")
    if fate == "forgotten":
        host.cluster.allocations.clear()
    if is_damaged:
        (host.kept / ".assignment.json").write_text("{")

    async with host.keeping():
        await soon(lambda: not host.kept.exists())

    assert not any(map(is_alive, processes[1:]))


async def test_a_damaged_assignment_costs_no_restart(host):
    processes = await host.leave_running("batch", script(ON_CUE))
    (host.kept / ".assignment.json").write_text("{")

    async with host.keeping():
        await soon(lambda: (host.kept / ".assignment.json").read_text() != "{")
        await host.end_with(0, processes)
        await host.becomes("complete")

    assert host.output == ["run", "end"]


@pytest.mark.parametrize("is_watched", [False, True])
async def test_a_task_whose_supervisor_is_killed_is_cleared_away_first(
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
    assert "exited 0" in (host.kept / "web/record").read_text()
    host.client.error = None

    async with host.keeping():
        await host.pids()
        await soon(lambda: host.events()[-2:] == ["Interrupted", "Started"])


async def test_a_task_that_was_replaced_meanwhile_is_not_started_again(
    host, monkeypatch
):
    monkeypatch.setattr(service, "HEAD_START_S", 30)
    await host.leave_running("batch", script(ON_CUE))
    await soon(lambda: host.output)
    kill_all_in(host.path)
    host.cluster.update(host.node_id, ALLOCATION_ID, client_status="lost")
    register = host.client.register

    async def slowly(node, **_):
        await asyncio.sleep(0.2)
        return await register(node)

    host.client.register = slowly
    async with host.keeping():
        await soon(lambda: not host.kept.exists())

    assert host.output == ["run"]


async def test_an_agent_without_the_flag_takes_tasks_up_and_stops_them_at_its_end(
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


async def test_a_verdict_on_health_stays_though_the_agent_never_read_it_back(
    host, monkeypatch
):
    monkeypatch.setattr(agent, "WATCH_PAUSE_S", 3600)
    with open_directory(host.path, test_host.IDS) as directory:
        host.node_id = directory.node_id
    migrate = {"MinHealthyTime": SECOND // 2, "HealthyDeadline": 60 * SECOND}
    host.add("service", script(ON_CUE), Migrate=migrate, RestartPolicy=None)
    async with host.keeping():
        processes = await host.pids()
        verdict = await soon(lambda: host.stored.deployment_status)
    await host.end_with(1, processes)

    async with host.keeping():
        await host.becomes("failed")

    assert host.stored.deployment_status == verdict


async def test_a_task_that_failed_meanwhile_is_not_judged_healthy(host, monkeypatch):
    monkeypatch.setattr(service, "HEAD_START_S", 30)
    migrate = {"MinHealthyTime": 600 * SECOND, "HealthyDeadline": 6000 * SECOND}
    processes = await host.leave_running(
        "service", script(ON_CUE), Migrate=migrate, RestartPolicy=None
    )
    await host.end_with(1, processes)
    later_ns = SystemClock.now_ns() + 1200 * SECOND
    monkeypatch.setattr(SystemClock, "now_ns", lambda _: later_ns)

    async with host.keeping():
        await host.becomes("failed")

    assert host.stored.deployment_status.healthy is False


def fill_the_disk(monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    for module in (ledger, allocation):
        monkeypatch.setattr(module, "replace_file", refuse)
    monkeypatch.setattr(kept_process, "_make_files", refuse)


async def test_on_a_full_disk_a_task_runs_on_and_its_record_needs_no_room(
    host, monkeypatch
):
    processes = await host.leave_running("batch", script(ON_CUE))
    size = (host.kept / "web/record").stat().st_size
    await host.end_with(0, processes)
    assert (host.kept / "web/record").stat().st_size == size
    fill_the_disk(monkeypatch)

    async with host.keeping():
        await host.becomes("complete")

    assert host.output == ["run", "end"]


async def test_what_a_full_disk_refused_is_saved_once_there_is_room(host, monkeypatch):
    async with host.keeping():
        host.add("batch", script(ON_CUE), RestartPolicy=ONE_RESTART)
        first = await host.pids()
        await host.becomes("running")
        make_files = kept_process._make_files
        with monkeypatch.context() as disk:
            fill_the_disk(disk)
            disk.setattr(kept_process, "_make_files", make_files)
            await host.end_with(1, first)
            second = await host.pids()
            await soon(lambda: host.events().count("Started") == 2)
        await soon(lambda: "Restarting" in host.text(".tasks.json"))
    await host.end_with(1, second)

    async with host.keeping():
        await host.becomes("failed")

    assert host.output.count("run") == host.events().count("Started") == 2


async def test_a_task_that_cannot_be_recorded_is_not_started(host, monkeypatch):
    fill_the_disk(monkeypatch)
    async with host.keeping():
        host.add("batch", script("true"))
        await host.becomes("failed")

    assert host.events() == ["Received", "Driver Failure"]


async def test_a_command_that_cannot_start_fails_with_the_reason(host):
    async with host.keeping():
        host.add("batch", script("", Config={"command": "/no/such"}))
        await host.becomes("failed")

    assert "/no/such" in host.stored.task_states["web"].events[-1].display_message


async def test_no_step_is_missed_or_taken_twice_wherever_the_agent_is_killed(
    host, monkeypatch
):
    """The task fails once, which is all that its policy allows, and then completes."""
    steps_left = 0

    def counted(function):
        def step(*arguments):
            nonlocal steps_left
            steps_left -= 1
            if steps_left >= 0:
                return function(*arguments)
            for one in arguments:
                if isinstance(one, subprocess.Popen):
                    one.stdin.close()  # as the kernel does
            raise asyncio.CancelledError

        return step

    for owner, name in (
        (ledger, "replace_file"),
        (allocation, "replace_file"),
        (kept_process, "remove_tree"),
        (kept_process, "_make_files"),
        (kept_process.KeptProcess, "_send_launch"),
    ):
        monkeypatch.setattr(owner, name, counted(getattr(owner, name)))

    for steps in count():
        one, steps_left = KeepingHost(host.path / str(steps)), steps
        one.client.report = lambda *_: asyncio.sleep(0)
        async with one.keeping():
            one.add("batch", script("echo run; test -e once || ! : >once"))
            await soon(lambda: steps_left < 0 or has_ended(one))  # noqa: B023  called at once
        was_killed, steps_left = steps_left < 0, 1000
        del one.client.report
        async with one.keeping():
            await soon(lambda: one.stored.client_status in ("complete", "failed"))  # noqa: B023  awaited in this round

        state = one.stored.task_states["web"]
        assert (one.output, state.restarts, state.failed) == (["run"] * 2, 1, False)
        assert one.events().count("Terminated") == 2, steps
        if not was_killed:
            break
    assert steps > 12


def has_ended(host):
    return host.files.exists() and not host.kept.exists()


async def test_the_files_of_the_first_release_with_kept_tasks_are_read(host):
    """Never change this text: such supervisors run on under every later agent."""
    await host.leave_running("batch", script(ON_CUE), RestartPolicy=None)
    kill_all_in(host.path)
    text = "boot x\nsession 1\nstarted 5\nof a later release\nexited 3 9 more\n    "
    (host.kept / "web/record").write_text(text)

    async with host.keeping():
        await host.becomes("failed")

    event = host.stored.task_states["web"].events[2]
    assert (event.exit_code, event.time) == (3, 9)


async def test_a_kept_supervisor_takes_the_orders_of_the_first_release(host):
    text = "trap 'echo hup' HUP; trap '' INT; echo $PPID $$ >pids; while :; do sleep 1 & wait; done"
    processes = await host.leave_running("service", script(text, KillTimeout=1000))
    orders = host.kept / "web/orders"

    orders.write_bytes(b"\xc8\x01")
    await soon(lambda: host.output == ["hup"])
    orders.write_bytes(b"\x00")
    await soon(lambda: not any(map(is_alive, processes)))

    assert "\nexited -9 " in (host.kept / "web/record").read_text()


def test_a_saved_assignment_is_read_back_whole(tmp_path):
    check = {"Name": "up", "Type": "http", "Path": "/", "Interval": SECOND}
    task = script(
        "",
        Templates=[{"EmbeddedTmpl": "é {{ 1 }}", "DestPath": "local/a", "Splay": 5}],
        Artifacts=[{"GetterSource": "https://example.com/a", "RelativeDest": "local/"}],
        Services=[{"Name": "web", "Provider": "nomad", "Checks": [check]}],
    )
    group = {"Tasks": [task], "StopAfterClientDisconnect": SECOND, "ShutdownDelay": 0}
    ports = {"Shared": {"Ports": [{"Label": "http", "Value": 2000, "HostIP": "::1"}]}}
    one = assigned(group=group, AllocatedResources=ports, ClientStatus="pending")
    with open_directory(tmp_path, test_host.IDS, keeps_tasks=True) as directory:
        (directory.allocations / one.id).mkdir()
        entries = ledger.Ledger(directory, one.id, "gpu")
        entries.open()

        entries.save(one, is_wanted=True)

        (kept,) = ledger.kept_assignments(directory)
    assert (kept.assignment, kept.node_pool) == (one, "gpu")
