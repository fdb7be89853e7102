"""Snapshot files: their format, the store that writes and loads them, uploads, event history.

A file gets its name only once it is synced and every byte has been read back from the disk
and verified. An error before that leaves the older snapshots as they were.

A state is encoded and loaded on the event loop, in slices; compressing, checking, writing and
reading are done by the disk's thread.

The format:

    magic, format, length of the header, its CRC-32, the header
    length of the frame, its CRC-32, the frame: pieces of the state, compressed together
    ... more frames ...
    zero instead of a length, number of frames, length of the file, SHA-256 of all before

The header can be read alone. The rest counts only once the footer has been checked.
"""

import gc
import hashlib
import re
import struct
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from hashlib import sha256
from typing import Final
from zlib import crc32

import msgspec
import structlog
import zstandard

from nodestate.clock import Clock, Pace
from nodestate.errors import JournalError, RequestError, SnapshotError
from nodestate.event_buffer import EventBuffer, Recorded, decode_entry, encode_entry
from nodestate.fsm.snapshot import StateLoader, encode_pieces
from nodestate.fsm.state import State
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.job import JOB_COUNT_MAX
from nodestate.ports import Disk, SavedSnapshot, StagedFile, UploadedSnapshot

FORMAT: Final = 1
FRAME_BYTES_MAX: Final = 256 << 20
"""The most that one frame may take up, compressed and not."""
OWN_FRAME_BYTES_MAX: Final = 2 << 30
"""The same, uncompressed, for the cluster's own files: earlier releases wrote frames of any
size, and a server that cannot read its snapshot does not start."""
HEADER_BYTES_MAX: Final = 1 << 20

MAGIC: Final = b"nodesnap"
_PREAMBLE: Final = struct.Struct("<8sIII")
_FRAME: Final = struct.Struct("<II")
_END: Final = struct.Struct("<IQQ")
_SHA_BYTES: Final = hashlib.sha256().digest_size
_FOOTER_BYTES: Final = _END.size + _SHA_BYTES
_NAME: Final = re.compile(r"snapshot-(\d{20})-(\d+)\.snap", re.ASCII)
# The fastest level: snapshots are written while requests need the processor.
_LEVEL: Final = 1

PREAMBLE_BYTES: Final = _PREAMBLE.size
OPENING_BYTES_MAX: Final = PREAMBLE_BYTES + HEADER_BYTES_MAX
"""Reading this many bytes always includes the whole header."""

NEWER: Final = "it was written by a newer version of nodestate"


class SnapshotMeta(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot's header: the last entry that it covers, and the members at that entry.

    `configuration` is opaque here; entry `configuration_index` set it.
    """

    index: int
    term: int
    configuration: bytes = b""
    configuration_index: int = 0
    cluster_id: str = ""


_META: Final = msgpack_decoder(SnapshotMeta)
_PIECES: Final = msgpack_decoder(list[bytes])


def snapshot_name(index: int, term: int) -> str:
    """Return the name of the file; names sort as indexes do."""
    return f"snapshot-{index:020d}-{term}.snap"


def parse_name(name: str) -> tuple[int, int] | None:
    """Return the index and the term in a file's name, `None` if it is no snapshot's."""
    match = _NAME.fullmatch(name)
    return None if match is None else (int(match[1]), int(match[2]))


def encode_opening(meta: SnapshotMeta) -> bytes:
    """Return the preamble and the header."""
    header = MSGPACK.encode(meta)
    assert len(header) <= HEADER_BYTES_MAX
    return _PREAMBLE.pack(MAGIC, FORMAT, len(header), crc32(header)) + header


def decode_opening(content: bytes) -> SnapshotMeta:
    """Return what the header says, from `OPENING_BYTES_MAX` of a file or all of it."""
    if len(content) < PREAMBLE_BYTES:
        raise SnapshotError(f"it ends at byte {len(content)}, in its preamble")
    length = _check_preamble(content)
    header = content[PREAMBLE_BYTES : PREAMBLE_BYTES + length]
    if len(header) < length:
        raise SnapshotError(f"it ends at byte {len(content)}, in its header")
    return _decode_header(header, content)


class SnapshotEncoder:
    """Makes the bytes of one file, in order; each method may run on another thread."""

    def __init__(self) -> None:
        self.byte_count = 0
        self._sha256 = hashlib.sha256()
        self._frame_count = 0
        self._compressor = zstandard.ZstdCompressor(level=_LEVEL)

    def opening(self, meta: SnapshotMeta) -> bytes:
        """Return the beginning of the file."""
        return self._counted(encode_opening(meta))

    def frame(self, pieces: Sequence[bytes]) -> bytes:
        """Return the next frame."""
        payload = self._compressor.compress(MSGPACK.encode(pieces))
        self._frame_count += 1
        return self._counted(_FRAME.pack(len(payload), crc32(payload)) + payload)

    def footer(self) -> bytes:
        """Return the end of the file."""
        total = self.byte_count + _FOOTER_BYTES
        end = self._counted(_END.pack(0, self._frame_count, total))
        self.byte_count = total
        return end + self._sha256.digest()

    def _counted(self, data: bytes) -> bytes:
        self._sha256.update(data)
        self.byte_count += len(data)
        return data


class SnapshotScanner:
    """Reads a file in slices of any size, and checks every byte of it.

    After a `SnapshotError` nothing of the file may be used.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._sha256 = hashlib.sha256()
        self._position = 0
        self._frame_count = 0
        self._meta: SnapshotMeta | None = None
        self._is_over = False

    def feed(self, data: bytes) -> list[bytes]:
        """Return the payloads of the frames that this completes, for `decode_frame`."""
        self._buffer += data
        if self._meta is None and not self._take_opening():
            return []
        payloads: list[bytes] = []
        if not self._is_over:
            while (payload := self._take_frame()) is not None:
                payloads.append(payload)
        if self._is_over and self._buffer:
            raise SnapshotError(f"it goes on behind its end, at byte {self._position}")
        return payloads

    def finish(self) -> SnapshotMeta:
        """Return the header; `SnapshotError` if the end of the file is missing."""
        if self._meta is None or not self._is_over:
            end = self._position + len(self._buffer)
            raise SnapshotError(f"it ends too early, at byte {end}")
        return self._meta

    def _take_opening(self) -> bool:
        if len(self._buffer) < PREAMBLE_BYTES:
            return False
        length = _check_preamble(self._buffer)
        if len(self._buffer) < PREAMBLE_BYTES + length:
            return False
        opening = self._take(PREAMBLE_BYTES + length)
        self._meta = _decode_header(opening[PREAMBLE_BYTES:], opening)
        return True

    def _take_frame(self) -> bytes | None:
        """Return a frame's payload, `None` if there is none yet or the end is reached."""
        if len(self._buffer) < _FRAME.size:
            return None
        length, checksum = _FRAME.unpack_from(self._buffer)
        if length == 0:
            self._take_footer()
            return None
        if length > FRAME_BYTES_MAX:
            raise SnapshotError(f"a frame of {length} bytes at byte {self._position}")
        if len(self._buffer) < _FRAME.size + length:
            return None
        position = self._position
        payload = self._take(_FRAME.size + length)[_FRAME.size :]
        _check_sum(payload, checksum, f"the frame at byte {position}")
        self._frame_count += 1
        return payload

    def _take_footer(self) -> None:
        if len(self._buffer) < _FOOTER_BYTES:
            return
        _, frame_count, byte_count = _END.unpack(self._take(_END.size))
        expected = self._sha256.digest()
        found = self._take(_SHA_BYTES)
        if (frame_count, byte_count) != (self._frame_count, self._position):
            raise SnapshotError(
                f"it has {self._frame_count} frames and {self._position} bytes,"
                f" expected {frame_count} and {byte_count}"
            )
        if found != expected:
            raise SnapshotError(
                f"its SHA-256 is {expected.hex()}, expected {found.hex()}"
            )
        self._is_over = True

    def _take(self, length: int) -> bytes:
        data = bytes(memoryview(self._buffer)[:length])
        del self._buffer[:length]
        self._sha256.update(data)
        self._position += length
        return data


def decode_frame(payload: bytes, *, bytes_max: int = FRAME_BYTES_MAX) -> list[bytes]:
    """Return the pieces of the state that a frame holds."""
    try:
        length = zstandard.frame_content_size(payload)
        if not 0 <= length <= bytes_max:
            raise SnapshotError(f"a frame that unfolds to {length} bytes")
        return _PIECES.decode(zstandard.ZstdDecompressor().decompress(payload))
    except (zstandard.ZstdError, msgspec.MsgspecError) as error:
        raise SnapshotError(f"a frame cannot be read: {error}") from error


def _check_preamble(content: bytes | bytearray) -> int:
    """Return the length of the header."""
    magic, version, length, _ = _PREAMBLE.unpack_from(content)
    if magic != MAGIC:
        raise SnapshotError("it does not begin as a snapshot does")
    if version > FORMAT:
        raise SnapshotError(f"{NEWER}: it has format {version}, known is {FORMAT}")
    if version < 1 or length > HEADER_BYTES_MAX:
        raise SnapshotError(f"format {version} with a header of {length} bytes")
    return int(length)


def _decode_header(header: bytes, opening: bytes) -> SnapshotMeta:
    *_, checksum = _PREAMBLE.unpack_from(opening)
    _check_sum(header, checksum, "its header")
    try:
        return _META.decode(header)
    except (msgspec.MsgspecError, ValueError) as error:
        raise SnapshotError(f"its header cannot be read: {error}") from error


def _check_sum(content: bytes, expected: int, what: str) -> None:
    found = crc32(content)
    if found != expected:
        raise SnapshotError(f"{what} has checksum {found:08x}, expected {expected:08x}")


SLICE_PIECES_MAX: Final = 8
"""How many pieces are encoded or loaded before other tasks may run."""
FRAME_BYTES: Final = 256 << 10
"""How much of a state is compressed at once."""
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
    """A snapshot that is durable here."""

    byte_count: int
    name: str


class SnapshotStore:
    """The snapshots of one server. What fails is a `SnapshotError` or a `JournalError`."""

    def __init__(self, disk: Disk, clock: Clock) -> None:
        """`disk` must be locked."""
        self._disk = disk
        self._clock = clock
        self._names = sorted(filter(parse_name, disk.names()), key=_order)
        self._infos: dict[str, SnapshotInfo] = {}
        self.state_bytes = 0
        """The uncompressed size of the state that was last written or loaded."""

    def newest(self) -> SnapshotInfo | None:
        """Return the newest snapshot, `None` if there is none.

        Raises if its header cannot be read. An older one cannot take its place, since the
        log may begin after the newest.
        """
        return self._info_of(self._names[-1]) if self._names else None

    async def write(self, meta: SnapshotMeta, state: State) -> SnapshotInfo:
        """Return once it is durable and verified; `state` must not change meanwhile."""
        name = snapshot_name(meta.index, meta.term)
        if name in self._names:
            # It has the same content, and may be being sent to a peer.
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
            scanner = SnapshotScanner()
            loader = StateLoader()
            for payload in scanner.feed(content):
                for piece in decode_frame(payload, bytes_max=OWN_FRAME_BYTES_MAX):
                    loader.feed(piece)
            _check_identity(scanner.finish(), info)
            return self._loaded(loader)

    def receive(self, index: int, term: int, byte_count: int) -> "Receiving":
        """Begin to receive a snapshot; `SnapshotError` if it is too large."""
        name = snapshot_name(index, term)
        if byte_count > SNAPSHOT_BYTES_MAX:
            raise SnapshotError(
                f"{name} has {byte_count} bytes, at most {SNAPSHOT_BYTES_MAX} are taken"
            )
        staged = self._disk.stage_file(name)

        async def seal() -> tuple[SnapshotInfo, State]:
            await staged.sync()
            # Load it before it gets its name: a restart has to load what has one, and a
            # snapshot that only a newer version can read must not stop this server.
            with _naming(name, NOT_KEPT):
                meta, state = await self._scan_and_load(
                    staged.read, SnapshotMeta(index=index, term=term)
                )
            return await self._keep(staged, meta, byte_count), state

        return Receiving(staged, byte_count, seal)

    async def read_piece(
        self, info: SnapshotInfo | SavedSnapshot, offset: int, length: int
    ) -> bytes:
        """Return a part of its file; `SnapshotError` if that has been removed."""
        if info.name not in self._names:
            raise SnapshotError(f"{info.name} is gone: newer ones have taken its place")
        try:
            return await self._disk.read_piece(info.name, offset, length)
        except JournalError as error:
            raise SnapshotError(str(error)) from error

    async def prune(self, keep: int = KEPT) -> None:
        """Remove all but the newest `keep`, at least one."""
        for name in self._names[: -max(keep, 1)]:
            await self._disk.discard_file(name)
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
        self.state_bytes = state_bytes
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
        """Give a verified file its name."""
        await staged.finish()
        info = _info(meta, byte_count)
        if info.name not in self._names:
            self._names.append(info.name)
            self._names.sort(key=_order)
        self._infos[info.name] = info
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
            return meta, self._loaded(loader)

    def _loaded(self, loader: StateLoader) -> State:
        state = loader.finish()
        self.state_bytes = loader.byte_count
        if len(state.nodes) >= FROZEN_NODES_MIN:
            # Otherwise the next garbage collection would walk all of it in one pause.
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
        file = self._disk.open_file(name)
        try:
            meta = decode_opening(file.read(0, OPENING_BYTES_MAX))
            byte_count = file.size()
        finally:
            file.close()
        info = _info(meta, byte_count)
        if info.name != name:
            raise SnapshotError(
                f"it is the one of entry {meta.index}, term {meta.term}"
            )
        return info


async def release(state: State, clock: Clock) -> None:
    """Free a large state in slices: at once it would block the event loop.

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


@contextmanager
def _naming(name: str, consequence: str) -> Iterator[None]:
    """Add the file's name, and what follows from the error, to its text."""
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
"""Restored jobs get higher versions later, which must still fit into 63 bits."""
STACK_SPARED: Final = 400
"""Stack frames held back while validating, since applying decodes deeper in the stack."""


class DiskUpload:
    """`ports.SnapshotUpload`: a snapshot that an operator sends, to be restored.

    Its file is never taken for a snapshot of the log, and is removed by `close` or the next
    start.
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
            _with_less_stack(partial(self._loader.feed, piece))

    async def _pieces_in(self, scanner: SnapshotScanner, data: bytes) -> list[bytes]:
        pieces: list[bytes] = []
        for payload in await self._disk.compute(partial(scanner.feed, data)):
            pieces += await self._disk.compute(partial(decode_frame, payload))
        return pieces


def find_misfit(state: State) -> str:
    """Return why a state cannot be restored though it can be read, or ""."""
    if not state.node_secrets.keys() <= state.nodes.keys():
        return "it has the secret of a node that it does not have"
    for job in (*state.jobs.values(), *state.job_versions.values()):
        if job.version >= VERSION_MAX:
            return f"job {job.id!r} has version {job.version}"
        if sum(group.count for group in job.task_groups) > JOB_COUNT_MAX:
            return f"job {job.id!r} has more than {JOB_COUNT_MAX} allocations"
    return ""


def _with_less_stack(
    work: Callable[[], object], frame_count: int = STACK_SPARED
) -> None:
    if frame_count:
        _with_less_stack(work, frame_count - 1)
    else:
        work()


@contextmanager
def _naming_upload() -> Iterator[None]:
    """Raise `RequestError` for a bad file, and `SnapshotError` for a failed disk."""
    try:
        yield
    except SnapshotError as error:
        raise RequestError(f"the snapshot cannot be restored: {error}") from error
    except JournalError as error:
        raise SnapshotError(str(error)) from error


EVENT_FILE_NAME: Final = "events"
FILE_BYTES_MAX: Final = 32 << 20
"""How much of the event history is written, before compression; the newest entries."""


class _Head(msgspec.Struct, frozen=True, kw_only=True):
    """The first piece: no event after this index is missing."""

    missing_index: int


_HEAD: Final = msgpack_decoder(_Head)


class EventFile:
    """The event history on disk, so that event streams can resume after a restart.

    Entries after a snapshot are applied again at a start, which brings their events back.
    Those of earlier entries are written to this file before each snapshot. It has the format
    of a snapshot, with an entry's events for a piece. If it is missing, damaged or older than
    the snapshot, the server starts all the same, and consumers are told of the gap.
    """

    def __init__(
        self,
        disk: Disk,
        clock: Clock,
        history: EventBuffer,
        logger: structlog.stdlib.BoundLogger,
    ) -> None:
        self._disk = disk
        self._clock = clock
        self._history = history
        self._logger = logger

    async def save(self, meta: SnapshotMeta) -> None:
        """Write the events up to a snapshot; a failure is only logged."""
        try:
            await self._write(meta)
        except JournalError as error:
            self._logger.warning("event history not written", error=str(error))

    async def _write(self, meta: SnapshotMeta) -> None:
        pieces = await self._encoded(meta.index)
        staged = self._disk.stage_file(EVENT_FILE_NAME)
        encoder = SnapshotEncoder()
        try:
            await staged.append(
                encoder.opening(
                    SnapshotMeta(
                        index=meta.index, term=meta.term, cluster_id=meta.cluster_id
                    )
                )
            )
            for group in _groups(pieces):
                frame = await self._disk.compute(partial(encoder.frame, group))
                await staged.append(frame)
            await staged.append(encoder.footer())
            await staged.finish()
        except BaseException:
            staged.abandon()
            raise

    async def _encoded(self, index: int) -> list[bytes]:
        """Return the head, and as many of the newest entries up to `index` as fit."""
        missing_index = min(self._history.missing_index, index)
        pace = Pace(self._clock)
        pieces: list[bytes] = []
        byte_count = 0
        for entry in reversed(self._history.up_to(index)):
            piece = encode_entry(entry)
            byte_count += len(piece)
            if byte_count > FILE_BYTES_MAX:
                missing_index = entry.index
                break
            pieces.append(piece)
            await pace.pause_if_due()
        pieces.append(MSGPACK.encode(_Head(missing_index=missing_index)))
        pieces.reverse()
        return pieces

    def load_now(self, snapshot: SnapshotMeta) -> None:
        """Restore the history up to a snapshot, blocking the event loop: for the start."""
        try:
            found = self._read(snapshot)
        except (JournalError, SnapshotError, msgspec.MsgspecError) as error:
            self._logger.warning("event history lost", error=str(error))
            found = None
        if found is None:
            self._history.skip_to(snapshot.index)
            return
        missing_index, entries = found
        self._history.restore(
            entries, missing_index=missing_index, up_to_index=snapshot.index
        )

    def _read(self, snapshot: SnapshotMeta) -> tuple[int, list[Recorded]] | None:
        """Return the history in the file, `None` if it ends before the snapshot."""
        content = self._disk.read_file(EVENT_FILE_NAME)
        if content is None:
            return None
        scanner = SnapshotScanner()
        pieces = [
            piece
            for payload in scanner.feed(content)
            for piece in decode_frame(payload)
        ]
        meta = scanner.finish()
        if meta.cluster_id != snapshot.cluster_id or meta.index < snapshot.index:
            return None
        if not pieces:
            raise SnapshotError("it has no head")
        head = _HEAD.decode(pieces[0])
        return head.missing_index, [decode_entry(piece) for piece in pieces[1:]]


def _groups(pieces: list[bytes]) -> list[list[bytes]]:
    """Divide the pieces into frames."""
    groups: list[list[bytes]] = [[]]
    byte_count = 0
    for piece in pieces:
        if byte_count >= FRAME_BYTES:
            groups.append([])
            byte_count = 0
        groups[-1].append(piece)
        byte_count += len(piece)
    return groups
