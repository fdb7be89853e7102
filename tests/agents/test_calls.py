"""Tests reading files and running commands on our agent, through a server it is
not connected to.
"""

import asyncio
import io
import json
import os
from contextlib import aclosing, suppress
from functools import partial
from types import SimpleNamespace

import psutil
import pytest

from nodestate.agents.host import calls, files
from nodestate.agents.host.directory import open_directory
from nodestate.agents.host.facts import HostSpec
from nodestate.agents.host.files import AllocationFiles
from nodestate.agents.host.local import local_machine
from nodestate.agents.host.service import HostAgent
from nodestate.agents.links import HttpLink
from nodestate.cli.main import execute
from nodestate.cli.session import Session
from nodestate.cli.terminal import Console
from nodestate.client import ONCE, Client
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.errors import ResponseError, RpcError
from nodestate.testing import running_cluster
from tests.agents.hosts import script, take_pids
from tests.local.running import is_alive
from tests.real_server import HttpClient
from tests.waiting import read_soon, soon

LOOPBACK = "lo" if psutil.LINUX else "lo0"
SECRET = b"not for callers"


# The directory


@pytest.fixture
def root(tmp_path):
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/file").write_bytes(SECRET)
    root = tmp_path / "root"
    (root / "web/secrets").mkdir(parents=True)
    (root / "web/secrets/file").write_bytes(SECRET)
    (root / ".tasks.json").write_bytes(SECRET)
    (root / "web/out").symlink_to(tmp_path / "outside")
    (root / "web/link").symlink_to(tmp_path / "outside/file")
    (root / "web/in").symlink_to("secrets")
    (root / "web/hard").hardlink_to(tmp_path / "outside/file")
    os.mkfifo(root / "web/fifo")
    return root


@pytest.mark.parametrize(
    ("path", "reason"),
    [
        ("..", "escapes"),
        ("/web/../../outside/file", "escapes"),
        ("web/out", "symbolic links"),
        ("web/out/file", "symbolic links"),
        ("web/link", "symbolic links"),
        ("web/in/file", "symbolic links"),
        ("web/hard", "hard links"),
        ("web/fifo", "neither a regular file"),
        ("web/secrets", "prohibited"),
        ("//web/./x/../Secrets/file", "prohibited"),
        (".tasks.json", "no such file"),
        ("web/\0", "cannot be a path"),
    ],
)
def test_a_forbidden_path_is_refused_without_revealing_the_root(root, path, reason):
    found, before = AllocationFiles(root), psutil.Process().num_fds()

    for look in (found.entries, found.describe, lambda path: found.read(path, 0, 99)):
        with pytest.raises(RpcError, match=reason) as refused:
            look(path)
        assert str(root) not in str(refused.value)
    assert psutil.Process().num_fds() == before


@pytest.mark.parametrize("swapped", ["d", "d/file", "fifo"])
def test_a_link_or_fifo_swapped_in_after_the_path_check_is_not_read(
    root, monkeypatch, swapped
):
    (root / "d").mkdir()
    (root / "d/file").write_text("harmless")
    victim, check = root / swapped.replace("fifo", "d/file"), os.lstat

    def check_then_swap(name, **where):
        status = check(name, **where)
        if name == victim.name:
            victim.rename(root / "old")
            if swapped == "fifo":
                os.mkfifo(victim)
            else:
                victim.symlink_to(root.parent / swapped.replace("d", "outside"))
        return status

    monkeypatch.setattr(os, "lstat", check_then_swap)
    with pytest.raises(RpcError):
        AllocationFiles(root).read("d/file", 0, 99)


def test_a_listing_describes_links_and_has_a_limit(root, monkeypatch):
    found = AllocationFiles(root)
    kinds = {one.name: one.file_mode[0] for one in found.entries("web")}

    assert [one.name for one in found.entries("/")] == ["web"]
    assert (kinds["link"], kinds["fifo"], kinds["secrets"]) == ("L", "p", "d")
    monkeypatch.setattr(files, "ENTRIES_MAX", 2)
    with pytest.raises(RpcError, match="ENTRIES_MAX"):
        found.entries("web")


# Through real servers

TASKS = [
    script("echo ran >>../alloc/prepared", "prepare", Lifecycle={"Hook": "prestart"}),
    script(
        "trap 'echo hup' HUP; trap exit INT; echo $$ >pids; seq 30; echo oops >&2;"
        "while :; do sleep 300 & wait; done",
        RestartPolicy={"Attempts": 0, "Mode": "fail"},
        Templates=[{"EmbeddedTmpl": "WORD=ours", "DestPath": "env", "Envvars": True}],
        Actions=[
            {"Name": "say", "Command": "sh", "Args": ["-c", "echo $WORD; exit 4"]}
        ],
    ),
]
JOB = {"ID": "web", "TaskGroups": [{"Name": "grp", "Tasks": TASKS}]}


@pytest.fixture(scope="module")
def cluster():
    with running_cluster(3, settings={"acl_enabled": True}) as running:
        running.token = running.client.acl.bootstrap().secret_id
        yield running


@pytest.fixture
async def site(cluster, tmp_path):
    """Run the agent on the first server, and return a client of the second."""
    with open_directory(tmp_path, SystemIdSource()) as directory:
        async with (
            Client(cluster.urls[0], token=cluster.token, retries=ONCE) as own,
            Client(cluster.urls[1], token=cluster.token) as client,
        ):
            agent = HostAgent(
                [HttpLink(own)],
                local_machine(
                    HostSpec(has_raw_exec=True, cpu_mhz=9000, interface=LOOPBACK),
                    directory,
                    SystemClock(),
                ),
                clock=SystemClock(),
                ids=SystemIdSource(),
            )
            told = asyncio.Event()
            running = asyncio.create_task(agent.run(told))
            try:
                await client.jobs.register(JOB)
                (task,) = await soon(lambda: list(tmp_path.glob("alloc/*/web")))
                log = task.parent / "alloc/logs/web.stderr.0"
                await soon(lambda: log.exists() and log.read_text())
                # A task can write before the agent has heard of its start.
                work = agent._agent.machines[task.parent.name]
                await soon(lambda: work.record.tasks["web"].state.state == "running")
                yield SimpleNamespace(
                    client=client,
                    tasks=client.tasks,
                    id=task.parent.name,
                    path=task.parent,
                    node=directory,
                    calls=agent._agent.companions[0].args[2].__self__,
                    nodestate=partial(nodestate, cluster),
                )
                await client.jobs.stop("web", purge=True)
            finally:
                told.set()
                await running


async def nodestate(cluster, line, *words):
    """Run the command line against the third server; return its code and all it wrote."""
    out = io.TextIOWrapper(io.BytesIO(), encoding="utf-8")
    session = Session(
        console=Console(out, out, io.StringIO()),
        environment={"NOMAD_ADDR": cluster.urls[2], "NOMAD_TOKEN": cluster.token},
        clock=SystemClock(),
        ids=SystemIdSource(),
    )
    code = await asyncio.to_thread(execute, [*line.split(), *words], session)
    return code, out.buffer.getvalue().decode()


async def whole(pieces):
    return b"".join([one async for one in pieces])


@pytest.mark.slow
async def test_metadata_is_applied_and_read_through_another_server(site):
    node = f"-node-id={site.node.node_id[:8]}"

    assert await site.nodestate("node meta apply a=1 b.c-d=x=y", node) == (0, "")
    assert await site.nodestate("node meta apply -unset a,none", node) == (0, "")
    code, said = await site.nodestate("node meta apply e=1 1a=2", node)

    assert (code, "400" in said, '"1a" is invalid' in said) == (1, True, True)
    assert await site.nodestate("node meta read", node) == (
        0,
        "All Meta\nb.c-d = x=y\n\nDynamic Meta\nb.c-d = x=y\n\nStatic Meta\n<none>\n",
    )
    async with asyncio.timeout(10):  # sooner than the agent's next look at the machine
        read = partial(site.client.nodes.read, site.node.node_id)
        await read_soon(read, lambda node: node.meta == {"b.c-d": "x=y"})


@pytest.mark.slow
async def test_alloc_exec_runs_in_the_tasks_environment_and_ends_with_its_caller(site):
    async def results(*words, task="web", **more):
        return [one async for one in site.tasks.execute(site.id, task, words, **more)]

    assert await site.nodestate(
        "alloc exec -i=false -job web sh -c", "echo $WORD $NOMAD_TASK_NAME; exit 3"
    ) == (3, "ours web\n")

    async def is_reported():
        return " running " in (await site.nodestate("job allocs web"))[1]

    await soon(
        is_reported
    )  # `job action` takes an allocation that the server knows to run
    for where in "", f"-alloc {site.id} -task web":
        line = f"job action -i=false -job web {where}"
        assert await site.nodestate(line, "say") == (4, "ours\n")
    assert (await site.nodestate("job action -job web -group x say"))[0] == 1
    *pieces, last = await results("cat", stdin=b"\xff" * 2_000_000)
    assert b"".join(one.stdout.data for one in pieces) == b"\xff" * 2_000_000
    assert last.result.exit_code == 0
    for task, reason in (
        ("web", "No such file"),
        ("prepare", "not running"),
        ("x", "unknown task"),
    ):
        with pytest.raises(ResponseError, match=reason):
            await results("no-such", task=task)

    words = ["sh", "-c", "echo $$; exec sleep 300"]
    async with aclosing(site.tasks.execute(site.id, "web", words)) as outputs:
        process = psutil.Process(int((await anext(outputs)).stdout.data))
    await soon(lambda: not is_alive(process))

    async with aclosing(site.tasks.execute(site.id, "web", words)) as outputs:
        await anext(outputs)
        await site.tasks.restart(site.id)
        async with asyncio.timeout(30):
            assert (await anext(outputs)).result.exit_code == 137


@pytest.mark.slow
async def test_logs_files_and_stats_are_read_through_another_server(site):
    logs, tasks = site.path / "alloc/logs", site.tasks
    (logs / "web.stdout.2").write_text("31\n")
    (logs / "web.stdout.10").write_text("32\n")
    lines = "".join(f"{number}\n" for number in range(1, 33))

    assert await site.nodestate("alloc logs -job web") == (0, lines)
    assert await site.nodestate("alloc logs -tail -n 3", site.id) == (0, lines[-9:])
    assert await site.nodestate("alloc logs -stderr", site.id, "web") == (0, "oops\n")
    assert await site.nodestate("alloc fs -c 3", site.id, "alloc/prepared") == (
        0,
        "an\n",
    )
    assert " prepare/\n" in (await site.nodestate("alloc fs", site.id))[1]
    assert await whole(tasks.logs(site.id, "web", offset=len(lines) - 4)) == b"\n32\n"
    code, said = await site.nodestate("alloc fs", site.id, "../../node.json")
    assert (code, "escapes" in said) == (1, True)
    used = await tasks.stats(site.id)
    assert list(used.tasks) == ["web"]
    assert used.resource_usage.memory_stats.rss > 0
    host = await tasks.node_stats(site.node.node_id)
    assert (host.memory.total, len(host.cpu)) == (
        psutil.virtual_memory().total,
        psutil.cpu_count(),
    )

    path = site.path / "web/local/file"
    path.write_text("one")
    async with aclosing(
        tasks.read_file(site.id, "web/local/file", follow=True)
    ) as file:
        assert await anext(file) == b"one"
        path.write_text("2")
        assert await anext(file) == b"2"
        path.unlink()
        assert await anext(file, None) is None


@pytest.mark.slow
async def test_signals_and_restarts_leave_the_restart_policy_alone(site):
    pids, prepared = site.path / "web/pids", site.path / "alloc/prepared"
    (first,) = await take_pids(pids)
    followed = site.tasks.logs(site.id, "web", follow=True, offset=3, from_end=True)
    async with aclosing(followed):
        assert await anext(followed) == b"30\n"
        assert await site.nodestate("alloc signal -s sighup", site.id) == (0, "")
        assert await anext(followed) == b"hup\n"
        (site.path / "alloc/logs/web.stdout.1").write_text("rotated")
        assert await anext(followed) == b"rotated"

    assert await site.nodestate("alloc restart -job web") == (0, "")
    assert not is_alive(first)
    (second,) = await take_pids(pids)
    assert prepared.read_text() == "ran\n"
    with pytest.raises(ResponseError, match="Task not running"):
        await site.tasks.restart(site.id, "prepare")

    await site.tasks.restart(site.id, all_tasks=True)
    assert not is_alive(second)
    await take_pids(pids)
    assert prepared.read_text() == "ran\nran\n"
    async for allocation in site.client.allocations.read(site.id).watch():
        web = allocation.task_states["web"]
        assert not web.failed
        if (web.state, web.restarts) == ("running", 2):
            break


@pytest.mark.slow
async def test_a_large_log_is_read_only_a_bounded_way_ahead_of_a_stalled_reader(
    site, cluster, monkeypatch
):
    os.truncate(site.path / "alloc/logs/web.stdout.0", 100 << 20)
    read, counts = AllocationFiles.read, []

    def counting(*arguments):
        data, size = read(*arguments)
        counts.append(len(data))
        return data, size

    monkeypatch.setattr(AllocationFiles, "read", counting)
    monkeypatch.setattr(calls, "STREAMS_MAX", 2)
    async with aclosing(site.tasks.logs(site.id, "web")) as stalled:
        await anext(stalled)
        seen = -1
        while seen != len(
            counts
        ):  # other calls are answered, until the reads have stopped
            seen = len(counts)
            await site.tasks.stats(site.id)
        assert sum(counts) < 20 << 20  # most of it is in the kernel's socket buffers
        assert not any("logs" in one.path for one in psutil.Process().open_files())

        counts.clear()
        assert await whole(
            site.tasks.logs(site.id, "web", offset=5, from_end=True)
        ) == bytes(5)
        assert counts == [5]
        await soon(lambda: site.calls._stream_count == 1)
        async with aclosing(site.tasks.logs(site.id, "web")) as second:
            await anext(second)
            with pytest.raises(ResponseError, match="STREAMS_MAX"):
                await whole(site.tasks.logs(site.id, "web"))
    await soon(lambda: site.calls._stream_count == 0)


@pytest.mark.slow
async def test_a_followed_deployment_says_why_a_task_fails(site, tmp_path):
    failing = script(r"seq 20 >&2; printf '\033[2Jboom\rx\n' >&2; exit 7")
    group = {
        "Name": "grp",
        "Tasks": [failing],
        "RestartPolicy": {"Attempts": 0, "Mode": "fail"},
        "ReschedulePolicy": {"Attempts": 0, "Unlimited": False},
        "Update": {"MinHealthyTime": 10**9, "ProgressDeadline": 0},
    }
    (tmp_path / "job.json").write_text(json.dumps({"ID": "bad", "TaskGroups": [group]}))

    code, said = await site.nodestate("job run", str(tmp_path / "job.json"))

    assert (code, said.count("exited with code 7")) == (1, 1)
    assert "| 20\n      | \\u001b[2Jboom\n" in said
    assert "| 11\n" not in said
    assert not {"\x1b", "\r"} & set(said)


@pytest.mark.slow
async def test_the_example_job_answers_at_the_address_that_is_shown(site, tmp_path):
    await site.client.jobs.stop("web", purge=True)
    path = tmp_path / "example.json"
    await site.nodestate("job init", str(path))
    job = json.loads(path.read_text())["Job"]
    job["TaskGroups"][0]["Count"] = 1
    await site.client.jobs.register(job)
    async for listed in site.client.jobs.allocations("web").watch():
        if [one.client_status for one in listed] == ["running"]:
            break
    async with aclosing(site.tasks.logs(listed[0].id, "server", follow=True)) as log:
        assert (await anext(log)).startswith(b"Serving")

    address = (await site.nodestate("job status web"))[1].split()[-1]
    assert f"http: {address}" in (await site.nodestate("alloc status", listed[0].id))[1]
    assert (await asyncio.to_thread(HttpClient(address).get, "/")).status == 200

    job["TaskGroups"][0]["Tasks"][0]["Driver"] = "docker"
    path.write_text(json.dumps(job))
    for line in (f"job plan {path}", f"job run {path}", "job status web"):
        assert "filter (the group needs docker)" in (await site.nodestate(line))[1]


@pytest.mark.slow
async def test_connecting_needs_the_nodes_secret_and_reading_logs_needs_a_token(
    site, cluster
):
    async with Client(cluster.urls[0], retries=ONCE) as anybody:
        for secret in (cluster.token, site.id):
            with pytest.raises(ResponseError, match="403"):
                await anybody.agents.connect(site.node.node_id, secret)
        with pytest.raises(ResponseError, match="Unknown allocation"):
            await whole(anybody.tasks.logs(site.id, "web"))


@pytest.mark.slow
async def test_the_agent_connects_again_after_its_server_was_killed(site, cluster):
    def kill_and_start():
        with cluster.kill(cluster.processes[0].files.name):
            pass

    await asyncio.to_thread(kill_and_start)

    async with asyncio.timeout(30):
        while True:
            with suppress(ResponseError):
                assert await site.tasks.list_files(site.id)
                break


@pytest.mark.slow
def test_a_simulated_node_answers_without_a_connection():
    with running_cluster() as cluster:
        client = cluster.client
        cluster.run_agents()
        client.jobs.register(
            {"ID": "web", "TaskGroups": [{"Name": "g", "Tasks": TASKS[1:]}]}
        )
        (one,) = next(
            listed
            for listed in client.jobs.allocations.watch("web")
            if [one.client_status for one in listed] == ["running"]
        )

        used = client.tasks.stats(one.id).resource_usage
        assert 0 < used.memory_stats.rss < 300 << 20
        host = client.tasks.node_stats(one.node_id)
        assert 0 < host.cpu_ticks_consumed < 100
        disk = host.alloc_dir_stats
        assert 0 < disk.used == disk.size - disk.available < 300 << 20
        assert b"simulated" in b"".join(client.tasks.logs(one.id, "web"))
        assert b"simulated" in next(client.tasks.logs(one.id, "web", follow=True))
        for refused in (client.tasks.restart, client.tasks.list_files):
            with pytest.raises(ResponseError, match="simulated"):
                refused(one.id)
