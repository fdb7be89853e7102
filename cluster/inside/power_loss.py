"""Simulates a power loss for real servers: records unsynced changes, and later undoes some.

A killed process loses nothing that it has written, since the kernel keeps the data. So before each
write the old bytes are saved in a shadow directory, until the next sync. A replaced or removed file
is kept until its directory is synced. After the kill a random part of these changes is undone, page
by page.

Removed journal segments are archived for good: the checkers need the whole log.
"""

import itertools
import os
import random
from pathlib import Path
from typing import Final

import msgspec

PAGE_BYTES: Final = 4096
_OLD: Final = ".old"
_NEW: Final = ".created"
_UNDO: Final = ".undo"


class Undo(msgspec.Struct, frozen=True, array_like=True):
    """The record that undoes one write: its offset and length, and the bytes that it overwrote."""

    offset: int
    length: int
    before: bytes


class Shadow:
    """A directory of records from which the unsynced changes of a data directory can be undone.

    Only the writer of a file adds to that file's records.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        path.mkdir(parents=True, exist_ok=True)
        # What a killed process had not synced is still unsynced when the next one
        # starts.
        self._unsynced = {
            notes.name.removesuffix(_UNDO) for notes in path.glob(f"*{_UNDO}")
        }

    def before_write(
        self, descriptor: int, name: str, offset: int, length: int
    ) -> None:
        """Save the bytes that a write is about to overwrite."""
        undo = Undo(offset, length, os.pread(descriptor, length, offset))
        encoded = msgspec.msgpack.encode(undo)
        with (self._path / f"{name}{_UNDO}").open("ab", buffering=0) as notes:
            notes.write(len(encoded).to_bytes(4, "big") + encoded)
        self._unsynced.add(name)

    def after_sync(self, name: str) -> None:
        """Drop a file's undo records, since its writes are durable now."""
        if name in self._unsynced:
            self._unsynced.discard(name)
            (self._path / f"{name}{_UNDO}").unlink(missing_ok=True)

    def rename(self, name: str, new_name: str) -> None:
        if name in self._unsynced:
            self._unsynced.discard(name)
            self._unsynced.add(new_name)
            notes = self._path / f"{name}{_UNDO}"
            notes.replace(self._path / f"{new_name}{_UNDO}")

    def before_replace(self, path: Path) -> None:
        """Keep a file that is about to be replaced, or record that there is none."""
        self.before_remove(path)
        if not path.exists():
            (self._path / f"{path.name}{_NEW}").touch()

    def before_remove(self, path: Path) -> None:
        """Keep a file that is about to be removed."""
        kept = self._path / f"{path.name}{_OLD}"
        kept.unlink(missing_ok=True)
        if path.exists():
            kept.hardlink_to(path)

    def archive(self, path: Path) -> None:
        """Keep a compacted journal segment for good, for the checkers."""
        if path.exists():
            kept = archive_of(self._path) / path.name
            kept.parent.mkdir(exist_ok=True)
            kept.unlink(missing_ok=True)
            kept.hardlink_to(path)

    def after_directory_sync(self) -> None:
        """Drop the undo records of renames and removals, which are durable now."""
        for suffix in (_OLD, _NEW):
            for kept in self._path.glob(f"*{suffix}"):
                kept.unlink(missing_ok=True)


def archive_of(shadow: Path) -> Path:
    """Return the directory of the journal segments that a server has removed."""
    return shadow.with_suffix(".archive")


def lose_power(data_dir: Path, shadow: Path, draw: random.Random) -> int:
    """Undo a random part of the unsynced changes, and return how many were undone.

    The server must be dead. All undo records are removed afterwards.
    """
    undone_count = 0
    for notes in sorted(shadow.glob(f"*{_UNDO}")):
        path = data_dir / notes.name.removesuffix(_UNDO)
        if path.exists():
            undone_count += _undo_writes(path, notes.read_bytes(), draw)
    for kept in sorted(shadow.glob(f"*{_OLD}")):
        if draw.random() < 0.5:
            kept.replace(data_dir / kept.name.removesuffix(_OLD))
            undone_count += 1
    for created in sorted(shadow.glob(f"*{_NEW}")):
        if draw.random() < 0.5:
            (data_dir / created.name.removesuffix(_NEW)).unlink(missing_ok=True)
            undone_count += 1
    for left in shadow.glob("*"):
        left.unlink(missing_ok=True)
    return undone_count


def _undo_writes(path: Path, notes: bytes, draw: random.Random) -> int:
    """Restore the old content of random pages, undoing the latest writes first."""
    writes: list[Undo] = []
    while len(notes) >= 4:
        length = int.from_bytes(notes[:4], "big")
        encoded, notes = notes[4 : 4 + length], notes[4 + length :]
        if len(encoded) == length:
            writes.append(msgspec.msgpack.decode(encoded, type=Undo))
    lost: dict[int, bool] = {}
    count = 0
    with path.open("r+b") as file:
        for write in reversed(writes):
            end = write.offset + write.length
            for start, stop in _pages(write.offset, end):
                # A page reaches the disk either completely or not at all.
                if not lost.setdefault(start // PAGE_BYTES, draw.random() < 0.5):
                    continue
                before = write.before[start - write.offset : stop - write.offset]
                file.seek(start)
                file.write(before + bytes(stop - start - len(before)))
                count += 1
    return count


def _pages(start: int, end: int) -> list[tuple[int, int]]:
    """Split a byte range at page boundaries."""
    cuts = [start]
    while cuts[-1] < end:
        cuts.append(min(end, (cuts[-1] // PAGE_BYTES + 1) * PAGE_BYTES))
    return list(itertools.pairwise(cuts))
