"""Reads files in an allocation's directory for remote callers, such as `alloc fs` and `logs`.

Every function blocks. Nothing stays open between calls: a stalled reader holds no descriptor, and
keeps no deleted log on the disk.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import Final

from nodestate.agents.host.tree import SECRETS, SHARED, Tree
from nodestate.errors import RpcError, system_reason
from nodestate.model.text import Timestamp
from nodestate.wire.agent_proxy import FileInfo

ENTRIES_MAX: Final = 20_000
"""The maximum number of entries in a directory listing. A larger directory is not listed."""
SNIFFED_BYTES: Final = 512
SHOWN_MAX: Final = 256
LOGS: Final = f"{SHARED}/logs"

_GO_KINDS: Final = {"l": "L", "s": "S", "b": "D", "c": "Dc"}


class MissingFileError(RpcError):
    """The requested file or directory does not exist."""


class AllocationFiles:
    """Read-only access to one allocation's directory.

    Failures are `RpcError`, and their texts reveal no path outside that directory.
    """

    def __init__(self, root: Path) -> None:
        self._root = root

    def entries(self, path: str) -> list[FileInfo]:
        with self._opened(path) as directory:
            names, found = _names_in(directory), []
            is_root = not _parts(path)
            for name in sorted(names):
                with suppress(FileNotFoundError):
                    if not (is_root and name.startswith(".")):
                        found.append(_describe(name, os.lstat(name, dir_fd=directory)))
            return found

    def describe(self, path: str) -> FileInfo:
        with self._opened(path) as file:
            status, kind = os.fstat(file), "application/octet-stream"
            if path.endswith(".json"):
                kind = "application/json"
            elif stat.S_ISREG(status.st_mode):
                is_text = b"\0" not in os.pread(file, SNIFFED_BYTES, 0)
                kind = "text/plain; charset=utf-8" if is_text else kind
            return _describe((self._root.name, *_parts(path))[-1], status, kind)

    def read(self, path: str, offset: int, bytes_max: int) -> tuple[bytes, int]:
        """Return bytes from `offset` on, and the size of the file."""
        with self._opened(path) as file:
            size = os.fstat(file).st_size
            return os.pread(file, bytes_max, min(offset, size)), size

    def log_sizes(self, stem: str) -> dict[int, int]:
        """Return the size of each log file `STEM.N` by N, the oldest first.

        The names are read before the sizes, so every size but the last is final.
        """
        with self._opened(LOGS) as directory:
            sizes = {}
            for name in _names_in(directory):
                before, _, digits = name.rpartition(".")
                if before == stem and digits.isdecimal() and digits == str(int(digits)):
                    with suppress(FileNotFoundError):
                        sizes[int(digits)] = os.lstat(name, dir_fd=directory).st_size
            return dict(sorted(sizes.items()))

    @contextmanager
    def _opened(self, path: str) -> Iterator[int]:
        parts, shown = _parts(path), path[:SHOWN_MAX]
        try:
            with Tree(self._root).opened(parts) as descriptor:
                yield descriptor
        except FileNotFoundError:
            raise MissingFileError(f"{shown}: no such file or directory") from None
        except OSError as error:
            raise RpcError(f"{shown}: {system_reason(error)}", 400) from None
        except ValueError:
            raise RpcError(f"{shown!a} cannot be a path on this node", 400) from None


def _parts(path: str) -> tuple[str, ...]:
    """Split a path into its components; raise `RpcError` if callers may not see the path."""
    parts = PurePosixPath(os.path.normpath(path.lstrip("/"))).parts
    match [one.casefold() for one in parts[:2]]:  # as some file systems do
        case ["..", *_]:
            raise RpcError("Path escapes the alloc directory", 400)
        case [first, *_] if first.startswith("."):  # the agent's own files
            raise MissingFileError(f"{path[:SHOWN_MAX]}: no such file or directory")
        case [_, second] if second == SECRETS and parts[0] != SHARED:
            raise RpcError(f"Reading secret file prohibited: {path[:SHOWN_MAX]}", 400)
        case _:
            return parts


def _names_in(directory: int) -> list[str]:
    with os.scandir(directory) as entries:
        names = [one.name for one in islice(entries, ENTRIES_MAX + 1)]
    if len(names) > ENTRIES_MAX:
        raise RpcError(f"the directory has over {ENTRIES_MAX} entries (ENTRIES_MAX)")
    return names


def _describe(name: str, status: os.stat_result, content_type: str = "") -> FileInfo:
    kind = stat.filemode(status.st_mode)[0]
    permissions = stat.filemode(stat.S_IFREG | status.st_mode & 0o777)[1:]
    return FileInfo(
        name=os.fsencode(name).decode(errors="replace"),
        is_dir=stat.S_ISDIR(status.st_mode),
        size=status.st_size,
        file_mode=_GO_KINDS.get(kind, kind) + permissions,
        # A task may set any modification time, but the wire format has a limited range.
        mod_time=Timestamp(min(max(status.st_mtime_ns, 1), 1 << 62)),
        content_type=content_type,
    )
