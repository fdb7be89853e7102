"""Locates, reads and writes the files of a task's templates and of its command.

The functions that use a file block.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final

from nodestate.agents.host.supervisor import Launch
from nodestate.agents.host.tree import Access, Tree, UnsafeEntryError, is_among_logs
from nodestate.errors import NodestateError, system_reason

_FOLDER: Final = Access(0o755)


class TemplateFileError(NodestateError):
    """A template's source or destination cannot be used."""


class TaskFile:
    """A file in the directory of a task, or in the one that an allocation's tasks share."""

    def __init__(
        self, task_directory: Path, path: str, role: str, folders: Access = _FOLDER
    ) -> None:
        """Resolve `path`. As in Nomad, a destination like `/etc/x` is in the task's directory."""
        root = task_directory.parent
        self._tree = Tree(root)
        self._folders = folders
        whole = Path(os.path.normpath(task_directory / path))
        if role == "destination" and not whole.is_relative_to(root):
            whole = Path(os.path.normpath(task_directory / path.lstrip("/")))
        is_inside = whole.is_relative_to(root)
        self._names = whole.relative_to(root).parts if is_inside else ()
        self.name = "/".join(self._names)
        # The top directory holds the agent's own files, and the agent writes the logs.
        if (
            len(self._names) < 2
            or self.name.startswith(".")
            or (is_among_logs(self._names) and role == "destination")
        ):
            raise TemplateFileError(f"template {role} path escapes alloc directory")

    def read(self, bytes_max: int) -> bytes:
        with self._trying_to("read"), self._opened() as file:
            content = file.read(bytes_max + 1)
        if len(content) > bytes_max:
            raise TemplateFileError(f"{self.name} has over {bytes_max} bytes")
        return content

    def write(self, content: bytes, access: Access) -> bool:
        """Replace the file, whole or not at all; return whether its content has changed."""
        # Missing folders are created, but not the directory of another task.
        with self._trying_to("write"), self._tree.directory(self._names[:1]):
            is_same = False
            with suppress(OSError, TemplateFileError), self._opened() as old:
                is_same = old.read(len(content) + 1) == content
                if is_same and _has_access(os.fstat(old.fileno()), access):
                    return False
            with self._tree.replacing(self._names, access, self._folders) as new:
                new.write(content)
            return not is_same

    def make_executable(self) -> None:
        with self._trying_to("run"), self._opened() as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            if executable(mode) != mode:
                os.fchmod(file.fileno(), executable(mode) & 0o777)

    @contextmanager
    def _opened(self) -> Iterator[IO[bytes]]:
        try:
            with (
                self._tree.opened(self._names) as descriptor,
                os.fdopen(descriptor, "rb", closefd=False) as file,
            ):
                yield file
        except UnsafeEntryError as error:
            raise TemplateFileError(
                f"{self.name} is a link, or no regular file ({error})"
            ) from None

    @contextmanager
    def _trying_to(self, verb: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            reason = system_reason(error)
            raise TemplateFileError(f"cannot {verb} {self.name}: {reason}") from None
        except ValueError, OverflowError:
            raise TemplateFileError(
                f"cannot {verb} {self.name!a}: its name or owner is not valid on this node"
            ) from None


def executable(mode: int) -> int:
    """Return `mode` with an execute bit for each of its read bits."""
    return mode | (mode & 0o444) >> 2


def command_files(launch: Launch) -> dict[str, TaskFile]:
    """Return the allocation's files that a task's command may name, by path, in Nomad's order."""
    own, files = Path(launch["directory"]), {}
    for command in launch["command"][:1]:  # a container has none
        for path in (str(Path("local", command)), os.path.join(".", command)):  # noqa: PTH118  `Path` drops the dot
            with suppress(TemplateFileError):
                files[path] = TaskFile(own, path, "command")
    return files


def with_own_command(launch: Launch) -> Launch:
    """Return the launch with its command resolved to a file of the allocation, if there is one.

    Such a file takes precedence over `PATH`. It is made executable here, since downloads and
    templates come without that permission.
    """
    for path, file in command_files(launch).items():
        with suppress(TemplateFileError):
            file.make_executable()
            whole = str(Path(launch["directory"], path))
            program = whole if launch.get("work_dir") else path
            return {**launch, "command": [program, *launch["command"][1:]]}
    return launch


def _has_access(status: os.stat_result, access: Access) -> bool:
    return (
        stat.S_IMODE(status.st_mode) == access.mode
        and access.user in (-1, status.st_uid)
        and access.group in (-1, status.st_gid)
    )
