"""Tests real agents with default timers while a data directory is frozen and a log is not read."""

import asyncio
import os
import shutil
import subprocess
import sys
import time
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from urllib.parse import urlsplit

import dns.asyncquery
import dns.message
import pytest

from nodestate.agents.host.lifecycle.stalls import DISK_WAIT_S_MAX
from nodestate.local.processes import take_free_ports
from nodestate.testing.programs import at_the_end
from tests.agents.assigned import SECOND
from tests.agents.hosts import agent, kill_all_in, script, take_pids
from tests.agents.joined import cluster, job
from tests.local.running import is_alive
from tests.waiting import read_soon, soon

STALL_S = 45
ANSWER_S_MAX = 5
NEW_COUNT = 10
"""More than the agent has threads for writes."""
WEB_SERVER = """
import os, socket
server = socket.create_server(("127.0.0.1", int(os.environ["NOMAD_PORT_http"])))
while True:
    with server.accept()[0] as caller:
        print("asked", flush=True)
        caller.send(b"ok")
"""


@pytest.fixture
def disk(tmp_path):
    """Yield a file system of the test's own."""
    image, path = tmp_path / "image", tmp_path / "disk"
    path.mkdir()
    make = 'truncate -s 1G "$0" && mkfs.ext4 -q "$0" && mount -o loop "$0" "$1"'
    if not shutil.which("fsfreeze") or subprocess.call(["sh", "-c", make, image, path]):
        pytest.skip("needs fsfreeze, and the right to mount a loop device")
    # An unmounted file system could not be thawed any more.
    with at_the_end('fsfreeze --unfreeze "$1"; umount --lazy "$1"', str(path)):
        yield path
        kill_all_in(tmp_path)
    image.unlink()


@contextmanager
def frozen(disk):
    assert disk.is_mount()  # or this would freeze the machine's own file system
    try:
        subprocess.run(["fsfreeze", "--freeze", disk], check=True)
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", disk], check=False)


def fill(fifo):
    with suppress(BlockingIOError):
        while True:
            os.write(fifo, b"\n")


class Line:
    """A way to a server that can be cut."""

    def __init__(self, url):
        self._port = urlsplit(url).port
        self._ends = []

    async def open(self):
        server = await asyncio.start_server(self._connect, "127.0.0.1", 0)
        self._ends.append(server)
        return f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    def close(self):
        for one in self._ends:
            one.close()

    async def _connect(self, asked, answering):
        async def copy(reader, writer):
            with closing(writer), suppress(ConnectionError):
                while piece := await reader.read(1 << 16):
                    writer.write(piece)

        self._ends.append(answering)
        answered, asking = await asyncio.open_connection("127.0.0.1", self._port)
        await asyncio.gather(copy(asked, asking), copy(answered, answering))


def web_job(node):
    check = {"Type": "tcp", "Interval": 2 * SECOND, "Timeout": 2 * SECOND}
    service = {
        "Name": node,
        "Provider": "nomad",
        "PortLabel": "http",
        "Checks": [check],
    }
    group = {"Networks": [{"DynamicPorts": [{"Label": "http"}]}], "Services": [service]}
    task = script(f"exec {sys.executable} -c '{WEB_SERVER}'")
    return job(f"web-{node}", task, group=group, Datacenters=[node])


def writer_job(node, notes):
    """Return a job whose task prints without end, and only notes its kill signal."""
    text = f"trap 'touch {notes}/{node}.signalled' INT; echo $$ >{notes}/{node}.pid; "
    task = script(text + "while :; do echo written; sleep 1; done")
    group = {"StopAfterClientDisconnect": 2 * SECOND}
    return job(f"writer-{node}", task, group=group, Datacenters=[node])


async def is_served(name, dns_port):
    query = dns.message.make_query(f"{name}.service.consul", "SRV")
    found = await dns.asyncquery.udp(query, "127.0.0.1", ANSWER_S_MAX, dns_port)
    if not found.answer:
        return False
    reader, writer = await asyncio.open_connection("127.0.0.1", found.answer[0][0].port)
    with closing(writer):
        return await asyncio.wait_for(reader.read(), ANSWER_S_MAX) == b"ok"


async def tasks_of(client, job_id):
    allocations = await client.jobs.allocations(job_id)
    return [one.task_states["web"] for one in allocations if one.task_states]


async def until_running(client, job_id, count=1):
    return await read_soon(
        lambda: tasks_of(client, job_id),
        lambda tasks: [one.state for one in tasks] == ["running"] * count,
    )


async def watch_nodes(client, dns_ports, for_s):
    end_s = time.monotonic() + for_s
    while time.monotonic() < end_s:
        ids = {one.name: one.id for one in await client.nodes.list()}
        for name, port in dns_ports.items():
            node = await client.nodes.read(ids[name])
            assert node.status == "ready"
            assert "unreachable" not in (node.conditions or {})
            assert await is_served(name, port)
        await asyncio.sleep(0.5)


@pytest.mark.release
async def test_a_stalled_disk_or_log_harms_no_task_and_delays_no_stop_on_client_after(
    tmp_path, disk
):
    def start(name, place, *flags, **more):
        flags = (f"-name={name}", f"-datacenter={name}", *flags)
        return running.enter_context(agent(place / name, *flags, **more, **joining))

    ports = dict(zip(("disk", "log"), take_free_ports(2, for_udp=True), strict=True))
    async with cluster(tmp_path) as (client, joining), AsyncExitStack() as running:
        os.mkfifo(tmp_path / "fifo")
        log = os.open(tmp_path / "fifo", os.O_RDWR | os.O_NONBLOCK)
        running.callback(os.close, log)
        to_log = ("sh", "-c", 'exec "$@" 2>"$0"', tmp_path / "fifo")
        line = running.enter_context(closing(Line(joining["NODESTATE_ADDR"])))
        by_line = f"-address={await line.open()}", "-only-given-servers"
        start("disk", disk, f"-dns=127.0.0.1:{ports['disk']}", "-keep-tasks")
        start("log", tmp_path, f"-dns=127.0.0.1:{ports['log']}", inside=to_log)
        fenced = {
            "kept": start("kept", disk, *by_line, "-keep-tasks"),
            "tied": start("tied", disk, *by_line),
        }
        for one in (*map(web_job, ports), *(writer_job(x, tmp_path) for x in fenced)):
            await client.jobs.register(one)
            await until_running(client, one["ID"])
        writers = [(await take_pids(tmp_path / f"{x}.pid"))[0] for x in fenced]
        await soon(lambda: is_served("disk", ports["disk"]))
        await soon(lambda: is_served("log", ports["log"]))
        before = [await tasks_of(client, f"web-{name}") for name in ports]

        fill(log)
        with frozen(disk):
            line.close()
            fenced["kept"].terminate()  # no next agent could start, so this one stays
            new = script("exec sleep 300")
            await client.jobs.register(
                job("waits", new, NEW_COUNT, Datacenters=["disk"])
            )
            await client.jobs.register(job("starts", new, Datacenters=["log"]))
            await watch_nodes(client, ports, STALL_S)

            assert not any(map(is_alive, writers))
            assert all((tmp_path / f"{name}.signalled").exists() for name in fenced)
            await until_running(client, "starts")
            waiting = await tasks_of(client, "waits")
            assert {one.state for one in waiting} == {"pending"}
            assert all(
                "Disk Stalled" in [x.type for x in one.events] for one in waiting
            )

        started = await until_running(client, "waits", NEW_COUNT)
        await watch_nodes(client, ports, 1)
        assert not any(one.restarts for one in started)
        assert [await tasks_of(client, f"web-{name}") for name in ports] == before
        assert await asyncio.to_thread(fenced["kept"].wait, 60) == 0


@pytest.mark.slow
@pytest.mark.release
async def test_work_that_cannot_start_on_a_frozen_disk_goes_to_another_node(
    tmp_path, disk
):
    async def submit(name, datacenter):
        policy = {"Attempts": 1, "Interval": 600 * SECOND, "Delay": 5 * SECOND}
        policy |= {"DelayFunction": "constant", "Unlimited": False}
        group = {"ReschedulePolicy": policy, "RestartPolicy": {"Delay": SECOND}}
        task = script(f"echo $$ >>{tmp_path}/{name}.pid; exec sleep 300")
        await client.jobs.register(
            job(name, task, group=group, Datacenters=[datacenter, "spare"])
        )
        await read_soon(lambda: client.jobs.allocations(name), bool)

    def start(name, place, *flags):
        running.enter_context(
            agent(place / name, f"-datacenter={name}", *flags, **joining)
        )

    async def statuses():
        lists = [await client.jobs.allocations(x) for x in ("kept", "tied", "new")]
        return [sorted(one.client_status for one in each) for each in lists]

    async with cluster(tmp_path) as (client, joining), AsyncExitStack() as running:
        start("kept", disk, "-keep-tasks")
        start("tied", disk)
        for name in ("kept", "tied"):
            await submit(name, name)
            await until_running(client, name)

        with frozen(disk):
            for name in ("kept", "tied"):
                (await take_pids(tmp_path / f"{name}.pid"))[0].kill()
            await submit("new", "kept")
            start("spare", tmp_path)
            await watch_nodes(client, {}, DISK_WAIT_S_MAX)
            await read_soon(statuses, lambda x: x == [["failed", "running"]] * 3)

        await watch_nodes(client, {}, 2)
        for name in ("kept", "tied", "new"):
            assert len(await take_pids(tmp_path / f"{name}.pid")) == 1
