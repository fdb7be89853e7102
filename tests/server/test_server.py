"""Tests how a whole server, run in this process, starts, serves, stops and reports its failures."""

import asyncio
import errno
import gc
import os
import resource
import socket
import threading
from pathlib import Path

import pytest
import structlog

from nodestate.client import ONCE, Client
from nodestate.config.settings import ServerConfig
from nodestate.config.sources import dev_config, load_config
from nodestate.errors import ConfigError, JournalError, NodestateError
from nodestate.fsm import machine
from nodestate.local.probe import open_session, wait_for_leader
from nodestate.local.processes import lay_out
from nodestate.replication.rescue import JournalGuard
from nodestate.server import server
from nodestate.server.api.server import HttpListener
from nodestate.storage import disk
from nodestate.storage.identity import LostIdentityError
from nodestate.system.logs import LogFeed
from tests.build import NODE_ID, node_body
from tests.cluster.running import STEADY

STARTED_S_MAX = 60.0
MEASURED = (
    "nodestate_replication_has_leader",
    "nodestate_replication_is_leader",
    "nodestate_replication_term",
    "nodestate_replication_commit_index",
    "nodestate_replication_applied_index",
    "nodestate_replication_leader_changes_total",
    "nodestate_replication_propose_seconds",
    "nodestate_replication_journal_sync_seconds",
    "nodestate_replication_apply_seconds",
    "nodestate_api_waiters",
    "nodestate_leader_heartbeats_expected",
    "nodestate_leader_heartbeats_missed_total",
)


class RunningServer:
    def __init__(self, config, parts=server.SYSTEM_PARTS):
        # A server collects garbage once it has caught up. With all that earlier tests have
        # left in this process, that takes seconds, in which requests and elections time out.
        gc.collect()
        gc.freeze()
        self.stop, self.reload = asyncio.Event(), asyncio.Event()
        self.address = asyncio.get_running_loop().create_future()
        self.task = asyncio.create_task(
            server.serve(
                config,
                self.stop,
                self.address.set_result,
                logs=LogFeed(),
                reload=self.reload,
                parts=parts,
            )
        )

    async def url(self):
        return f"http://{await asyncio.wait_for(self.address, STARTED_S_MAX)}"

    async def end(self):
        self.stop.set()
        await asyncio.wait_for(self.task, STARTED_S_MAX)


QUICK = {
    "segment_bytes": 1 << 20,
    "election_timeout_s_min": 0.05,
    "election_timeout_s_max": 0.1,
    "raft_heartbeat_s": 0.01,
}


def quick_config(tmp_path, **overrides):
    settings = {**QUICK, **overrides}
    return dev_config(0, str(tmp_path / "data"), environment={}, overrides=settings)


async def test_a_registered_node_reads_the_same_after_a_server_restart(tmp_path):
    config = quick_config(tmp_path)
    running = RunningServer(config)
    async with Client(await running.url()) as client:
        await client.agents.register(node_body())
        before = await client.nodes.read(NODE_ID).answer()
    await running.end()

    running = RunningServer(config)
    async with Client(await running.url()) as client:
        after = await client.nodes.read(NODE_ID).answer()
    await running.end()

    assert after.body == before.body
    assert after.index == before.index


@pytest.mark.slow
async def test_a_server_that_was_wiped_while_it_ran_starts_empty(tmp_path):
    config, data = quick_config(tmp_path), tmp_path / "data"
    running = RunningServer(config)
    async with Client(await running.url()) as client:
        await client.agents.register(node_body())
    data.rename(tmp_path / "gone")
    await running.end()
    (snapshot,) = data.glob("*.snap")
    (data / "server.toml").touch()

    # The second start must keep what the first has written.
    for node_count in (0, 1):
        running = RunningServer(config)
        await asyncio.wait(
            [running.task, running.address], return_when=asyncio.FIRST_COMPLETED
        )
        assert not running.task.done(), running.task.exception()
        async with Client(await running.url()) as client:
            assert len(await client.nodes.list()) == node_count
            await client.agents.register(node_body())
        await running.end()

    assert (data / "rescued" / snapshot.name).exists()
    assert (data / "server.toml").exists()


@pytest.mark.slow
async def test_no_rescue_snapshot_is_saved_of_a_half_applied_entry(
    tmp_path, monkeypatch
):
    data = tmp_path / "data"

    def lose_the_journal_and_fail(*_):
        for segment in data.glob("*.log"):
            segment.unlink()
        raise RuntimeError("half applied")

    running = RunningServer(quick_config(tmp_path))
    async with Client(await running.url(), retries=ONCE) as client:
        await client.agents.register(node_body())
        monkeypatch.setattr(machine, "apply", lose_the_journal_and_fail)
        with pytest.raises(NodestateError):
            await client.nodes.set_eligibility(NODE_ID, "ineligible")
    await asyncio.wait({running.task}, timeout=STARTED_S_MAX)

    assert isinstance(running.task.exception(), ExceptionGroup)
    assert not list(data.glob("*.snap"))


@pytest.mark.slow
async def test_a_leader_whose_disk_fails_shuts_down(tmp_path, monkeypatch):
    """It has followers, but nothing runs any more that could hand over to them."""
    files = lay_out(tmp_path, settings={**QUICK, **STEADY, "propose_timeout_s": 1.0})
    configs = [
        load_config(one.config_path, {}, {"data_dir": str(tmp_path / one.name)})
        for one in files
    ]
    running = {config.peer: RunningServer(config) for config in configs}
    async with open_session() as session:
        leader = await wait_for_leader(session, files, within_s=STARTED_S_MAX)
    fail_writes(monkeypatch, tmp_path / leader.name)

    async with Client(leader.url, retries=ONCE) as client:
        with pytest.raises(NodestateError):
            await client.nodes.set_eligibility(NODE_ID, "eligible")

    failed = running.pop(leader.peer).task
    await asyncio.wait({failed}, timeout=STARTED_S_MAX)
    assert isinstance(failed.exception(), ExceptionGroup)
    for other in running.values():
        await other.end()


def fail_writes(monkeypatch, directory):
    """Let the disk of one server in this process fail from now on."""
    write_all = disk._write_all

    def write(descriptor, data, offset):
        with os.scandir(directory) as files:
            inodes = {one.inode() for one in files}
        if os.fstat(descriptor).st_ino in inodes:
            raise OSError(errno.ENOSPC, "no space left")
        write_all(descriptor, data, offset)

    monkeypatch.setattr(disk, "_write_all", write)


@pytest.mark.slow
async def test_a_server_that_is_told_to_stop_gives_up_the_snapshot_it_writes(
    tmp_path, monkeypatch
):
    """The write under way lasts until the last check of the journal, which needs its thread."""
    loop = asyncio.get_running_loop()
    is_writing, have_tasks_ended = asyncio.Event(), threading.Event()
    append, check = disk.StagedSystemFile._append, JournalGuard.check_at_stop

    def append_slowly(staged, data):
        loop.call_soon_threadsafe(is_writing.set)
        have_tasks_ended.wait(STARTED_S_MAX)
        append(staged, data)

    async def check_at_last(*arguments):
        have_tasks_ended.set()
        await check(*arguments)

    monkeypatch.setattr(disk.StagedSystemFile, "_append", append_slowly)
    monkeypatch.setattr(JournalGuard, "check_at_stop", check_at_last)
    running = RunningServer(quick_config(tmp_path, snapshot_entries=10))
    async with Client(await running.url()) as client:
        for number in range(10):
            await client.agents.register(node_body(Name=f"name-{number}"))
        await asyncio.wait_for(is_writing.wait(), STARTED_S_MAX)

    await running.end()

    assert list((tmp_path / "data").glob("*.tmp")) == []


async def test_a_reload_that_fails_is_logged_and_the_server_goes_on(
    tmp_path, monkeypatch
):
    tried = asyncio.Queue()

    async def fail(_):
        tried.put_nowait("reload")
        raise MemoryError

    monkeypatch.setattr(HttpListener, "reload", fail)
    with structlog.testing.capture_logs() as lines:
        running = RunningServer(quick_config(tmp_path))
        await running.url()
        for _ in range(2):
            running.reload.set()
            await asyncio.wait_for(tried.get(), STARTED_S_MAX)
        await running.end()

    failed = [line for line in lines if line["event"] == server.NOT_RELOADED]
    assert [line["error"] for line in failed] == ["MemoryError()"] * 2


async def test_a_running_server_exports_the_essential_metrics(tmp_path):
    running = RunningServer(quick_config(tmp_path))
    async with Client(await running.url()) as client:
        await client.nodes.list().answer()
        shown = await client.status.metrics_text()
    await running.end()

    assert [name for name in MEASURED if f"# HELP {name} " not in shown] == []


async def test_a_port_in_use_is_named(tmp_path):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        running = RunningServer(quick_config(tmp_path, http=address))

        with pytest.raises(ExceptionGroup) as raised:
            await asyncio.wait_for(running.task, STARTED_S_MAX)

    assert raised.group_contains(ConfigError, match=address)


async def test_a_data_directory_has_one_server(tmp_path):
    running = RunningServer(quick_config(tmp_path))
    await running.url()
    second = RunningServer(quick_config(tmp_path))

    with pytest.raises(ExceptionGroup) as raised:
        await asyncio.wait_for(second.task, STARTED_S_MAX)
    await running.end()

    assert raised.group_contains(JournalError)


async def test_fatal_errors_are_logged_and_only_unexpected_ones_get_a_traceback():
    with structlog.testing.capture_logs() as lines:
        server._report(
            ExceptionGroup(
                "several", [JournalError("cannot write x"), ValueError("unforeseen")]
            ),
            structlog.get_logger(),
            rescue=str,
        )

    assert [line["event"] for line in lines] == ["server failed", "server failed"]
    assert lines[0]["error"] == "cannot write x"
    assert "exc_info" not in lines[0]
    assert isinstance(lines[1]["exc_info"], ValueError)


@pytest.mark.parametrize(
    ("error", "kind", "advice"),
    [
        (JournalError("cannot lock x: Permission denied"), "JournalError", "Give the"),
        (LostIdentityError("gone"), "FormationError", "import"),
    ],
)
def test_a_startup_failure_is_logged_with_a_public_error_kind_and_advice(
    error, kind, advice
):
    with structlog.testing.capture_logs() as lines:
        server._report(error, structlog.get_logger(), rescue=lambda _: "import")

    assert lines[0]["kind"] == kind
    assert lines[0]["advice"].startswith(advice)


@pytest.mark.parametrize(("connections_max", "is_told"), [(2816, False), (2817, True)])
def test_a_server_logs_an_open_file_limit_too_low_for_connections_max(
    monkeypatch, connections_max, is_told
):
    limits = [(1024, 4096)]
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _, pair: limits.append(pair))

    with structlog.testing.capture_logs() as lines:
        server._raise_open_files_limit(
            ServerConfig(connections_max=connections_max), structlog.get_logger()
        )

    assert limits[-1] == (4096, 4096)
    assert [line["possible"] for line in lines] == [2816] * is_told


def test_a_server_on_a_public_address_does_not_start_without_acl_enabled(tmp_path):
    config = ServerConfig(http="0.0.0.0:0", data_dir=str(tmp_path / "data"))

    with pytest.raises(ConfigError, match=r"of a\.toml, add acl_enabled = true"):
        server.run(config, settings=Path("a.toml"))

    assert not (tmp_path / "data").exists()


async def test_the_spawner_starts_no_task_while_the_server_is_failing():
    begun = []

    async def begin():
        begun.append("something")

    async def fail():
        raise JournalError("no space left")

    async def serve():
        async with asyncio.TaskGroup() as group:
            spawner = server.TaskSpawner(group)
            spawner.spawn(fail(), name="writer")
            try:
                await asyncio.Event().wait()
            finally:
                spawner.spawn(begin(), name="message")

    with pytest.raises(ExceptionGroup):
        await serve()

    assert begun == []


async def test_end_all_cancels_the_spawners_tasks_and_prevents_new_ones():
    ended = []

    async def wait_for_ever(name):
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append(name)

    async with asyncio.TaskGroup() as group:
        spawner = server.TaskSpawner(group)
        spawner.spawn(wait_for_ever("first"), name="first")
        await asyncio.sleep(0)

        await spawner.end_all()

        assert ended == ["first"]
        spawner.spawn(wait_for_ever("late"), name="late")

    assert ended == ["first"]
