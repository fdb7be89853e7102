"""Tests how the real agent runs tasks as real processes, with a cluster in memory."""

import asyncio
import os
import pwd
import socket
import sys
from contextlib import asynccontextmanager
from types import SimpleNamespace

import psutil
import pytest

from nodestate.agents import agent
from nodestate.agents.host import service
from nodestate.agents.host.directory import open_directory
from nodestate.agents.host.drivers.commands import run_to_end
from nodestate.agents.host.facts import ASSUMED_MHZ, Facts, HostSpec
from nodestate.agents.host.local import OPEN_FILES, local_machine
from nodestate.agents.links import HttpLink
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.errors import ConfigError, ResponseError
from nodestate.wire.nodes import NodeWritten
from tests.agents.assigned import ALLOCATION_ID, SECOND
from tests.agents.cluster import FakeClient, FakeCluster
from tests.agents.hosts import WITH_A_CHILD, script, take_pids
from tests.agents.open_files import few_open_files
from tests.local.running import is_alive
from tests.waiting import soon

pytestmark = pytest.mark.slow
IDS = SystemIdSource()
OTHER_ID = ALLOCATION_ID.replace("1", "9")
ONE_RESTART = {"Attempts": 1, "Interval": 600 * SECOND, "Delay": 1000, "Mode": "fail"}


class Host:
    def __init__(self, path):
        self.path = path
        self.files = path / "alloc" / ALLOCATION_ID
        self.cluster = FakeCluster(SystemClock())
        self.client = FakeClient(self.cluster)

    @asynccontextmanager
    async def running(self, join_secret="", *, keeps_tasks=False):
        with open_directory(self.path, IDS, keeps_tasks=keeps_tasks) as directory:
            self.node_id = directory.node_id
            self.agent = host = service.HostAgent(
                [HttpLink(self.client, join_secret)],
                local_machine(HostSpec(has_raw_exec=True), directory, SystemClock()),
                clock=SystemClock(),
                ids=IDS,
            )
            told = asyncio.Event()
            self.run = asyncio.create_task(host.run(told))
            try:
                yield
            finally:
                told.set()
                await self.run

    def add(self, kind, *tasks, **group):
        group = {"Tasks": tasks, "RestartPolicy": ONE_RESTART, **group}
        self.cluster.add(self.node_id, ALLOCATION_ID, kind, group=group)

    def stop(self):
        self.cluster.update(self.node_id, ALLOCATION_ID, desired_status="stop")

    @property
    def stored(self):
        return self.cluster.allocations[self.node_id][ALLOCATION_ID]

    def events(self, task="web"):
        return [one.type for one in self.stored.task_states[task].events]

    def text(self, name):
        return (self.files / name).read_text()

    async def becomes(self, status, id_=ALLOCATION_ID):
        await soon(lambda: self.cluster.status_of(self.node_id, id_) == status)

    async def pids(self):
        return await take_pids(self.files / "web/pids")


@pytest.fixture
def idle(tmp_path, monkeypatch):
    for name in ("WATCH_PAUSE_S", "REPORT_EVERY_S"):
        monkeypatch.setattr(agent, name, 0.001)
    for name in ("UPKEEP_EVERY_S", "CLEAN_EVERY_S", "LEAVE_S_MAX"):
        monkeypatch.setattr(service, name, 0.05)
    return Host(tmp_path)


@pytest.fixture
async def host(idle):
    async with idle.running():
        yield idle


@pytest.mark.parametrize("kind", ["batch", "sysbatch"])
async def test_a_batch_task_completes_with_its_output_in_files(host, kind):
    host.add(kind, script("echo $NOMAD_TASK_NAME; echo oh >&2"))

    await host.becomes("complete")

    assert host.events() == ["Received", "Task Setup", "Started", "Terminated"]
    assert host.text("alloc/logs/web.stdout.0") == "web\n"
    assert host.text("alloc/logs/web.stderr.0") == "oh\n"


async def test_a_prestart_task_that_cannot_start_keeps_the_main_task_from_starting(
    host,
):
    first = script(
        "", "first", Config={"command": "/no/such"}, Lifecycle={"Hook": "prestart"}
    )
    host.add("batch", first, script(""))

    await host.becomes("failed")

    assert "/no/such" in host.stored.task_states["first"].events[-1].display_message
    assert "Started" not in host.events()


async def test_a_stubborn_task_is_killed_before_its_replacement_starts(host):
    stubborn = "trap 'echo asked' USR1; sleep 300 & echo $$ $! >pids; wait; wait"
    host.add("service", script(stubborn, KillSignal="SIGUSR1", KillTimeout=SECOND // 2))
    processes = await host.pids()

    host.stop()
    check = {"Tasks": [script(f"! kill -0 {processes[0].pid}")], "RestartPolicy": None}
    host.cluster.add(
        host.node_id, OTHER_ID, group=check, PreviousAllocation=ALLOCATION_ID
    )
    await host.becomes("complete", OTHER_ID)

    assert host.text("alloc/logs/web.stdout.0") == "asked\n"
    assert host.stored.task_states["web"].events[-2].signal == 9
    assert not any(map(is_alive, processes))


@pytest.mark.skipif(sys.platform != "linux", reason="needs a subreaper")
async def test_a_forgotten_allocation_leaves_no_file_and_no_daemonized_process(host):
    daemon = "(setsid sh -c 'echo $$ >pids; exec sleep 300' &); exec sleep 300"
    host.add("service", script(daemon))
    (process,) = await host.pids()
    await host.becomes("running")

    host.cluster.allocations.clear()
    host.cluster.change()
    await soon(lambda: not host.files.exists())

    assert not is_alive(process)


async def test_a_task_whose_supervisor_is_killed_is_cleared_away_and_restarted(host):
    host.add("service", script(WITH_A_CHILD))
    processes = await host.pids()
    await host.becomes("running")

    processes[0].kill()
    await host.pids()

    assert not any(map(is_alive, processes))


async def test_a_task_and_its_commands_start_in_its_work_dir(host, tmp_path):
    (place := tmp_path.resolve() / "work").mkdir()
    text = "#!/bin/sh\npwd -P >task; exec sleep 300"
    templates = [{"EmbeddedTmpl": text, "DestPath": "local/run"}]
    config = {"command": "run", "work_dir": str(place)}
    host.add("service", script("", Config=config, Templates=templates))
    await soon(lambda: [x.read_text() for x in place.iterdir()] == [f"{place}\n"])
    await host.becomes("running")

    work = host.agent.allocations[ALLOCATION_ID]
    command, _ = work.executing("web", ["/bin/pwd"], has_tty=False)
    async with command as started:
        assert await run_to_end(started, 1000) == bytes(place)


@pytest.mark.parametrize(
    ("place", "said"), [("local", "absolute path"), ("/no/such", "'/no/such'")]
)
async def test_a_bad_work_dir_fails_the_start(host, place, said):
    host.add("batch", script("", Config={"command": "/bin/true", "work_dir": place}))

    await host.becomes("failed")

    assert said in repr(host.stored.task_states)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root switches users")
async def test_a_work_dir_leads_into_no_directory_that_is_closed_to_the_user(
    host, tmp_path
):
    (place := tmp_path / "closed/open").mkdir(parents=True)
    place.parent.chmod(0o700)
    config = {"command": "/bin/true", "work_dir": str(place)}
    host.add("batch", script("", Config=config, User="nobody"))

    await host.becomes("failed")

    assert "work_dir: Permission denied" in host.text("alloc/logs/web.stderr.0")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root switches users")
async def test_a_task_runs_as_its_user(host):
    host.add("batch", script("id -u >local/id", User="nobody"))

    await host.becomes("complete")

    assert int(host.text("web/local/id")) == pwd.getpwnam("nobody").pw_uid


@pytest.mark.skipif(os.geteuid() != 0, reason="only root switches users")
async def test_a_task_of_another_user_can_open_dev_stdout_and_dev_stderr(host):
    text = "echo out >/dev/stdout && echo err >/dev/stderr"
    host.add("batch", script(text, User="nobody"))

    await soon(lambda: host.stored.client_status in {"complete", "failed"})

    assert host.text("alloc/logs/web.stderr.0") == "err\n"
    assert host.text("alloc/logs/web.stdout.0") == "out\n"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root switches users")
@pytest.mark.parametrize("umask", [0o022, 0o077])
async def test_a_task_of_another_user_reads_the_logs_and_cannot_change_them(
    idle, umask
):
    idle.path /= "node"
    idle.files = idle.path / "alloc" / ALLOCATION_ID
    ship = (
        "cat ../alloc/logs/first.stdout.*; touch ../alloc/logs/first.stdout.0 || umask"
    )
    before = os.umask(umask)
    try:
        async with idle.running():
            first = script("echo run", "first", Lifecycle={"Hook": "prestart"})
            idle.add("batch", first, script(ship, User="nobody"))
            await idle.becomes("complete")
    finally:
        os.umask(before)

    assert idle.text("alloc/logs/web.stdout.0") == f"run\n{umask:04o}\n"
    for path in (idle.path, idle.files.parent, idle.files):
        assert path.stat().st_mode & 0o777 == 0o711, path


async def test_tasks_may_open_more_files_than_the_agent_was_started_with(idle):
    with few_open_files() as limit:
        async with idle.running():
            idle.add("batch", script("ulimit -n"))
            await idle.becomes("complete")

    assert limit < int(idle.text("alloc/logs/web.stdout.0")) <= OPEN_FILES


async def test_the_next_agent_reruns_only_unfinished_tasks_though_no_report_arrived(
    idle,
):
    async def unheard(*_):
        raise ResponseError(400, "not heard")

    idle.client.report = unheard
    async with idle.running():
        idle.add(
            "batch",
            script("echo run", "first", Lifecycle={"Hook": "prestart"}),
            script(WITH_A_CHILD),
        )
        processes = await idle.pids()
    assert not any(map(is_alive, processes))
    del idle.client.report

    async with idle.running():
        await idle.pids()

    assert idle.text("alloc/logs/first.stdout.0") == "run\n"
    assert idle.stored.client_status == "pending"
    assert idle.cluster.statuses == {idle.node_id: "down"}


async def test_thousands_of_finished_allocations_keep_no_new_one_waiting(idle):
    with open_directory(idle.path, IDS) as directory:
        for number in range(3000):
            idle.cluster.add(directory.node_id, f"old{number}", ClientStatus="complete")

    async with idle.running():
        idle.add("batch", script("true"))
        await idle.becomes("complete")

    assert {one.id for call in idle.cluster.reports for one in call} == {ALLOCATION_ID}


async def test_an_agent_registers_its_node_again_when_the_host_name_changes(
    host, monkeypatch
):
    await soon(lambda: host.cluster.statuses.get(host.node_id) == "ready")
    register, names = host.client.register, []
    host.client.register = lambda node, **_: (
        names.append(node["Name"]) or register(node)
    )

    monkeypatch.setattr(socket, "gethostname", lambda: "renamed")

    assert await soon(lambda: names) == ["renamed"]


async def test_tasks_are_told_the_pool_that_the_join_token_gave(idle):
    register = idle.client.register

    async def into_pool(node, **_):
        written = await register(node)
        return NodeWritten(heartbeat_ttl=written.heartbeat_ttl, node_pool="gpu")

    idle.client.register = into_pool
    async with idle.running():
        idle.add("batch", script("echo ${node.pool}"))
        await idle.becomes("complete")

    assert idle.text("alloc/logs/web.stdout.0") == "gpu\n"


async def test_an_agent_refused_with_403_ends_with_the_servers_error(idle):
    idle.client.error = ResponseError(403, "Permission denied")

    with pytest.raises(ResponseError, match="Permission denied"):
        async with idle.running():
            await asyncio.wait([idle.run])


def test_node_facts_are_read_from_the_machine_without_network_access(
    tmp_path, monkeypatch
):
    monkeypatch.delattr(socket, "socket")
    monkeypatch.delattr(socket, "getaddrinfo")
    facts = Facts(HostSpec(), tmp_path)

    node = facts.read({})

    assert node["Attributes"]["memory.totalbytes"] == str(psutil.virtual_memory().total)
    assert node["Drivers"] == {}
    assert facts.read({}) == node


def test_the_error_for_an_unknown_interface_lists_the_existing_ones(tmp_path):
    with pytest.raises(ConfigError, match=r'"nope".*lo'):
        Facts(HostSpec(interface="nope"), tmp_path).read({})


def test_a_data_directory_admits_one_agent_and_its_node_file_is_private(tmp_path):
    with (
        open_directory(tmp_path, IDS),
        pytest.raises(ConfigError, match="another agent"),
    ):
        open_directory(tmp_path, IDS).__enter__()

    assert (tmp_path / "node.json").stat().st_mode & 0o077 == 0


def test_a_damaged_identity_is_not_replaced(tmp_path):
    (tmp_path / "node.json").write_text("{")

    with pytest.raises(ConfigError, match="damaged"):
        open_directory(tmp_path, IDS).__enter__()

    assert (tmp_path / "node.json").read_text() == "{"


def test_a_loop_of_links_is_no_data_directory(tmp_path):
    (tmp_path / "loop").symlink_to("loop")

    with pytest.raises(ConfigError, match="data directory"):
        open_directory(tmp_path / "loop", IDS).__enter__()


def test_a_flag_that_is_not_utf8_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="not UTF-8"):
        Facts(HostSpec(meta={"rack": "\udcff"}), tmp_path)


@pytest.mark.parametrize(
    ("answer", "core_mhz"),
    [
        (SimpleNamespace(current=4, max=4), ASSUMED_MHZ),  # GHz, on an Apple M4
        (SimpleNamespace(current=2400.0, max=3), 2400),
        (SimpleNamespace(current=800.0, max=3200.0), 3200),
        (SystemError("returned a result with an exception set"), ASSUMED_MHZ),  # M5
        (None, ASSUMED_MHZ),
    ],
)
def test_only_a_believable_clock_speed_is_reported(
    answer, core_mhz, tmp_path, monkeypatch
):
    def cpu_freq():
        if isinstance(answer, Exception):
            raise answer
        return answer

    monkeypatch.setattr(psutil, "cpu_freq", cpu_freq, raising=False)
    monkeypatch.setattr(psutil, "cpu_count", lambda: 10)

    node = Facts(HostSpec(), tmp_path).read({})

    assert node["NodeResources"]["Cpu"]["CpuShares"] == 10 * core_mhz
