"""An open directory. Its files are reached through its descriptor, never by their paths.

A path is not safe to use: somebody may move a data directory while its server runs, and put another
cluster's directory at the same path.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from nodestate.ports import DirectoryIdentity
from nodestate.storage.identity import IDENTITY_FILE, is_foreign
from nodestate.system.portable import list_directory, sync_all

FILE_MODE: Final = 0o600
DIRECTORY_MODE: Final = 0o700
FOREIGN: Final = "the directory now has another server's data"


class Directory:
    """An open directory, used through its descriptor. Methods raise `OSError`.

    `path` is where the directory was opened, and serves only for messages.

    If `owner` is set, no file is created, renamed or removed while the directory is foreign, which
    means that its identity file names another incarnation or cluster. The descriptor alone does not
    prevent that case: a mount point is emptied and filled again rather than moved.
    """

    def __init__(self, path: Path, owner: DirectoryIdentity | None = None) -> None:
        self.path = path
        self.owner = owner
        self._descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def is_at(self, path: Path) -> bool:
        return os.path.samestat(os.fstat(self._descriptor), path.stat())

    def is_foreign(self) -> bool:
        if self.owner is None:
            return False
        try:
            return is_foreign(self.read(IDENTITY_FILE), self.owner)
        except OSError:
            # Only a valid identity file proves that the directory is foreign. A bad sector must not
            # end all writing.
            return False

    def names(self) -> list[str]:
        return list_directory(self._descriptor)

    def read(self, name: str) -> bytes | None:
        """Return the whole file, or `None` if there is none."""
        try:
            descriptor = self.open(name, os.O_RDONLY)
        except FileNotFoundError:
            return None
        try:
            with os.fdopen(descriptor, "rb", buffering=0, closefd=False) as file:
                return file.readall()
        finally:
            os.close(descriptor)

    def open(self, name: str, flags: int) -> int:
        if flags & os.O_CREAT:
            self._refuse_if_foreign()
        return os.open(name, flags | os.O_CLOEXEC, FILE_MODE, dir_fd=self._descriptor)

    def rename(self, name: str, new_name: str) -> None:
        self._refuse_if_foreign()
        here = self._descriptor
        os.replace(name, new_name, src_dir_fd=here, dst_dir_fd=here)

    def remove(self, name: str) -> None:
        """Remove a file; harmless if there is none."""
        self._refuse_if_foreign()
        with suppress(FileNotFoundError):
            os.unlink(name, dir_fd=self._descriptor)

    def sync(self) -> None:
        sync_all(self._descriptor)

    def close(self) -> None:
        os.close(self._descriptor)

    def _refuse_if_foreign(self) -> None:
        if self.is_foreign():
            raise OSError(FOREIGN)
