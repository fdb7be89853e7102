"""Writes, checks and prunes the scheduled backups in the backup directory.

Everything here blocks, so call it on a thread.

Other servers, other clusters and the operator may have files in the directory too. A file counts as
this server's backup only if both its name and its header match.
"""

import os
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from msgspec import MsgspecError

from nodestate.config.settings import ServerConfig
from nodestate.errors import SnapshotError
from nodestate.fsm.snapshot import filled_tables
from nodestate.interfaces import SavedSnapshot
from nodestate.storage.directory import DIRECTORY_MODE, FILE_MODE
from nodestate.storage.disk import STAGED_BYTES_UNSYNCED_MAX, UNFINISHED_SUFFIX
from nodestate.storage.snapshot_format import (
    OPENING_BYTES_MAX,
    OWN_FRAME_BYTES_MAX,
    KeyInserter,
    SnapshotScanner,
    decode_frame,
    decode_opening,
)
from nodestate.system.portable import (
    exists,
    forget_cached,
    sync_all,
    sync_data,
    sync_directory,
)

CLUSTER_ID_CHARACTERS: Final = 8
_TIME: Final = "%Y%m%dT%H%M%SZ"


class BackupFile(NamedTuple):
    """One backup file. Backups sort by log index first, since a clock may have been wrong."""

    at_index: int
    at_s: int
    byte_count: int
    path: Path
    is_sealed: bool = False
    modified_ns: int = 0


class BackupDirectory:
    """The backups that one server has written of one cluster, in the backup directory.

    Methods raise `OSError` and `SnapshotError`.
    """

    def __init__(self, config: ServerConfig, cluster_id: str) -> None:
        self._config = config
        self._cluster_id = cluster_id
        self._path = Path(config.backup_dir)
        self._prefix = f"backup-{config.name}-{cluster_id[:CLUSTER_ID_CHARACTERS]}-"
        name = re.escape(self._prefix) + r"([0-9]{8}T[0-9]{6}Z)-([0-9]+)\.snap"
        self._name = re.compile(name)
        self._unfinished = re.compile(rf"\.{name}{re.escape(UNFINISHED_SUFFIX)}")
        self.files: list[BackupFile] = []
        """Our undamaged backups as last seen, the oldest first. The list is replaced, never changed
        in place."""
        self.damaged: set[Path] = set()
        """Our damaged or unreadable backups. They are left for the operator, and do not count
        towards the number of backups that are kept."""
        self.tables: dict[BackupFile, set[str] | None] = {}
        """For each backup of the last scan, the tables with records in it; `None` if it is
        damaged."""
        self._unsynced: Path | None = None
        """A backup whose name may not be durable, because the directory's sync has not succeeded.
        It is not counted as a backup, since that would postpone the next attempt. Its file is kept
        until that attempt, in case the directory can never be synced."""
        self._is_parent_unsynced = False

    def scan(self) -> None:
        """Find our backups, and check every byte of those that are new or have changed."""
        try:
            found = self._list()
        except OSError:
            self.files = []
            raise
        known, tables = self.tables, {}
        for file in found:
            # A file that cannot be read now is tried again by the next scan.
            with suppress(OSError):
                tables[file] = known[file] if file in known else _verified_tables(file)
        self.tables = tables
        self.files = sorted(one for one in found if tables.get(one) is not None)
        self.damaged = {one.path for one in found if tables.get(one) is None}

    def _list(self) -> list[BackupFile]:
        """Return our backups, and remove the temporary files of interrupted backups."""
        # Do not create parent directories: they may be missing because a volume is not mounted.
        with suppress(FileExistsError):
            self._path.mkdir(DIRECTORY_MODE)
            self._is_parent_unsynced = True
            self._sync_parent()
        found = []
        for path in self._path.iterdir():
            if self._unfinished.fullmatch(path.name):
                path.unlink()
            elif path != self._unsynced and (file := self._ours(path)):
                found.append(file)
        return found

    def check_room(self) -> None:
        """Raise `SnapshotError` unless a backup can be written and there is room for it.

        The data directory needs room for the snapshot, and the backup directory for its copy.
        """
        if not os.access(self._path, os.W_OK):
            raise SnapshotError(f"{self._path} may not be written")
        expected_bytes = self.files[-1].byte_count if self.files else 0
        for path in (Path(self._config.data_dir), self._path):
            self._check_free(path, expected_bytes)

    def add(self, saved: SavedSnapshot, at_s: int, sealed_keys: bytes) -> None:
        """Copy a snapshot to a new backup, which gets its name once it is synced and verified."""
        when = datetime.fromtimestamp(at_s, UTC).strftime(_TIME)
        path = self._path / f"{self._prefix}{when}-{saved.index}.snap"
        if exists(path, follow_symlinks=False):
            raise SnapshotError(f"{path} is there already")
        self._check_free(self._path, saved.byte_count)
        unfinished = path.with_name(f".{path.name}{UNFINISHED_SUFFIX}")
        descriptor = os.open(unfinished, os.O_RDWR | os.O_CREAT | os.O_EXCL, FILE_MODE)
        try:
            # Compaction may remove the snapshot, which does no harm once its file is open.
            with (
                os.fdopen(descriptor, "r+b") as target,
                Path(self._config.data_dir, saved.name).open("rb") as source,
            ):
                self._write(target, with_sealed_keys(source, sealed_keys))
                byte_count = target.tell()
                _read_back(target)
            unfinished.rename(path)
        finally:
            unfinished.unlink(missing_ok=True)
        superseded, self._unsynced = self._unsynced, path
        if superseded is not None and superseded != path:
            superseded.unlink(missing_ok=True)
        sync_directory(self._path)
        if self._is_parent_unsynced:
            self._sync_parent()
        self._unsynced = None
        added = BackupFile(saved.index, at_s, byte_count, path, bool(sealed_keys))
        self.files = [*self.files, added]

    def prune(self, spare_count: int, *, keeps_sealed_before_s: int = 0) -> None:
        """Remove the oldest backups; call only after `add`.

        Backups with sealed keys from before `keeps_sealed_before_s` neither count nor are removed.
        """
        counted = [
            one
            for one in self.files
            if not (one.is_sealed and one.at_s < keeps_sealed_before_s)
        ]
        for file in counted[: -(self._config.backup_files_max + spare_count)]:
            file.path.unlink(missing_ok=True)
            self.files = [one for one in self.files if one != file]

    def _sync_parent(self) -> None:
        sync_directory(self._path.parent)
        self._is_parent_unsynced = False

    def _write(self, target: BinaryIO, slices: Iterator[bytes]) -> None:
        synced_bytes = 0
        for content in slices:
            # Check before each write: the journal and other programs use up space meanwhile.
            self._check_free(self._path, len(content))
            target.write(content)
            target.flush()
            if target.tell() - synced_bytes >= STAGED_BYTES_UNSYNCED_MAX:
                sync_data(target.fileno())
                synced_bytes = target.tell()
        sync_all(target.fileno())

    def _check_free(self, path: Path, wanted_bytes: int) -> None:
        free_bytes = shutil.disk_usage(path).free
        spared_bytes = self._config.backup_free_bytes_min
        if free_bytes - wanted_bytes < spared_bytes:
            raise SnapshotError(
                f"the disk of {path} has {free_bytes} bytes free: a backup must leave"
                f" {spared_bytes} (backup_free_bytes_min)"
            )

    def _ours(self, path: Path) -> BackupFile | None:
        match = self._name.fullmatch(path.name)
        if match is None or path.is_symlink() or not path.is_file():
            return None
        try:
            at = datetime.strptime(match[1], _TIME).replace(tzinfo=UTC)
            with path.open("rb") as file:
                meta = decode_opening(file.read(OPENING_BYTES_MAX))
                status = os.fstat(file.fileno())
        except ValueError, SnapshotError, OSError:
            return None
        if (meta.cluster_id, meta.index) != (self._cluster_id, int(match[2])):
            return None
        at_s = int(at.timestamp())
        is_sealed = bool(meta.sealed_keys)
        return BackupFile(
            meta.index, at_s, status.st_size, path, is_sealed, status.st_mtime_ns
        )


def _verified_tables(backup: BackupFile) -> set[str] | None:
    with suppress(SnapshotError, MsgspecError), backup.path.open("rb") as file:
        pieces = decode_frame(_read_back(file), bytes_max=OWN_FRAME_BYTES_MAX)
        return filled_tables(pieces[0])
    return None


def _slices(file: BinaryIO) -> Iterator[bytes]:
    while content := file.read(OPENING_BYTES_MAX):
        yield content


def with_sealed_keys(source: BinaryIO, sealed_keys: bytes) -> Iterator[bytes]:
    """Yield the bytes of the snapshot in `source`, with `sealed_keys` put into its header.

    If the source is damaged or incomplete, raises `SnapshotError` before the footer is yielded.
    """
    inserter = KeyInserter(sealed_keys)
    yield from map(inserter.feed, _slices(source))
    yield inserter.finish()


def _read_back(file: BinaryIO) -> bytes:
    """Verify the whole file from the disk, not the page cache, and return its first frame."""
    forget_cached(file.fileno())
    file.seek(0)
    scanner, first = SnapshotScanner(), b""
    try:
        for content in _slices(file):
            for payload in scanner.feed(content):
                first = first or payload
        scanner.finish()
    except SnapshotError as error:
        raise SnapshotError(f"the copy is damaged: {error}") from error
    return first
