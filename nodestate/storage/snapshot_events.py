"""Saves the newest events in a file beside the snapshots, so that they survive a restart."""

from functools import partial
from typing import Final

import msgspec
import structlog

from nodestate.clock import Clock, Pace
from nodestate.errors import JournalError, SnapshotError
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.ports import Disk
from nodestate.storage.snapshot_format import (
    FRAME_BYTES,
    SnapshotEncoder,
    SnapshotMeta,
    SnapshotScanner,
    decode_frame,
)
from nodestate.watches.event_buffer import (
    EventBuffer,
    Recorded,
    decode_entry,
    encode_entry,
)

EVENT_FILE_NAME: Final = "events"
FILE_BYTES_MAX: Final = 32 << 20
"""The maximum number of bytes of events that are written, before compression.

The newest are kept.
"""


class _Head(msgspec.Struct, frozen=True, kw_only=True):
    """The first piece of the file. No event after `missing_index` is missing from the file."""

    missing_index: int


_HEAD: Final = msgpack_decoder(_Head)


class EventFile:
    """The event history on disk, so that event streams can resume after a restart.

    At a start, the entries after the snapshot are applied again, which brings their events back.
    The events of earlier entries are written to this file before each snapshot. The file has the
    format of a snapshot, in which each piece holds one entry's events. If the file is missing,
    damaged or older than the snapshot, the server still starts, and consumers are told of the gap.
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
        """Return the file's pieces: the head, then the newest entries up to `index` that fit."""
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
        """Restore the event history up to a snapshot, blocking the event loop; for start-up."""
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
        """Return the file's `missing_index` and its entries.

        Returns `None` if the file is missing, is another cluster's, or ends before the snapshot.
        """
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
    """Divide the pieces into groups of about `FRAME_BYTES`, one group for each frame."""
    groups: list[list[bytes]] = [[]]
    byte_count = 0
    for piece in pieces:
        if byte_count >= FRAME_BYTES:
            groups.append([])
            byte_count = 0
        groups[-1].append(piece)
        byte_count += len(piece)
    return groups
