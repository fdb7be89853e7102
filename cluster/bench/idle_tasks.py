"""The benchmark `agent`: what a real agent with idle tasks costs, for nodestate and for Nomad.

Each agent runs alone and gets the same job. It joins a new server of its own checkout; Nomad's
agent joins a server of this checkout. An agent's costs include all its descendant processes, except
the tasks. Those helper processes are nodestate's supervisors, or Nomad's executors and log
collectors. The server is not counted.

Each `raw_exec` task has a template, and answers an `http` check every 10 s. nodestate's agent has
`-keep-tasks`. Nomad's agent has no cgroups in the box, which costs it processor time.
"""

import json
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import psutil

from cluster.bench import nomad
from cluster.bench.cluster import THIS, BenchCluster, Sides, put
from cluster.bench.comparisons import NOMAD
from cluster.bench.report import Report
from cluster.checkers.growth import memory_mib
from nodestate.local.ending import ClusterError
from nodestate.local.processes import LOG_TAIL_LINES, STOP_S, tied_group
from nodestate.model.text import NANOSECONDS


class Sizes(NamedTuple):
    """The size of the job, and the durations of the benchmark.

    The benchmark measures the start of the tasks, and then `rest_s` seconds at rest. It pauses for
    `settle_s` before each of these two measurements.
    """

    task_count: int
    check_interval_s: int
    settle_s: float
    rest_s: float


FULL: Final = Sizes(task_count=100, check_interval_s=10, settle_s=5.0, rest_s=60.0)
QUICK: Final = Sizes(task_count=3, check_interval_s=1, settle_s=0.0, rest_s=1.0)
WAIT_S_MAX: Final = 300.0
POLL_S: Final = 0.05
SERVER_SETTINGS: Final = {
    "NODESTATE_HEARTBEAT_TTL_S_MIN": "10",
    "NODESTATE_HEARTBEAT_GRACE_S": str(WAIT_S_MAX),
    "NODESTATE_PROPOSE_TIMEOUT_S": "40",
    "NODESTATE_READ_STALENESS_MAX_S": "40",
}
"""With these settings heartbeats are as frequent as by default, but the timeouts are so long that a
busy machine loses no task and no request."""
FIGURES: Final = {
    "running": ("from submission until all run", "s"),
    "start_cpu": ("processor time until all run", "s"),
    "memory": ("memory (PSS)", "MiB"),
    "own_memory": ("memory (PSS) without the helper processes", "MiB"),
    "helpers": ("helper processes", ""),
    "rest_cpu": ("processor time at rest", "% of a core"),
}
JOB: Final = "idle"
# With `-keep-tasks` a task outlives a killed benchmark, so the task exits when checks stop coming.
TASK: Final = f"""
import os, socket
answer = b"HTTP/1.0 " + os.environb[b"STATUS"] + b" OK\\r\\nContent-Length: 0\\r\\n\\r\\n"
listener = socket.create_server(("127.0.0.1", int(os.environ["NOMAD_PORT_http"])))
listener.settimeout({WAIT_S_MAX})
while True:
    with listener.accept()[0] as connection:
        connection.recv(4096)
        connection.sendall(answer)
"""
"""The task's program. It passes its health check only if `TEMPLATE` has set `STATUS`."""
TEMPLATE: Final = 'STATUS={{ with nomadVar "nomad/jobs/idle" }}{{ .status }}{{ end }}'


def measure_agent(report: Report, sides: Sides, sizes: Sizes, *, starts: int) -> None:
    rounds = defaultdict(list)
    for start in range(starts):
        for side in reversed(list(sides)) if start % 2 else sides:
            print(f"  start {start + 1} of {starts}: {side}", flush=True)
            with sides[THIS if side == NOMAD else side](
                1, **SERVER_SETTINGS
            ) as cluster:
                cluster.open_rpc()
                cluster.start()
                with running_agent(
                    cluster, "-keep-tasks", is_nomad=side == NOMAD
                ) as agent:
                    rounds[side].append(_costs(agent, cluster, sizes))
    for name, (what, unit) in FIGURES.items():
        title, medians = f"{sizes.task_count} idle tasks: {what}", {}
        for side in sides:
            medians[side] = median(one[name] for one in rounds[side])
            report.add(f"agent_{name}_{side}", title, medians[side], unit, side)
        for side in sides:
            if side != THIS and medians[side]:
                key = f"agent_{name}_ratio" + ("" if side == NOMAD else f"_{side}")
                ratio = medians[THIS] / medians[side]
                report.add(key, title, ratio, "x", f"{THIS} / {side}")


def _costs(
    agent: psutil.Process, cluster: BenchCluster, sizes: Sizes
) -> dict[str, float]:
    def read(path: str) -> Any:
        return json.loads(cluster.get(path))

    def is_node_ready() -> bool:
        return any(one["Status"] == "ready" for one in read("/v1/nodes"))

    def is_all_running() -> bool:
        summary = read(f"/v1/job/{JOB}/summary")["Summary"]
        return bool(summary[JOB]["Running"] == sizes.task_count)

    def is_all_healthy() -> bool:
        return bool(read(f"/v1/job/{JOB}/deployment")["Status"] == "successful")

    wait_for(is_node_ready, agent, "a ready node")
    cluster.send(put(f"/v1/var/nomad/jobs/{JOB}", Items={"status": "200"}))
    time.sleep(sizes.settle_s)  # the agent's own start is not measured

    empty_cpu_s, began_s = _cpu_s([agent]), time.monotonic()
    cluster.send(put("/v1/jobs", Job=_job(sizes)))
    wait_for(is_all_running, agent, "running tasks")
    running_s = time.monotonic() - began_s
    counted, _ = _processes(agent)
    start_cpu_s = _cpu_s(counted) - empty_cpu_s

    wait_for(is_all_healthy, agent, "passing checks")
    time.sleep(sizes.settle_s)  # the last task starts must not count as rest
    counted, tasks = _processes(agent)
    busy_cpu_s, began_s = _cpu_s(counted), time.monotonic()
    time.sleep(sizes.rest_s)  # the span that is measured
    counted, tasks_now = _processes(agent)
    rest_share = (_cpu_s(counted) - busy_cpu_s) / (time.monotonic() - began_s)
    if tasks_now != tasks or len(tasks) != sizes.task_count:
        raise ClusterError("the tasks did not all keep running")
    return {
        "running": running_s,
        "start_cpu": start_cpu_s,
        "memory": sum(memory_mib(one.pid) for one in counted),
        "own_memory": memory_mib(agent.pid),
        "helpers": len(counted) - 1,
        "rest_cpu": rest_share * 100,
    }


def _job(sizes: Sizes) -> dict[str, object]:
    check = {
        "Name": "answers",
        "Type": "http",
        "Path": "/",
        "Interval": sizes.check_interval_s * NANOSECONDS,
        "Timeout": 10 * NANOSECONDS,
    }
    task = {
        "Name": JOB,
        "Driver": "raw_exec",
        "Config": {"command": sys.executable, "args": ["-S", "-c", TASK]},
        "Templates": [
            {"EmbeddedTmpl": TEMPLATE, "DestPath": "secrets/env", "Envvars": True}
        ],
        "Resources": {"CPU": 10, "MemoryMB": 10},
        "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
    }
    group = {
        "Name": JOB,
        "Count": sizes.task_count,
        "Networks": [{"DynamicPorts": [{"Label": "http"}]}],
        "Services": [
            {"Name": JOB, "Provider": "nomad", "PortLabel": "http", "Checks": [check]}
        ],
        "Update": {"MinHealthyTime": NANOSECONDS // 10},
        "EphemeralDisk": {"SizeMB": 10},
        "Tasks": [task],
    }
    return {"ID": JOB, "TaskGroups": [group]}


@contextmanager
def running_agent(
    cluster: BenchCluster, *flags: str, is_nomad: bool, consul_url: str = ""
) -> Iterator[psutil.Process]:
    """Run Nomad's agent during the block, or the agent of the servers' checkout with `flags`.

    The agent and its descendants are killed afterwards. If the block raises, the end of the agent's
    log is printed.
    """
    with tempfile.TemporaryDirectory(prefix="nodestate-bench-agent-") as text:
        directory, leader = Path(text), cluster.leader.files
        checkout = cluster.leader.environment.get("PYTHONPATH", "")
        if is_nomad:
            server = cluster.rpc[leader.name]
            command = nomad.agent_command(directory, server, consul_url)
        else:
            usual = "-raw-exec -network-interface lo -cpu 4000"
            command = [sys.executable, "-m", "nodestate", "node", "agent"]
            command += [
                *usual.split(),
                *flags,
                "-address",
                leader.url,
                "-data-dir",
                text,
            ]
        log_path = directory / "agent.log"
        with log_path.open("wb") as log:
            agent = psutil.Popen(
                command,
                cwd=directory,  # `python -m` would find this checkout first
                env=nomad.ENVIRONMENT | {"PYTHONPATH": checkout},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=tied_group(),
            )
        try:
            yield agent
        except Exception:  # raised again, once the log is shown
            lines = log_path.read_text("utf-8", "replace").splitlines()
            print("agent:", *lines[-LOG_TAIL_LINES:], sep="\n", file=sys.stderr)
            raise
        finally:
            _kill_with_descendants(agent)
            mounts = (one.mountpoint for one in psutil.disk_partitions(all=True))
            # Nomad's agent mounts a tmpfs for each task's secrets.
            if own := [one for one in mounts if Path(one).is_relative_to(directory)]:
                subprocess.run(["/bin/umount", *own], check=True)


def _kill_with_descendants(agent: psutil.Process) -> None:
    processes = [agent]
    with suppress(psutil.NoSuchProcess):
        agent.suspend()  # or it would start tasks again
        processes += agent.children(recursive=True)
    for one in processes:
        with suppress(psutil.NoSuchProcess):
            one.kill()
    psutil.wait_procs(processes, STOP_S)


def wait_for(is_so: Callable[[], bool], agent: psutil.Process, what: str) -> None:
    deadline_s = time.monotonic() + WAIT_S_MAX
    while not is_so():
        if agent.status() == psutil.STATUS_ZOMBIE:
            raise ClusterError("the agent has ended")
        if time.monotonic() > deadline_s:
            raise ClusterError(f"waited {WAIT_S_MAX:g} s for {what}")
        time.sleep(POLL_S)  # polling, up to the deadline


def _processes(agent: psutil.Process) -> tuple[list[psutil.Process], set[int]]:
    """Return the agent with its helper processes, and the pids of the tasks."""
    descendants = agent.children(recursive=True)
    tasks = {one.pid for one in descendants if TASK in one.cmdline()}
    return [agent, *(one for one in descendants if one.pid not in tasks)], tasks


def _cpu_s(processes: Sequence[psutil.Process]) -> float:
    """Return the processor time of these processes, including their children that have ended."""
    return sum(
        times.user + times.system + times.children_user + times.children_system
        for times in (one.cpu_times() for one in processes)
    )
