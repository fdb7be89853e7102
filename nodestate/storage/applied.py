"""The file `applied`, which marks the last entry that this server may have shown to a client.

After a restart the server must not answer from an older state. So the mark is written before new
state can be read. It goes into a memory-mapped page, which takes no system call and no sync. Such a
page survives a crash of the process, but not a crash of the machine. The mark therefore includes
the machine's boot id, and is exact only during that boot, or if the server synced it when it
stopped.

Syncing each mark would not protect against a power cut: a server whose disk hangs goes on applying
what the other servers commit.
"""

import struct
import zlib
from typing import Final, NamedTuple

import structlog

from nodestate.errors import JournalError
from nodestate.ports import Disk, MappedFile

log = structlog.get_logger(__name__)

APPLIED_FILE: Final = "applied"
_MARK: Final = struct.Struct("<16sQQ")
"""The layout of the mark: boot id, index and term. It is followed by a checksum of these fields and
of the directory's incarnation."""
_CHECKSUM: Final = struct.Struct("<I")
_SYNCED: Final = bytes(16)
"""Stored in place of the boot id when the server has stopped and synced the mark."""


class AppliedMark(NamedTuple):
    """The index and term of a committed entry that this server has applied.

    If `is_exact`, the server has shown no later entry to a client.
    """

    at_index: int
    term: int
    is_exact: bool


class AppliedFile:
    """Keeps the mark of the last applied entry in the file `applied`, while the server runs.

    `found` is the mark that earlier runs left in the file, or `None`.
    """

    def __init__(self, disk: Disk, incarnation: str) -> None:
        self._disk = disk
        self._boot_id = disk.boot_id()
        self._seed = _seed_of(incarnation)
        content = disk.read_file(APPLIED_FILE) or b""
        self.found = found = decode_mark(content, incarnation, self._boot_id)
        self._exact: tuple[int, int] | None = None
        blank = bytes(_MARK.size + _CHECKSUM.size)
        wanted = blank if found is None else content
        if found is not None and found.is_exact:
            # From here on a power cut must not leave a mark that says it was synced.
            self._exact = found.at_index, found.term
            wanted = _encode(self._seed, self._boot_id, *self._exact)
        if wanted != content:
            disk.replace_file(APPLIED_FILE, wanted)
        self._mapped: MappedFile | None = None
        try:
            self._mapped = disk.map_file(APPLIED_FILE)
        except JournalError as error:
            # Not every file system can map files. Then only `close` leaves a mark.
            log.warning("applied index is kept only at a shutdown", error=str(error))
            disk.replace_file(APPLIED_FILE, blank)

    def record(self, index: int, term: int) -> None:
        """Mark an entry as applied; call only if no later state was ever shown to a client."""
        self._exact = index, term
        if self._mapped is not None:
            self._mapped.write(_encode(self._seed, self._boot_id, index, term))

    def close(self) -> None:
        """Make the mark durable. The caller must not show clients any later state afterwards."""
        if self._mapped is not None:
            self._mapped.close()
            self._mapped = None
        if self._exact is None:
            return
        try:
            self._disk.replace_file(
                APPLIED_FILE, _encode(self._seed, _SYNCED, *self._exact)
            )
        except JournalError as error:
            # The mark stays as the death of the process would have left it.
            log.warning("applied index not synced", error=str(error))


def decode_mark(
    content: bytes, incarnation: str, this_boot_id: bytes = b""
) -> AppliedMark | None:
    """Return the mark in the file's content, `None` if there is no valid one."""
    if len(content) != _MARK.size + _CHECKSUM.size:
        return None
    boot_id, index, term = _MARK.unpack_from(content)
    if content != _encode(_seed_of(incarnation), boot_id, index, term):
        return None
    return AppliedMark(index, term, is_exact=boot_id in (this_boot_id, _SYNCED))


def _seed_of(incarnation: str) -> int:
    # A file that is left over from another data directory fails its checksum.
    return zlib.crc32(incarnation.encode())


def _encode(seed: int, boot_id: bytes, index: int, term: int) -> bytes:
    mark = _MARK.pack(boot_id, index, term)
    return mark + _CHECKSUM.pack(zlib.crc32(mark, seed))
