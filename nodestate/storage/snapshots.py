"""Writes, receives and loads a server's snapshot files, and checks those that operators upload.

A file gets its name only once it is synced and every byte has been read back from the disk
and verified. An error before that leaves the older snapshots as they were.

A state is encoded and loaded on the event loop, in slices. Compressing, checking, writing and
reading are done on the disk's snapshot thread.
"""

import gc
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from hashlib import sha256
from typing import Final

import msgpack

from nodestate.clock import Clock, Pace
from nodestate.errors import JournalError, RequestError, SnapshotError
from nodestate.fsm.snapshot import StateLoader, encode_pieces
from nodestate.fsm.state import State
from nodestate.interfaces import SavedSnapshot, UploadedSnapshot
from nodestate.model.job import JOB_COUNT_MAX
from nodestate.ports import Disk, StagedFile
from nodestate.storage.snapshot_format import (
    FRAME_BYTES,
    OPENING_BYTES_MAX,
    OWN_FRAME_BYTES_MAX,
    SnapshotEncoder,
    SnapshotMeta,
    SnapshotScanner,
    decode_frame,
    decode_opening,
    parse_name,
    snapshot_name,
)

SLICE_PIECES_MAX: Final = 8
"""How many pieces are encoded or loaded before other tasks may run."""
READ_BYTES: Final = 1 << 20
SNAPSHOT_BYTES_MAX: Final = 16 << 30
"""The largest snapshot accepted from a peer."""
FROZEN_NODES_MIN: Final = 10_000
RELEASED_AT_ONCE: Final = 200
"""How many records are freed before other tasks may run."""
KEPT: Final = 2
NOT_KEPT: Final = "it is not kept"
ADVICE: Final = (
    "replace this server (remove it, and add one with an empty data directory), or, if a"
    " newer version wrote it, run that version"
)


class SnapshotInfo(SnapshotMeta, frozen=True, kw_only=True):
    """The header, size and file name of a snapshot that is durable on this server's disk."""

    byte_count: int
    name: str


class SnapshotStore:
    """The snapshot files of one server. Methods raise `SnapshotError` or `JournalError`."""

    def __init__(self, disk: Disk, clock: Clock) -> None:
        """`disk` must be locked."""
        self._disk = disk
        self._clock = clock
        self._names = sorted(filter(parse_name, disk.names()), key=_order)
        self._infos: dict[str, SnapshotInfo] = {}
        self._damaged: set[str] = set()
        self.state_bytes = 0
        """The uncompressed size of the state that was last written or loaded."""
        self.allocation_count = 0
        """The number of allocations in the state that was last written or loaded."""

    def newest(self) -> SnapshotInfo | None:
        """Return the newest snapshot, `None` if there is none.

        Raises if its header cannot be read. There is no fallback to an older snapshot, since the
        log may lack the entries between the two.
        """
        return self._info_of(self._names[-1]) if self._names else None

    def is_newest_damaged(self) -> bool:
        """Say whether `find_damage` has found the newest snapshot damaged."""
        return bool(self._names) and self._names[-1] in self._damaged

    async def find_damage(self) -> str:
        """Check every byte of the newest snapshot; describe new damage, or return ""."""
        info = self.newest()
        if info is None:
            return ""
        try:
            await self._scan(partial(self.read_piece, info), info)
        except SnapshotError as error:
            # The file may have been pruned or written again meanwhile.
            if self._infos.get(info.name) is info and info.name not in self._damaged:
                self._damaged.add(info.name)
                return f"{info.name}: {error}"
        return ""

    async def write(self, meta: SnapshotMeta, state: State) -> SnapshotInfo:
        """Write a snapshot of `state`, and return once the file is durable and verified.

        `state` must not change meanwhile.
        """
        name = snapshot_name(meta.index, meta.term)
        if name in self._names and name not in self._damaged:
            # The existing file has the same content, and a peer may be receiving it right now.
            return self._info_of(name)
        staged = self._disk.stage_file(name)
        try:
            byte_count = await self._append(staged, meta, state)
            await staged.sync()
            with _naming(name, NOT_KEPT):
                written = await self._scan(staged.read, meta, self._check_frame)
            return await self._keep(staged, written, byte_count)
        except BaseException:
            staged.abandon()
            raise

    async def load(self, info: SnapshotInfo) -> State:
        """Return the state in a snapshot, loaded in slices while other tasks run."""

        async def read(offset: int, length: int) -> bytes:
            return await self._disk.read_piece(info.name, offset, length)

        with _naming(info.name, ADVICE):
            _, state = await self._scan_and_load(read, info)
        return state

    def load_now(self, info: SnapshotInfo) -> State:
        """Like `load`, but blocking the event loop; for start-up."""
        with _naming(info.name, ADVICE), collector_off():
            content = self._disk.read_file(info.name)
            if content is None:
                raise SnapshotError("it is gone")
            return self._loaded(load_content(content, info))

    def receive(self, index: int, term: int, byte_count: int) -> Receiving:
        """Begin to receive a snapshot; `SnapshotError` if it is too large."""
        name = snapshot_name(index, term)
        if byte_count > SNAPSHOT_BYTES_MAX:
            raise SnapshotError(
                f"{name} has {byte_count} bytes, at most {SNAPSHOT_BYTES_MAX} are taken"
            )
        staged = self._disk.stage_file(name)

        async def seal() -> tuple[SnapshotInfo, State]:
            await staged.sync()
            # Load the snapshot before the file gets its name. A restart has to load the newest
            # named file, and a snapshot that only a newer version can read must not stop this
            # server.
            with _naming(name, NOT_KEPT):
                meta, state = await self._scan_and_load(
                    staged.read, SnapshotMeta(index=index, term=term)
                )
            return await self._keep(staged, meta, byte_count), state

        return Receiving(staged, byte_count, seal)

    async def read_piece(
        self, info: SnapshotInfo | SavedSnapshot, offset: int, length: int
    ) -> bytes:
        """Return a part of a snapshot's file; raises `SnapshotError` if the file was removed."""
        if info.name not in self._names:
            raise SnapshotError(f"{info.name} is gone: newer ones have taken its place")
        try:
            return await self._disk.read_piece(info.name, offset, length)
        except JournalError as error:
            raise SnapshotError(str(error)) from error

    async def prune(self, keep: int = KEPT) -> None:
        """Remove all snapshots but the newest `keep` undamaged ones.

        The newest snapshot always stays, even if it is damaged.
        """
        kept = [one for one in self._names if one not in self._damaged][-max(keep, 1) :]
        for name in [one for one in self._names[:-1] if one not in kept]:
            await self._disk.discard_file(name)
            self._damaged.discard(name)
            self._infos.pop(name, None)
            if name in self._names:
                self._names.remove(name)

    async def _append(
        self, staged: StagedFile, meta: SnapshotMeta, state: State
    ) -> int:
        """Write all of the file, and return its length."""
        encoder = SnapshotEncoder()
        pace = Pace(self._clock, steps_max=SLICE_PIECES_MAX)
        pieces: list[bytes] = []
        state_bytes = 0
        await staged.append(encoder.opening(meta))
        for piece in encode_pieces(state):
            if piece:
                pieces.append(piece)
                state_bytes += len(piece)
            if sum(map(len, pieces)) >= FRAME_BYTES:
                await self._append_frame(staged, encoder, pieces)
                pieces = []
            await pace.pause_if_due()
        if pieces:
            await self._append_frame(staged, encoder, pieces)
        await staged.append(encoder.footer())
        self.state_bytes, self.allocation_count = state_bytes, len(state.allocations)
        return encoder.byte_count

    async def _append_frame(
        self, staged: StagedFile, encoder: SnapshotEncoder, pieces: list[bytes]
    ) -> None:
        frame = await self._disk.compute(lambda: encoder.frame(pieces))
        await staged.append(frame)

    async def _check_frame(self, payload: bytes) -> None:
        """Raise now, and not at the next start, if a frame cannot be decoded."""
        await self._disk.compute(lambda: decode_frame(payload))

    async def _keep(
        self, staged: StagedFile, meta: SnapshotMeta, byte_count: int
    ) -> SnapshotInfo:
        """Rename a verified file to its final name, and add it to the store."""
        await staged.finish()
        info = _info(meta, byte_count)
        if info.name not in self._names:
            self._names.append(info.name)
            self._names.sort(key=_order)
        self._infos[info.name] = info
        self._damaged.discard(info.name)
        return info

    async def _scan_and_load(
        self, read: Callable[[int, int], Awaitable[bytes]], wanted: SnapshotMeta
    ) -> tuple[SnapshotMeta, State]:
        """Return the header and the state of a file, once all of it is checked."""
        loader = StateLoader()
        pace = Pace(self._clock, steps_max=SLICE_PIECES_MAX)

        async def use(payload: bytes) -> None:
            pieces = await self._disk.compute(
                lambda: decode_frame(payload, bytes_max=OWN_FRAME_BYTES_MAX)
            )
            for piece in pieces:
                loader.feed(piece)
                await pace.pause_if_due()

        with collector_off():
            meta = await self._scan(read, wanted, use)
            for _ in loader.sort_indexes():
                await pace.pause_if_due()
            return meta, self._loaded(loader)

    def _loaded(self, loader: StateLoader) -> State:
        state = loader.finish()
        self.state_bytes = loader.byte_count
        self.allocation_count = len(state.allocations)
        if len(state.nodes) >= FROZEN_NODES_MIN:
            # Otherwise the next garbage collection would walk the whole state in one pause.
            gc.freeze()
        return state

    async def _scan(
        self,
        read: Callable[[int, int], Awaitable[bytes]],
        wanted: SnapshotMeta,
        use: Callable[[bytes], Awaitable[None]] | None = None,
    ) -> SnapshotMeta:
        """Pass each frame of a file to `use`; return its header once all is checked."""
        scanner = SnapshotScanner()
        offset = 0
        while data := await read(offset, READ_BYTES):
            offset += len(data)
            for payload in await self._disk.compute(partial(scanner.feed, data)):
                if use is not None:
                    await use(payload)
        meta = scanner.finish()
        _check_identity(meta, wanted)
        return meta

    def _info_of(self, name: str) -> SnapshotInfo:
        info = self._infos.get(name)
        if info is None:
            with _naming(name, ADVICE):
                info = self._infos[name] = self._read_info(name)
        return info

    def _read_info(self, name: str) -> SnapshotInfo:
        with closing(self._disk.open_file(name)) as file:
            meta = decode_opening(file.read(0, OPENING_BYTES_MAX))
            byte_count = file.size()
        info = _info(meta, byte_count)
        if info.name != name:
            raise SnapshotError(
                f"it is the one of entry {meta.index}, term {meta.term}"
            )
        return info


def load_content(content: bytes, wanted: SnapshotMeta) -> StateLoader:
    """Check and load a whole file, which must be the `wanted` snapshot; raises `SnapshotError`."""
    scanner = SnapshotScanner()
    loader = StateLoader()
    for payload in scanner.feed(content):
        for piece in decode_frame(payload, bytes_max=OWN_FRAME_BYTES_MAX):
            loader.feed(piece)
    _check_identity(scanner.finish(), wanted)
    return loader


async def release(state: State, clock: Clock) -> None:
    """Free a large state in slices, since freeing it all at once would block the event loop.

    Nothing else may use `state` any more.
    """
    pace = Pace(clock, steps_max=SLICE_PIECES_MAX)
    for table in (state.nodes, state.allocations, state.evaluations):
        while table:
            for _ in range(min(RELEASED_AT_ONCE, len(table))):
                table.popitem()
            await pace.pause_if_due()


class Receiving:
    """A snapshot that is being received; it is not in the store before `finish`.

    After an error only `abandon` may be called.
    """

    def __init__(
        self,
        staged: StagedFile,
        byte_count: int,
        seal: Callable[[], Awaitable[tuple[SnapshotInfo, State]]],
    ) -> None:
        self._staged = staged
        self._byte_count = byte_count
        self._received_bytes = 0
        self._seal = seal

    async def add(self, offset: int, data: bytes) -> None:
        """Write the next bytes; `SnapshotError` if `offset` is not where they belong."""
        if offset != self._received_bytes:
            raise SnapshotError(
                f"bytes from {offset} on, where {self._received_bytes} comes next"
            )
        end = offset + len(data)
        if end > self._byte_count:
            raise SnapshotError(f"{end} bytes of {self._byte_count}")
        self._received_bytes = end
        await self._staged.append(data)

    async def finish(self) -> tuple[SnapshotInfo, State]:
        """Return the snapshot and its state, once it is verified, loaded and durable."""
        if self._received_bytes != self._byte_count:
            raise SnapshotError(f"{self._received_bytes} bytes of {self._byte_count}")
        return await self._seal()

    def abandon(self) -> None:
        """Remove the unfinished file; does nothing after `finish`."""
        self._staged.abandon()


def _info(meta: SnapshotMeta, byte_count: int) -> SnapshotInfo:
    return SnapshotInfo(
        index=meta.index,
        term=meta.term,
        configuration=meta.configuration,
        configuration_index=meta.configuration_index,
        cluster_id=meta.cluster_id,
        byte_count=byte_count,
        name=snapshot_name(meta.index, meta.term),
    )


def _order(name: str) -> tuple[int, int]:
    found = parse_name(name)
    assert found is not None
    return found


def _check_identity(meta: SnapshotMeta, wanted: SnapshotMeta) -> None:
    if (meta.index, meta.term) != (wanted.index, wanted.term):
        raise SnapshotError(f"it is the one of entry {meta.index}, term {meta.term}")
    if wanted.cluster_id and meta.cluster_id != wanted.cluster_id:
        raise SnapshotError(f"it is of another cluster, {meta.cluster_id}")


@contextmanager
def _naming(name: str, consequence: str) -> Iterator[None]:
    """Add the snapshot's name and `consequence` to a `SnapshotError` raised in the block."""
    try:
        yield
    except SnapshotError as error:
        raise SnapshotError(
            f"snapshot {name} cannot be used: {error}; {consequence}"
        ) from error


@contextmanager
def collector_off() -> Iterator[None]:
    """Pause garbage collection: it would walk the growing state again and again."""
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()


UPLOAD_NAME: Final = "restore.snap"
VERSION_MAX: Final = 1 << 62
"""The number that job versions in a restored snapshot must stay below.

Restored jobs get higher versions later, and those must still fit into 63 bits.
"""
UPLOAD_NESTING_MAX: Final = 512
"""The deepest nesting that every server can decode. Python's own limit depends on its version and
on the stack."""


class DiskUpload:
    """A snapshot that an operator uploads to restore it; implements `interfaces.SnapshotUpload`.

    The file is never mistaken for one of this server's own snapshots. `close` removes it, or else
    the server's next start does.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._staged = disk.stage_file(UPLOAD_NAME)
        self._scanner = SnapshotScanner()
        self._loader = StateLoader()
        self._sha256 = sha256()
        self._piece_bytes = 0

    async def add(self, data: bytes) -> None:
        """Write and check the next bytes, and load the pieces that they complete."""
        with _naming_upload():
            await self._staged.append(data)
            pieces = await self._pieces_in(self._scanner, data)
            await self._disk.compute(partial(self._take, pieces))

    async def finish(self) -> UploadedSnapshot:
        """Return what was uploaded; `RequestError` if it cannot be restored."""
        with _naming_upload():
            meta = self._scanner.finish()
            state = self._loader.finish()
            misfit = find_misfit(state)
            if misfit:
                raise SnapshotError(misfit)
        return UploadedSnapshot(
            index=meta.index,
            term=meta.term,
            byte_count=self._piece_bytes,
            sha256=self._sha256.digest(),
            cluster_id=meta.cluster_id,
            state=state,
            open_keys=meta.open_keys or b"",
        )

    async def pieces(self) -> AsyncIterator[bytes]:
        """Read the pieces back from the disk, checking them again."""
        scanner = SnapshotScanner()
        offset = 0
        with _naming_upload():
            while data := await self._staged.read(offset, READ_BYTES):
                offset += len(data)
                for piece in await self._pieces_in(scanner, data):
                    yield piece
            scanner.finish()

    def close(self) -> None:
        self._staged.abandon()

    def _take(self, pieces: list[bytes]) -> None:
        """Hash the pieces, and load them as every server will."""
        for piece in pieces:
            self._sha256.update(piece)
            self._piece_bytes += len(piece)
            self._loader.feed(piece)
            _check_nesting(piece)

    async def _pieces_in(self, scanner: SnapshotScanner, data: bytes) -> list[bytes]:
        pieces: list[bytes] = []
        for payload in await self._disk.compute(partial(scanner.feed, data)):
            pieces += await self._disk.compute(partial(decode_frame, payload))
        return pieces


def find_misfit(state: State) -> str:
    """Return why a state that was decoded successfully cannot be restored, or "" if it can."""
    if not state.node_secrets.keys() <= state.nodes.keys():
        return "it has the secret of a node that it does not have"
    for job in (*state.jobs.values(), *state.job_versions.values()):
        if job.version >= VERSION_MAX:
            return f"job {job.id!r} has version {job.version}"
        if sum(group.count for group in job.task_groups) > JOB_COUNT_MAX:
            return f"job {job.id!r} has more than {JOB_COUNT_MAX} allocations"
    return ""


def _check_nesting(piece: bytes) -> None:
    """Refuse a piece that is nested too deeply; a map counts as two levels."""
    try:
        level = [
            msgpack.unpackb(
                piece, raw=True, strict_map_key=False, object_pairs_hook=list
            )
        ]
    except ValueError:  # over msgpack's own limit; the loader has checked the format
        raise SnapshotError("a piece is nested too deeply") from None
    for _ in range(UPLOAD_NESTING_MAX):
        level = [x for one in level for x in one if type(x) in (list, tuple)]
        if not level:
            return
    raise SnapshotError("a piece is nested too deeply")


@contextmanager
def _naming_upload() -> Iterator[None]:
    """Raise `RequestError` for a bad file, and `SnapshotError` for a failed disk."""
    try:
        yield
    except SnapshotError as error:
        raise RequestError(f"the snapshot cannot be restored: {error}") from error
    except JournalError as error:
        raise SnapshotError(str(error)) from error
