"""Makes a copy of the imported snapshot, with which a cluster can go back to Nomad.

Nomad's own data will not do once agents have talked to nodestate's servers:

- Agents ignore every index that is not above the indexes that nodestate sent them. So the copy has
  a higher index, and so has each allocation in it. Agents then fetch all allocations at once, and
  kill those that the copy lacks.
- Agents report only changes, so Nomad would for ever show an allocation as running that has ended
  meanwhile. So the copy has each allocation's latest status, and an evaluation for each job that
  has lost an allocation.
"""

import tarfile
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator
from hashlib import sha256
from typing import BinaryIO, Final

import msgspec

from nodestate.errors import SnapshotError
from nodestate.model.allocation import CLIENT_TERMINAL, COMPLETE, PENDING, RUN, RUNNING
from nodestate.model.evaluation import EVAL_PENDING, Trigger
from nodestate.model.job import JobKey
from nodestate.model.node import ADOPTED, Record
from nodestate.model.settings import StateVersion
from nodestate.storage.snapshot_format import MAGIC
from nodestate.takeover.archive import META, STATE, SUMS, Archive
from nodestate.takeover.reading import INDEX_MARGIN, Imported
from nodestate.takeover.report import NODESTATE

UNKNOWN_INDEX_MARGIN: Final = 1000 * INDEX_MARGIN
"""How far the copy's index is above the snapshot's, if nodestate's latest index is unknown."""
OTHER_CLUSTER: Final = (
    "the cluster of the latest snapshot was not imported from this file"
)

_INDEX: Final = 2
_EVALUATION: Final = 3
_ALLOCATION: Final = 4
_SERVICE: Final = 21
"""These four constants are the type bytes of records in Nomad's snapshot."""
_ALLOCATIONS_TABLE: Final = "allocs"
_HEADER: Final = b"\x80"
_GZIP_WBITS: Final = 16 + zlib.MAX_WBITS
_encode: Final = msgspec.msgpack.encode


class _Job(Record, frozen=True, kw_only=True):
    type: str = ""
    priority: int = 0


class _Allocation(Record, frozen=True, kw_only=True):
    id: str = ""
    namespace: str = ""
    job_id: str = ""
    desired_status: str = RUN
    client_status: str = ""
    job: _Job | None = None


class _Service(Record, frozen=True, kw_only=True):
    alloc_id: str = ""


class _TableIndex(Record, frozen=True, kw_only=True):
    key: str = ""
    value: int = 0


class HandBack:
    """A copy of the imported snapshot of Nomad, updated so that Nomad can take the cluster back.

    `latest` is the newest snapshot of the nodestate cluster that was imported from `file`. Without
    `latest`, only the indexes are raised, and the allocations keep their old statuses.
    """

    def __init__(
        self, file: BinaryIO, latest: Imported | None, new_id: Callable[[], str]
    ) -> None:
        """Read Nomad's file; `SnapshotError` if it is unusable, or `latest` does not fit."""
        if file.read(len(MAGIC)) == MAGIC:
            raise SnapshotError("it is a snapshot of nodestate: give the one of Nomad")
        self._archive = Archive(file, lambda *_: None)
        self.index = self._archive.index + UNKNOWN_INDEX_MARGIN
        self.stopped_count = 0
        """How many allocations were live at the import, and are not now."""
        self.new_count = 0
        """How many live allocations were placed since the import."""
        self._statuses: dict[str, dict[str, str]] = {}  # by allocation
        self._evaluations: dict[JobKey, bytes] = {}
        if latest is not None:
            self.index = latest.index + latest.state.agent_index_offset
            self._compare(latest, new_id)
        self._size = sum(map(len, self._state()))

    def _compare(self, latest: Imported, new_id: Callable[[], str]) -> None:
        if latest.report.source != NODESTATE:
            raise SnapshotError("the latest snapshot is one of Nomad: give nodestate's")
        state, highest_index = latest.state, self._archive.index
        if any(
            ADOPTED in (one.attributes or ()) for one in state.ordinary_nodes.values()
        ):
            raise SnapshotError("the latest snapshot is one of a rehearsal")
        new = {one.id for one in state.allocations.values() if not one.is_terminal}
        for kind, encoded in self._archive.records():
            if kind == _INDEX:
                highest_index = max(highest_index, _decode(encoded, _TableIndex).value)
            if kind != _ALLOCATION:
                continue
            before = _decode(encoded, _Allocation)
            new.discard(before.id)
            now = state.allocations.get(before.id)
            if before.client_status in CLIENT_TERMINAL:
                continue
            if now is not None and not now.is_terminal:
                if (before.client_status, now.client_status) == (PENDING, RUNNING):
                    self._statuses[before.id] = {"ClientStatus": RUNNING}
                continue
            # A missing allocation has ended too, since only ended ones are garbage collected.
            self._statuses[before.id] = {
                "ClientStatus": now.client_status if now else COMPLETE,
                "DesiredStatus": now.desired_status if now else before.desired_status,
            }
            self.stopped_count += 1
            key = JobKey((before.namespace, before.job_id))
            if before.job is not None and key not in self._evaluations:
                self._evaluations[key] = self._evaluation(new_id(), before, before.job)
        self.new_count = len(new)
        # With the state of another cluster, every allocation would count as ended, and be killed.
        first_index = state.settings[StateVersion.kind].create_index
        if first_index != highest_index + INDEX_MARGIN:
            raise SnapshotError(OTHER_CLUSTER)

    def _evaluation(self, id_: str, ended: _Allocation, job: _Job) -> bytes:
        evaluation = {
            "ID": id_,
            "Namespace": ended.namespace,
            "JobID": ended.job_id,
            "Type": job.type,
            "Priority": job.priority,
            "TriggeredBy": Trigger.ALLOC_STOP,
            "Status": EVAL_PENDING,
            "CreateIndex": self.index,
            "ModifyIndex": self.index,
        }
        return bytes([_EVALUATION]) + _encode(evaluation)

    def _state(self) -> Iterator[bytes]:
        """Yield the new `state.bin`."""
        yield _HEADER
        for kind, encoded in self._archive.records():
            if edited := self._edited(kind, encoded):
                yield bytes([kind]) + edited
        yield from self._evaluations.values()

    def _edited(self, kind: int, encoded: bytes) -> bytes:
        """Return a record as the copy has it; empty if it is left out."""
        if kind == _ALLOCATION:
            statuses = self._statuses.get(_decode(encoded, _Allocation).id, {})
            indexes = {"AllocModifyIndex": self.index, "ModifyIndex": self.index}
            return _encode(
                _decode(encoded, dict[str, msgspec.Raw]) | indexes | statuses
            )
        if kind == _SERVICE:
            statuses = self._statuses.get(_decode(encoded, _Service).alloc_id, {})
            return b"" if statuses.get("ClientStatus") in CLIENT_TERMINAL else encoded
        if kind == _INDEX and _decode(encoded, _TableIndex).key == _ALLOCATIONS_TABLE:
            # A node without allocations is answered with the index of the table.
            return _encode(_TableIndex(key=_ALLOCATIONS_TABLE, value=self.index))
        return encoded

    def pieces(self) -> Iterator[bytes]:
        """Yield the copy, a gzipped tar."""
        zipper = zlib.compressobj(wbits=_GZIP_WBITS)
        yield from map(zipper.compress, self._tar())
        yield zipper.flush()

    def _tar(self) -> Iterator[bytes]:
        # `tarfile.open` will not do: Nomad refuses the padding that it adds.
        meta = msgspec.json.encode(
            {"Version": 1, "Index": self.index, "Term": 1, "Size": self._size}
        )
        sums = yield from _member(META, len(meta), [meta])
        sums += yield from _member(STATE, self._size, self._state())
        yield from _member(SUMS, len(sums), [sums])
        yield bytes(2 * tarfile.BLOCKSIZE)


def _member(
    name: str, size: int, pieces: Iterable[bytes]
) -> Generator[bytes, None, bytes]:
    """Yield a file of a tar, and return its line for `SHA256SUMS`."""
    header, digest = tarfile.TarInfo(name), sha256()
    header.size, header.mode = size, 0o600
    yield header.tobuf(tarfile.GNU_FORMAT)
    for piece in pieces:
        digest.update(piece)
        yield piece
    yield bytes(-size % tarfile.BLOCKSIZE)
    return f"{digest.hexdigest()}  {name}\n".encode()


def _decode[T](encoded: bytes, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(encoded, type=kind)
    except msgspec.MsgspecError, ValueError, RecursionError:
        raise SnapshotError("it has a record that is not as Nomad writes it") from None
