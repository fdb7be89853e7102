"""The steps of the benchmark `inventory` that measure its commands, against three servers.

- `lists` imports a CSV sheet into a new cluster, imports it again, and exports it. Time and memory
  are those of the whole command, and so include Python's start.
- `probe` runs `node probe` twice over a tenth of the nodes, with 1,024 file descriptors. Two ports
  of this process stand in for the machines. Every tenth machine has the port whose accept queue is
  full, so it does not answer. A third run pings as many loopback addresses, of which every tenth
  does not answer either.
- `outages` lets a hundredth of the nodes fail and return a hundred times. After the tenth and the
  last time, it reads all outages from a follower. It then reads the outage summary of two clusters,
  with a hundredth and with a tenth of the nodes, in which each node has had ten outages.
"""

import asyncio
import json
import re
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from ipaddress import IPv4Address
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from cluster.bench import slices
from cluster.bench.cluster import BenchCluster, laid_out_cluster, put
from cluster.bench.nomad import is_in_box
from cluster.bench.report import Report
from nodestate.local.probe import ask_standing, open_session

GROWTH: Final = 10
FILES_MAX: Final = 1024
READS: Final = 3
BATCH_NODES: Final = 1000
LOOPBACK: Final = "127.0.0.1"
_IMPORT: Final = "node register -external -ttl 1h -file -"
# The peak that `wait4` gives would include this process's memory at the time of the fork.
_MEASURED: Final = f"""
import resource, sys
from nodestate.cli.main import main
resource.setrlimit(resource.RLIMIT_NOFILE, ({FILES_MAX}, {FILES_MAX}))
code = main(sys.argv[1:])
print(open("/proc/self/status").read().split("VmHWM:")[1].split()[0], file=sys.stderr)
sys.exit(code)
"""


class _Ran(NamedTuple):
    seconds: float
    memory_mib: float
    output: str


def _run(cluster: BenchCluster, line: str, typed: str = "") -> _Ran:
    words = [
        sys.executable,
        "-c",
        _MEASURED,
        *line.split(),
        f"-address={cluster.address()}",
    ]
    began_s = time.monotonic()
    ran = subprocess.run(
        words, input=typed, capture_output=True, text=True, check=False
    )
    took_s = time.monotonic() - began_s
    assert ran.returncode == 0, ran.stderr
    return _Ran(took_s, int(ran.stderr.split()[-1]) / 1024, ran.stdout)


def _sheet(headings: str, rows: Iterable[str]) -> str:
    lines = (f"machine-{number:06},{row}" for number, row in enumerate(rows))
    return "\n".join([f"Name,{headings}", *lines])


async def last_index(cluster: BenchCluster) -> int:
    """Return the index of the log's last entry, even if that entry changed nothing."""
    await cluster.find_leader()
    async with open_session() as session:
        standing = await ask_standing(session, cluster.leader.files.url)
    assert standing.last_index, "the leader did not answer"
    return standing.last_index


def measure_lists(report: Report, nodes: int) -> None:
    few = nodes // GROWTH
    small = _import_and_export(few)
    for step, large in _import_and_export(nodes).items():
        name = f"inventory_{step.replace(' ', '_')}"
        title = f"{step}: {nodes:,} rows"
        for kind, unit, cost, small_cost in (
            ("time", "s", large.seconds, small[step].seconds),
            ("memory", "MiB", large.memory_mib, small[step].memory_mib),
        ):
            report.add(f"{name}_{kind}", f"{title}, {kind}", cost, unit)
            report.add(
                f"{name}_{kind}_growth",
                f"{title} / {few:,}, {kind}",
                cost / small_cost,
                "x",
            )


def _import_and_export(count: int) -> dict[str, _Ran]:
    first = IPv4Address("127.1.0.1")
    rows = (f"{first + n}/8,r{n // 40},role{n % 7},SN{n}" for n in range(count))
    sheet = _sheet("IP Address,Rack,Role,Serial Number", rows)
    with laid_out_cluster() as cluster:
        cluster.start()
        runs = {
            "import": _run(cluster, _IMPORT, sheet),
            "unchanged import": _run(cluster, _IMPORT, sheet),
            "export": _run(cluster, "node status -out csv"),
        }
    assert runs["unchanged import"].output.count(" unchanged: ") == count
    assert runs["export"].output.count("\n") == count + 1
    return runs


@contextmanager
def _ports() -> Iterator[tuple[int, int]]:
    """Yield two ports: one that accepts connections, and one that never answers."""
    with (
        socket.create_server((LOOPBACK, 0), backlog=4096) as living,
        socket.create_server((LOOPBACK, 0), backlog=0) as silent,
        socket.create_connection(silent.getsockname()),
    ):

        def accept() -> None:
            with suppress(OSError):
                while True:
                    living.accept()[0].close()

        threading.Thread(target=accept, daemon=True).start()
        yield living.getsockname()[1], silent.getsockname()[1]
        living.shutdown(socket.SHUT_RDWR)


def measure_probe(report: Report, nodes: int) -> None:
    count = nodes // GROWTH
    with _ports() as (living, silent), laid_out_cluster() as cluster:
        cluster.start()
        rows = (f"{LOOPBACK},{'' if n % 10 else silent}" for n in range(count))
        _run(cluster, _IMPORT, _sheet("IP,Probe Port", rows))
        first = _run(cluster, f"node probe -port {living}")
        index = asyncio.run(last_index(cluster))
        second = _run(cluster, f"node probe -port {living}")
        entry_count = asyncio.run(last_index(cluster)) - index
    told = first.output + second.output
    assert told.count(f"is down: port {silent}:") == len(range(0, count, 10))
    title = f"a pass over {count:,} machines"
    report.add("inventory_probe_time", f"{title}: time", first.seconds, "s")
    report.add("inventory_probe_memory", f"{title}: memory", first.memory_mib, "MiB")
    wronged_count = told.count(f"is down: port {living}:")
    report.add(
        "inventory_probe_wronged", f"{title}: living ones down", wronged_count, ""
    )
    report.add(
        "inventory_probe_entries", f"{title}: log entries, unchanged", entry_count, ""
    )
    _measure_pings(report, count)


def _measure_pings(report: Report, count: int) -> None:
    assert is_in_box(), "only the box's own sysctls and routes may change"
    Path("/proc/sys/net/ipv4/ping_group_range").write_text("0 0")
    living = IPv4Address("127.1.0.0")
    silent = IPv4Address("127.128.0.0")
    # The kernel sends no reply from an address whose route is not of the type `local`.
    route = f"ip route replace unicast {silent}/10 dev lo table local"
    subprocess.run(route.split(), check=True)
    addresses = [(living if n % 10 else silent) + n for n in range(count)]
    with laid_out_cluster() as cluster:
        cluster.start()
        _run(cluster, _IMPORT, _sheet("IP", map(str, addresses)))
        ran = _run(cluster, "node probe -ping")
    down = {*map(IPv4Address, re.findall(r"at (\S+) is down", ran.output))}
    dead = {*addresses[::10]}
    assert down >= dead, "a silent machine is not down"
    title = f"pings of {count:,} machines"
    report.add("inventory_ping_time", f"{title}: time", ran.seconds, "s")
    report.add("inventory_ping_memory", f"{title}: memory", ran.memory_mib, "MiB")
    report.add(
        "inventory_ping_wronged", f"{title}: living ones down", len(down - dead), ""
    )


def measure_outages(report: Report, nodes: int) -> None:
    names = [f"machine-{number}" for number in range(max(nodes // 100, 1))]
    times_s = {}
    turns_ms = [slices.NOTED_MS_MIN]
    with laid_out_cluster() as cluster:
        cluster.note_turns()
        cluster.start()
        _run(cluster, _IMPORT, "\n".join(names))
        turns = cluster.turn_paths[cluster.process("follower").files.name]
        for failure in range(1, GROWTH * GROWTH + 1):
            cluster.send(put("/v1/nodes/heartbeat", Down=names))
            cluster.send(put("/v1/nodes/heartbeat", Ready=names))
            if failure in {GROWTH, GROWTH * GROWTH}:
                cluster.index(role="follower")
                began_s = time.monotonic()
                count = failure * len(names)
                times_s[count] = median(_read_s(cluster, count) for _ in range(READS))
                turns_ms += slices.turns_ms(turns, began_s)
    (few, few_s), (many, many_s) = times_s.items()
    title = f"reading {many:,} outages"
    report.add("inventory_outages_time", title, many_s, "s")
    report.add("inventory_outages_growth", f"{title} / {few:,}", many_s / few_s, "x")
    report.add(
        "inventory_outages_turn", f"{title}: longest turn, at most", max(turns_ms), "ms"
    )
    small_s = _summary_s(len(names))
    large_s = _summary_s(GROWTH * len(names))
    title = f"a summary of {GROWTH * len(names):,} nodes and {many:,} outages"
    report.add("inventory_summary_time", title, large_s, "s")
    report.add("inventory_summary_growth", f"{title} / a tenth", large_s / small_s, "x")


def _summary_s(count: int) -> float:
    """Return the median time to read the outage summary of `count` nodes.

    Only the HTTP request is timed: the command's start-up would hide how the time grows.
    """
    names = [f"machine-{number}" for number in range(count)]
    times_s = []
    with laid_out_cluster() as cluster:
        cluster.start()
        _run(cluster, _IMPORT, "\n".join(names))
        for status in ["Down", "Ready"] * GROWTH:
            for start in range(0, count, BATCH_NODES):
                batch = {status: names[start : start + BATCH_NODES]}
                cluster.send(put("/v1/nodes/heartbeat", **batch))
        cluster.index(role="follower")
        for _ in range(READS):
            began_s = time.monotonic()
            body = cluster.get("/v1/nodes/outages/summary", "follower")
            times_s.append(time.monotonic() - began_s)
            rows = json.loads(body)["Nodes"]
            assert [one["Outages"] for one in rows] == [GROWTH] * count
    return median(times_s)


def _read_s(cluster: BenchCluster, count: int) -> float:
    began_s = time.monotonic()
    body = cluster.get("/v1/nodes/outages", "follower")
    took_s = time.monotonic() - began_s
    assert len(json.loads(body)["Outages"]) == count
    return took_s


STEPS: Final = {
    "lists": measure_lists,
    "probe": measure_probe,
    "outages": measure_outages,
}
