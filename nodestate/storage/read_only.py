"""Gives read-only access to a data directory, whose server may be running.

Nothing here takes the directory's lock: a killed server must be able to restart while a reader is
at work.
"""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

from nodestate.errors import JournalError, system_reason
from nodestate.system.portable import is_dir


class NoJournalError(JournalError):
    """There is no journal: the directory is gone, or has no segment file.

    A directory also has no segment before its server's first write.
    """


class OpenFile(Protocol):
    """A file that can still be read after its name was removed."""

    def size(self) -> int: ...

    def read(self, offset: int, length: int) -> bytes: ...

    def close(self) -> None: ...


class ReadableDirectory(Protocol):
    """The part of `ports.Disk` that reads. Each method raises `JournalError`."""

    def names(self) -> list[str]: ...

    def read_file(self, name: str) -> bytes | None:
        """Return the whole file, or `None` if there is none."""

    def open_file(self, name: str) -> OpenFile: ...


class ReadOnlyDirectory:
    """A data directory on the real disk, read without its lock; a `ReadableDirectory`.

    Files are opened by their paths, so a reader notices when the directory is created anew.
    """

    def __init__(self, path: Path) -> None:
        self._path = path

    def names(self) -> list[str]:
        with _reading(self._path):
            if not is_dir(self._path):
                reason = os.strerror(errno.ENOTDIR)
                raise NoJournalError(f"cannot read {self._path}: {reason}")
            return [one.name for one in self._path.iterdir()]

    def read_file(self, name: str) -> bytes | None:
        path = self._path / name
        with _reading(path), suppress(FileNotFoundError):
            return path.read_bytes()
        return None

    def open_file(self, name: str) -> _ReadOnlyFile:
        return _ReadOnlyFile(self._path / name)


class _ReadOnlyFile:
    def __init__(self, path: Path) -> None:
        self._path = path
        with _reading(path):
            self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def size(self) -> int:
        with _reading(self._path):
            return os.fstat(self._descriptor).st_size

    def read(self, offset: int, length: int) -> bytes:
        # One call is enough: it returns up to 2 GiB, and a segment has at most 1 GiB.
        with _reading(self._path):
            return os.pread(self._descriptor, length, offset)

    def close(self) -> None:
        os.close(self._descriptor)


@contextmanager
def _reading(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise JournalError(f"cannot read {path}: {system_reason(error)}") from error
