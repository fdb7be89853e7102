"""The benchmark `moves`: how long a plain drain leaves a single-instance service unavailable.

Two real agents are drained in turn. A caller looks the service up in the agents' DNS, and sends a
request to the first target. The figure for a move is the time from the old instance's last answer
to the new instance's first. Nomad is measured with its own agents, and a Consul agent beside each.
"""

import itertools
import json
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from http.client import HTTPException
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from dns import exception, message, query

from cluster.bench.cluster import BenchCluster, answer_to, put
from cluster.bench.consul import running_consul
from cluster.bench.idle_tasks import running_agent
from cluster.bench.load import Request
from cluster.bench.nomad import NomadCluster
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from nodestate.local.ending import ClusterError
from nodestate.local.processes import take_free_ports
from nodestate.model.text import NANOSECONDS


class Sizes(NamedTuple):
    """The number of moves, their timing, and the intervals of the health check to measure with.

    The task begins to listen `start_s` after its start, and serves for `settle_s` before a move.
    """

    move_count: int
    start_s: float
    settle_s: float
    check_intervals_s: Sequence[int]


FULL: Final = Sizes(move_count=5, start_s=2.0, settle_s=3.0, check_intervals_s=(1, 10))
QUICK: Final = Sizes(move_count=1, start_s=0.2, settle_s=0.0, check_intervals_s=(1,))
NODES: Final = ("node1", "node2")
POLL_S: Final = 0.05
LOOKUP_S_MAX: Final = 1.0
JOB: Final = "web"
TASK: Final = """
import os, socket, sys, time
time.sleep(float(sys.argv[1]))
listener = socket.create_server(("127.0.0.1", int(os.environ["NOMAD_PORT_http"])))
while True:
    with listener.accept()[0] as connection:
        connection.recv(4096)
        connection.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\n" + os.environb[b"NODE_ID"])
"""


def measure_moves(report: Report, rounds: Rounds) -> None:
    sizes = QUICK if rounds.is_quick else FULL
    for interval_s in sizes.check_intervals_s:
        play = partial(_play, sizes, interval_s, rounds.limit_s)
        measure_in_rounds(report, rounds, play)


def _play(
    sizes: Sizes, interval_s: int, limit_s: float, cluster: BenchCluster
) -> Round:
    def read(path: str) -> Any:
        return json.loads(cluster.get(path))

    cluster.use_default_ttls()
    cluster.open_rpc()
    cluster.start()
    gaps_s = {}
    with _running_nodes(cluster) as dns_ports:
        for _ in _polls(limit_s, "ready nodes"):
            if [one["Status"] for one in read("/v1/nodes")] == ["ready"] * len(NODES):
                break
        cluster.send(put("/v1/jobs", Job=_job(sizes, interval_s)))
        for number in range(1, sizes.move_count + 1):
            for _ in _polls(limit_s, "a healthy instance"):
                if _is_settled(read(f"/v1/job/{JOB}/allocations")):
                    break
            time.sleep(sizes.settle_s)  # let the previous move's timers run out
            gaps_s[str(number)] = _move(cluster, dns_ports, limit_s)
    gaps_s["median"] = median(gaps_s.values())
    title = f"a check every {interval_s} s: without service in a move"
    return {
        f"moves_{interval_s}s_{name}": Measured(f"{title} ({name})", gap_s, "s")
        for name, gap_s in gaps_s.items()
    }


@contextmanager
def _running_nodes(cluster: BenchCluster) -> Iterator[list[int]]:
    """Run the agents during the block, and yield each node's DNS port."""
    with ExitStack() as stack:
        dns_ports = []
        server = None
        for name in NODES:
            if isinstance(cluster, NomadCluster):
                folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
                consul = stack.enter_context(running_consul(folder, name, server))
                server = server or consul
                dns_port = consul.dns_port
                agent = running_agent(cluster, is_nomad=True, consul_url=consul.url)
            else:
                (dns_port,) = take_free_ports(1, for_udp=True)
                flags = (f"-name={name}", f"-dns=127.0.0.1:{dns_port}")
                agent = running_agent(cluster, *flags, is_nomad=False)
            stack.enter_context(agent)
            dns_ports.append(dns_port)
        yield dns_ports


def _is_settled(allocations: Sequence[dict[str, Any]]) -> bool:
    live = [one for one in allocations if one["ClientStatus"] != "complete"]
    if len(live) != 1:
        return False
    return bool((live[0]["DeploymentStatus"] or {}).get("Healthy"))


def _move(cluster: BenchCluster, dns_ports: Sequence[int], limit_s: float) -> float:
    """Drain the instance's node, then make it eligible; return the seconds without service."""
    ports = itertools.cycle(dns_ports)
    answers = (_visit(next(ports)) for _ in _polls(limit_s, "the service's answer"))
    node_ids = filter(None, answers)
    old_id = next(node_ids)
    answered_s = time.monotonic()
    path = f"/v1/node/{old_id}/drain"
    # Keep calling the service meanwhile, or the drain request would count as part of the gap.
    with ThreadPoolExecutor(1) as pool:
        drain = put(path, DrainSpec={"Deadline": 3600 * NANOSECONDS})
        draining = pool.submit(cluster.send, drain)
        while next(node_ids) == old_id:
            answered_s = time.monotonic()
        gap_s = time.monotonic() - answered_s
        draining.result()
    cluster.send(put(path, DrainSpec=None, MarkEligible=True))
    return gap_s


def _visit(dns_port: int) -> str:
    """Look the service up and call it; return the answering node's id, or "" after a failure."""
    question = message.make_query(f"{JOB}.service.consul", "SRV")
    try:
        records = query.udp(question, "127.0.0.1", LOOKUP_S_MAX, dns_port).answer
        if not records:
            return ""
        address = f"127.0.0.1:{records[0][0].port}"
        with answer_to(Request("GET", "/"), address) as answer:
            return answer.read().decode()
    except OSError, HTTPException, exception.Timeout:
        return ""


def _polls(limit_s: float, awaited: str) -> Iterator[None]:
    """Yield every `POLL_S`; raises `ClusterError` after the limit."""
    end_s = time.monotonic() + limit_s
    while time.monotonic() < end_s:
        yield
        time.sleep(POLL_S)
    raise ClusterError(f"waited {limit_s:g} s for {awaited}")


def _job(sizes: Sizes, interval_s: int) -> dict[str, object]:
    check = {
        "Type": "http",
        "Path": "/",
        "Interval": interval_s * NANOSECONDS,
        "Timeout": 10 * NANOSECONDS,
    }
    arguments = ["-S", "-c", TASK, str(sizes.start_s)]
    task = {
        "Name": JOB,
        "Driver": "raw_exec",
        "Config": {"command": sys.executable, "args": arguments},
        "Env": {"NODE_ID": "${node.unique.id}"},
    }
    group = {
        "Name": JOB,
        "Networks": [{"DynamicPorts": [{"Label": "http"}]}],
        "Services": [{"Name": JOB, "PortLabel": "http", "Checks": [check]}],
        "Update": {"MinHealthyTime": NANOSECONDS},
        "Migrate": {"MinHealthyTime": NANOSECONDS},
        "Tasks": [task],
    }
    return {"ID": JOB, "TaskGroups": [group]}
