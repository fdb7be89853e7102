"""Compares the data of a local cluster's servers at one index, by a snapshot of each.

The servers' own digests would not do: they come only at every `digest_entries`-th entry.
"""

import asyncio
from collections.abc import Mapping
from hashlib import sha256
from http import HTTPStatus
from typing import Final, NamedTuple

import aiohttp
from aiohttp.http import HttpProcessingError

from nodestate.errors import SnapshotError
from nodestate.local.breaking import inject
from nodestate.local.cluster import LocalCluster
from nodestate.local.ending import ClusterError
from nodestate.local.faults import SLOW_DISK, ServerFault
from nodestate.local.healing import heal
from nodestate.local.probe import open_session
from nodestate.local.processes import ServerFiles
from nodestate.storage.snapshot_format import SnapshotScanner, decode_frame

TRIES_MAX: Final = 20
SNAPSHOT_S_MAX: Final = 120.0
STEP_S: Final = 0.5
"""The time between two steps of a log that is slowed down for the comparison."""
SLOWED_S_MAX: Final = 30.0
"""When `up` ends that slowness, in case this process is killed."""


class NoTokenError(ClusterError):
    """The servers hand out snapshots only for a management token, and there is none."""


class Replica(NamedTuple):
    """A digest of one server's data after the entry `applied_index`."""

    applied_index: int
    digest: bytes


def compare_data(cluster: LocalCluster, token: str) -> int:
    """Return an index at which all servers have equal data; call this only without faults.

    Raises `ClusterError` if their data differs, or cannot be compared.
    """
    is_slowed = False
    try:
        for _ in range(TRIES_MAX):
            replicas = asyncio.run(_ask_all(cluster, token))
            if len({one.applied_index for one in replicas.values()}) == 1:
                return _equal_index(replicas)
            # Under steady writes, the servers may never be asked between the same two entries. On
            # slow disks, the log stands still for most of the time.
            is_slowed = True
            for name in cluster.names:
                inject(cluster, ServerFault(SLOW_DISK, name, by_s=STEP_S), SLOWED_S_MAX)
    finally:
        if is_slowed:
            heal(cluster)
    raise ClusterError(
        f"cannot compare the servers' data: in {TRIES_MAX} tries, they were never at one index"
    )


def _equal_index(replicas: Mapping[str, Replica]) -> int:
    names_of: dict[Replica, list[str]] = {}
    for name, replica in replicas.items():
        names_of.setdefault(replica, []).append(name)
    index = next(iter(names_of)).applied_index
    if len(names_of) > 1:
        groups = [" and ".join(one) for one in sorted(names_of.values(), key=len)]
        raise ClusterError(
            f"the servers do not agree: at entry {index}, the data of {groups[0]} differs "
            f"from that of {', and from that of '.join(groups[1:])}"
        )
    return index


async def _ask_all(cluster: LocalCluster, token: str) -> dict[str, Replica]:
    async with open_session(token) as session:
        replicas = await asyncio.gather(*(_ask(session, x) for x in cluster.servers))
    return dict(zip(cluster.names, replicas, strict=True))


async def _ask(session: aiohttp.ClientSession, files: ServerFiles) -> Replica:
    url = f"{files.url}/v1/operator/snapshot?all_keys=false"
    failure = f"cannot compare the servers' data: {files.name} gives no snapshot"
    scanner, digest = SnapshotScanner(), sha256()
    try:
        timeout = aiohttp.ClientTimeout(total=SNAPSHOT_S_MAX)
        async with session.get(url, timeout=timeout) as answer:
            if answer.status == HTTPStatus.FORBIDDEN:
                raise NoTokenError
            if answer.status != HTTPStatus.OK:
                raise ClusterError(f"{failure}: {await answer.text()}")
            # Hash only the state's pieces: the file's header and frames may differ by server.
            async for received in answer.content.iter_any():
                for frame in scanner.feed(received):
                    digest.update(b"".join(decode_frame(frame)))
        return Replica(scanner.finish().index, digest.digest())
    except (
        aiohttp.ClientError,
        HttpProcessingError,
        TimeoutError,
        SnapshotError,
    ) as error:
        raise ClusterError(f"{failure}: {error!r}") from error
