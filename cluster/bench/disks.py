"""The benchmark `disks`: how long a replacement waits for a disk with `migrate = true`.

Two real agents are drained in turn, each time with a new job whose task has filled its disk. The
figure is the time from the drain's request until the replacement's task runs, so it includes the
stop and the start, which the empty disk shows alone. The copy is then compared with the original.

Nomad is measured with its own servers and agents. Its agents send a tar stream straight to each
other.
"""

import json
import os
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple
from zlib import crc32

from cluster.bench.cluster import BenchCluster, put
from cluster.bench.idle_tasks import running_agent, wait_for
from cluster.bench.load import Request
from cluster.bench.nomad import NomadCluster
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from nodestate.local.ending import ClusterError
from nodestate.model.text import NANOSECONDS

MIB: Final = 1 << 20


class Disk(NamedTuple):
    """The files of a disk: each has `data_bytes` of random data, after a hole of `hole_bytes`."""

    title: str
    file_count: int = 1
    data_bytes: int = 1024
    hole_bytes: int = 0


QUICK: Final = {
    "empty": Disk("an empty disk", file_count=0),
    "file_small": Disk("a file of 30 MiB", data_bytes=30 * MIB),
    "files_small": Disk("1,000 files of 1 KiB", file_count=1000),
    "sparse_small": Disk("a sparse file of 100 MiB", hole_bytes=100 * MIB),
}
FULL: Final = QUICK | {
    "file_large": Disk("a file of 300 MiB", data_bytes=300 * MIB),
    "files_large": Disk("10,000 files of 1 KiB", file_count=10_000),
    "sparse_large": Disk("a sparse file of 1,000 MiB", hole_bytes=1000 * MIB),
}


def measure_disks(report: Report, rounds: Rounds) -> None:
    disks = QUICK if rounds.is_quick else FULL
    measure_in_rounds(report, rounds, partial(_play, disks))


def _play(disks: Mapping[str, Disk], cluster: BenchCluster) -> Round:
    def read(path: str) -> Any:
        return json.loads(cluster.get(path))

    def are_nodes_ready() -> bool:
        return [one["Status"] for one in read("/v1/nodes")] == ["ready", "ready"]

    def started(note: Path) -> Path:
        """Wait for a task's start; return its `local/`, and remove the note that it has left."""
        wait_for(note.exists, agent, "a task's start")
        local = Path(note.read_text("utf-8").strip())
        note.unlink()
        return local

    def move(name: str, disk: Disk, note: Path) -> float:
        def is_running() -> bool:
            return bool(read(path)[0]["ClientStatus"] == "running")

        path = f"/v1/job/{name}/allocations"
        cluster.send(put("/v1/jobs", Job=_job(name, note)))
        old = started(note)
        _fill(old, disk)
        written = _checksums(old)
        wait_for(is_running, agent, "a running allocation")
        drain = f"/v1/node/{read(path)[0]['NodeID']}/drain"

        began_s = time.monotonic()
        cluster.send(put(drain, DrainSpec={"Deadline": 3600 * NANOSECONDS}))
        new = started(note)
        took_s = time.monotonic() - began_s

        if new == old or _checksums(new) != written:
            raise ClusterError(f"{disk.title} has not arrived")
        cluster.send(put(drain, DrainSpec=None, MarkEligible=True))
        cluster.send(Request("DELETE", f"/v1/job/{name}"))
        return took_s

    cluster.use_default_ttls()
    cluster.open_rpc()
    cluster.start()
    is_nomad = isinstance(cluster, NomadCluster)
    with (
        TemporaryDirectory() as notes,
        running_agent(cluster, "-name=node1", is_nomad=is_nomad),
        running_agent(cluster, "-name=node2", is_nomad=is_nomad) as agent,
    ):
        wait_for(are_nodes_ready, agent, "ready nodes")
        return {
            f"disks_{name}": Measured(
                f"from a drain to the start, with {disk.title}",
                move(name, disk, Path(notes, name)),
                "s",
            )
            for name, disk in disks.items()
        }


def _fill(local: Path, disk: Disk) -> None:
    for number in range(disk.file_count):
        folder = local / str(number // 100)
        folder.mkdir(exist_ok=True)
        with (folder / str(number)).open("wb") as file:
            file.seek(disk.hole_bytes)
            for offset in range(0, disk.data_bytes, MIB):
                file.write(os.urandom(min(disk.data_bytes - offset, MIB)))
    os.sync()  # or the copy would wait for the original to be written


def _checksums(local: Path) -> dict[Path, int]:
    found = {}
    for path in local.glob("*/*"):
        checksum = 0
        with path.open("rb") as file:
            while data := file.read(MIB):
                checksum = crc32(data, checksum)
        found[path.relative_to(local)] = checksum
    return found


def _job(name: str, note: Path) -> dict[str, object]:
    script = f"echo $NOMAD_TASK_DIR >{note}.new; mv {note}.new {note}; exec sleep 3600"
    task = {
        "Name": "task",
        "Driver": "raw_exec",
        "Config": {"command": "/bin/sh", "args": ["-c", script]},
    }
    group = {
        "Name": "group",
        "EphemeralDisk": {"Migrate": True, "Sticky": True},
        "Update": {"MaxParallel": 0},
        "Migrate": {"MinHealthyTime": 0},
        "Tasks": [task],
    }
    return {"ID": name, "TaskGroups": [group]}
