"""The files of templates and of commands: where they are, and using them, which blocks.

Tasks own these directories, and may swap any name for a link between two system calls; the
agent may be root. So a path is opened one name at a time, relative to the directory before
it, and no link is followed.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from secrets import token_hex
from typing import Final, NamedTuple

from nodestate.agents.host.launch import SHARED
from nodestate.agents.host.supervisor import Launch
from nodestate.errors import NodestateError, system_reason
from nodestate.portable import sync_all

FOLDER_MODE: Final = 0o755
_READ: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
_CREATE: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL


class TemplateFileError(NodestateError):
    """A source or a destination cannot be used."""


class Access(NamedTuple):
    """A file's permissions and owners; -1 stands for the agent's own."""

    mode: int
    user: int = -1
    group: int = -1


class TaskFile:
    """A file in the directory of a task, or in the one that an allocation's tasks share."""

    def __init__(self, task_directory: Path, path: str, role: str) -> None:
        """As in Nomad, a destination such as `/etc/x` is in the task's directory."""
        self._root = task_directory.parent
        whole = Path(os.path.normpath(task_directory / path))
        if role == "destination" and not whole.is_relative_to(self._root):
            whole = Path(os.path.normpath(task_directory / path.lstrip("/")))
        is_inside = whole.is_relative_to(self._root)
        self._names = whole.relative_to(self._root).parts if is_inside else ()
        self.name = "/".join(self._names)
        # The top directory holds the agent's own files, and the agent writes the logs.
        is_log = f"{self.name.casefold()}/".startswith(f"{SHARED}/logs/")
        if (
            len(self._names) < 2
            or self.name.startswith(".")
            or (is_log and role == "destination")
        ):
            raise TemplateFileError(f"template {role} path escapes alloc directory")

    def read(self, bytes_max: int) -> bytes:
        with self._in_folder("read") as folder:
            content, _ = self._read(folder, bytes_max + 1)
        if len(content) > bytes_max:
            raise TemplateFileError(f"{self.name} has over {bytes_max} bytes")
        return content

    def write(self, content: bytes, access: Access) -> bool:
        """Replace the file, whole or not at all; return whether its content was another."""
        with self._in_folder("write") as folder:
            is_same = False
            with suppress(OSError, TemplateFileError):
                found, status = self._read(folder, len(content) + 1)
                is_same = found == content
                if is_same and _has_access(status, access):
                    return False
            new = f".{token_hex(8)}.new"
            descriptor = os.open(new, _CREATE, 0o600, dir_fd=folder)
            try:
                with os.fdopen(descriptor, "wb") as file:
                    file.write(content)
                    file.flush()
                    os.fchown(descriptor, access.user, access.group)
                    os.fchmod(descriptor, access.mode)
                    sync_all(descriptor)
                os.replace(new, self._names[-1], src_dir_fd=folder, dst_dir_fd=folder)
            except BaseException:
                with suppress(OSError):
                    os.unlink(new, dir_fd=folder)
                raise
            return not is_same

    def make_executable(self) -> None:
        with (
            self._in_folder("run") as folder,
            self._opened(folder) as (descriptor, status),
        ):
            mode = stat.S_IMODE(status.st_mode)
            if executable(mode) != mode:
                os.fchmod(descriptor, executable(mode) & 0o777)

    def _read(self, folder: int, bytes_max: int) -> tuple[bytes, os.stat_result]:
        with (
            self._opened(folder) as (descriptor, status),
            os.fdopen(descriptor, "rb", closefd=False) as file,
        ):
            return file.read(bytes_max), status

    @contextmanager
    def _opened(self, folder: int) -> Iterator[tuple[int, os.stat_result]]:
        # Checked first, since opening a FIFO or a device has effects; and again afterwards,
        # since the task may have swapped the name meanwhile.
        self._check_plain(os.lstat(self._names[-1], dir_fd=folder))
        descriptor = os.open(self._names[-1], _READ, dir_fd=folder)
        try:
            self._check_plain(status := os.fstat(descriptor))
            yield descriptor, status
        finally:
            os.close(descriptor)

    def _check_plain(self, status: os.stat_result) -> None:
        # The other name of a hard link may be anywhere on the file system.
        if not stat.S_ISREG(status.st_mode) or status.st_nlink > 1:
            raise TemplateFileError(f"{self.name} is a link, or no regular file")

    @contextmanager
    def _in_folder(self, verb: str) -> Iterator[int]:
        """Open the file's folder; to write, create what is missing below the top."""
        try:
            folder = os.open(self._root, _READ | os.O_DIRECTORY)
            try:
                for depth, name in enumerate(self._names[:-1]):
                    is_new = verb == "write" and depth > 0 and _made(name, folder)
                    outer = folder
                    folder = os.open(name, _READ | os.O_DIRECTORY, dir_fd=outer)
                    os.close(outer)
                    if is_new:
                        os.fchmod(folder, FOLDER_MODE)  # whatever the umask
                yield folder
            finally:
                os.close(folder)
        except OSError as error:
            reason = system_reason(error)
            raise TemplateFileError(f"cannot {verb} {self.name}: {reason}") from None
        except (ValueError, OverflowError):
            raise TemplateFileError(
                f"cannot {verb} {self.name!a}: its name or owner is not valid on this node"
            ) from None


def executable(mode: int) -> int:
    """Let whoever may read a file run it too."""
    return mode | (mode & 0o444) >> 2


def command_files(launch: Launch) -> dict[str, TaskFile]:
    """Return the allocation's files that a command may mean, by path, in Nomad's order."""
    own, files = Path(launch["directory"]), {}
    for command in launch["command"][:1]:  # a container has none
        for path in (str(Path("local", command)), os.path.join(".", command)):  # noqa: PTH118  `Path` drops the dot
            with suppress(TemplateFileError):
                files[path] = TaskFile(own, path, "command")
    return files


def with_own_command(launch: Launch) -> Launch:
    """Prefer a file of the allocation to `PATH`; downloads and templates come without `x`."""
    for path, file in command_files(launch).items():
        with suppress(TemplateFileError):
            file.make_executable()
            return {**launch, "command": [path, *launch["command"][1:]]}
    return launch


def _made(name: str, folder: int) -> bool:
    try:
        os.mkdir(name, FOLDER_MODE, dir_fd=folder)
    except FileExistsError:
        return False
    return True


def _has_access(status: os.stat_result, access: Access) -> bool:
    return (
        stat.S_IMODE(status.st_mode) == access.mode
        and access.user in (-1, status.st_uid)
        and access.group in (-1, status.st_gid)
    )
