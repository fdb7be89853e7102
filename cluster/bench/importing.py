"""The benchmark `import`: the time and memory of `operator import` for a large Nomad snapshot.

The snapshot is generated: the records of a real snapshot are repeated with new ids and ports.
"""

import io
import json
import os
import random
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterable, Iterator
from hashlib import file_digest, sha256
from pathlib import Path
from typing import Any, Final
from uuid import UUID

import msgpack

from cluster.bench.report import Report
from nodestate.local.ending import ClusterError
from nodestate.takeover.archive import META, STATE, SUMS, Archive

RECORDED: Final = Path(__file__).parents[2] / "tests/takeover/recorded/cluster.snap"
NODE_COUNTS: Final = (1_000, 10_000)
ALLOCATIONS_PER_JOB: Final = 20
"""The number of allocations of each job in the snapshot. Each job also has three versions,
evaluations and deployments. The snapshot has as many jobs as nodes."""
NODE, JOB, EVALUATION, ALLOCATION, SUMMARY, VERSION, DEPLOYMENT = 0, 1, 3, 4, 7, 9, 10
RSS_UNIT_BYTES: Final = 1 if sys.platform == "darwin" else 1024

NomadRecord = tuple[int, Any]
"""A record of a Nomad snapshot: its type and its value. Bytes that are not valid UTF-8 are escaped
as surrogates."""


def measure_import(report: Report, *, is_quick: bool) -> None:
    for node_count in NODE_COUNTS[:1] if is_quick else NODE_COUNTS:
        with tempfile.TemporaryDirectory(prefix="nodestate-import-") as name:
            path, config = Path(name, "fleet.snap"), Path(name, "server.toml")
            write_snapshot(path, map(encoded, fleet(node_count)))
            config.write_text(
                f'data_dir = {json.dumps(f"{name}/data")}\nrpc = "127.0.0.1:0"\n'
            )
            words = ["operator", "import", f"-config={config}", str(path)]
            began_s = time.monotonic()
            with subprocess.Popen(
                [sys.executable, "-m", "nodestate", *words], stdout=subprocess.DEVNULL
            ) as process:
                _, status, usage = os.wait4(process.pid, 0)
            took_s = time.monotonic() - began_s
        if status:
            raise ClusterError("the import failed")
        size = f"{node_count:,} nodes, {node_count * ALLOCATIONS_PER_JOB:,} allocations"
        for key, title, value, unit in (
            ("time", "time", took_s, "s"),
            ("cpu", "processor time", usage.ru_utime + usage.ru_stime, "s"),
            ("memory", "peak memory", usage.ru_maxrss * RSS_UNIT_BYTES / 2**20, "MB"),
        ):
            report.add(f"import_{key}", f"import of {size}: {title}", value, unit)


def fleet(node_count: int) -> Iterator[NomadRecord]:
    """Yield the records for `node_count` copies each of the recorded node and of the job `web`."""
    draw = random.Random(node_count)  # noqa: S311  no secrets

    def new_id() -> str:
        return str(UUID(int=draw.getrandbits(128)))

    recorded = read_records(RECORDED)
    node = next(one for kind, one in recorded if kind == NODE)
    of_job = [
        (kind, one) for kind, one in recorded if _is_of_web(one) and kind != ALLOCATION
    ]
    allocation = next(
        one
        for kind, one in recorded
        if kind == ALLOCATION and one["Name"] == "web.g[0]"
    )
    node_ids = [new_id() for _ in range(node_count)]
    for number, id_ in enumerate(node_ids):
        yield NODE, node | {"ID": id_, "SecretID": new_id(), "Name": f"node-{number}"}
    for number in range(node_count):
        job_id = f"web-{number}"
        for kind, one in of_job:
            if kind in (JOB, VERSION):
                yield kind, _renamed(one, job_id)
            elif kind == SUMMARY:
                yield kind, one | {"JobID": job_id}
            elif kind in (EVALUATION, DEPLOYMENT):
                yield kind, one | {"JobID": job_id, "ID": new_id()}
        shared = allocation | {
            "JobID": job_id,
            "Job": _renamed(allocation["Job"], job_id),
        }
        for place in range(ALLOCATIONS_PER_JOB):
            resources = json.dumps(allocation["AllocatedResources"])
            yield (
                ALLOCATION,
                shared
                | {
                    "ID": new_id(),
                    "Name": f"{job_id}.g[{place}]",
                    "NodeID": node_ids[(number + place) % node_count],
                    "AllocatedResources": json.loads(
                        resources.replace("22279", str(20_000 + place))
                    ),
                },
            )


def _is_of_web(record: Any) -> bool:
    return isinstance(record, dict) and "web" in (record.get("ID"), record.get("JobID"))


def _renamed(job: dict[str, Any], id_: str) -> dict[str, Any]:
    groups = [
        one | {"Count": ALLOCATIONS_PER_JOB, "Scaling": None}
        for one in job["TaskGroups"]
    ]
    return job | {"ID": id_, "Name": id_, "TaskGroups": groups}


def read_records(path: Path) -> list[NomadRecord]:
    with path.open("rb") as file:
        return [
            (kind, msgpack.unpackb(value, unicode_errors="surrogateescape"))
            for kind, value in Archive(file, lambda *_: None).records()
        ]


def encoded(record: NomadRecord) -> bytes:
    kind, value = record
    packed: bytes = msgpack.packb(
        value, use_bin_type=False, unicode_errors="surrogateescape"
    )
    return bytes([kind]) + packed


def write_snapshot(path: Path, records: Iterable[bytes], index: int = 1_000) -> None:
    """Write encoded records to `path`, as a snapshot archive in Nomad's format."""
    with (
        tempfile.TemporaryFile() as state,
        tarfile.open(path, "w:gz", compresslevel=6) as archive,
    ):
        state.write(msgpack.packb({}))
        state.writelines(records)
        byte_count = state.tell()
        state.seek(0)
        meta = json.dumps({"Version": 1, "Index": index, "Size": byte_count}).encode()
        sums = (
            f"{sha256(meta).hexdigest()}  {META}\n"
            f"{file_digest(state, 'sha256').hexdigest()}  {STATE}\n"
        ).encode()
        for name, file in (
            (META, io.BytesIO(meta)),
            (STATE, state),
            (SUMS, io.BytesIO(sums)),
        ):
            member = tarfile.TarInfo(name)
            member.size = file.seek(0, os.SEEK_END)
            file.seek(0)
            archive.addfile(member, file)
