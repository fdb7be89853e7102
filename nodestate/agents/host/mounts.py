"""Reads the mount table, and mounts the in-memory file systems (tmpfs) that hold secrets."""

import ctypes
import os
import re
import sys
from pathlib import Path
from typing import Final, NamedTuple

SOURCE: Final = "nodestate-secrets"
"""What the mount table calls the agent's own mounts."""
SECRETS_BYTES_MAX: Final = 512 << 20
SECRETS_FILES_MAX: Final = 65_536

_NOSUID_NODEV: Final = 0x2 | 0x4
_DETACH_NOFOLLOW: Final = 0x2 | 0x8
_HAS_TABLE: Final = sys.platform == "linux" and Path("/proc/self/mountinfo").exists()

_libc: Final = ctypes.CDLL(None, use_errno=True)


class MountPoint(NamedTuple):
    """A line of the mount table."""

    parent: int
    escaped_path: bytes
    is_own: bool
    is_confined: bool
    """Whether the mount seems to be a sandbox's private view. Docker and the next agent would not
    see mounts that are made inside it."""

    @property
    def path(self) -> str:
        text = self.escaped_path.decode("unicode_escape")
        return os.fsdecode(text.encode("latin-1"))


def mount_id(descriptor: int) -> int:
    """Return the id of the mount that an open file is on.

    The device number is only a fallback, since it does not tell a bind mount from its source.
    """
    if _HAS_TABLE:
        with open(f"/proc/self/fdinfo/{descriptor}", "rb", 0) as file:  # noqa: PTH123  thrice as fast
            if found := re.search(rb"mnt_id:\s*(\d+)", file.read()):
                return int(found[1])
    return os.fstat(descriptor).st_dev


def mount_table(only: int | None = None) -> dict[int, MountPoint]:
    """Return all mounts by id, or just the one with the id `only`. Empty except on Linux."""
    table = {}
    text = Path("/proc/self/mountinfo").read_bytes() if _HAS_TABLE else b""
    start = rb"\d+" if only is None else b"%d" % only
    for line in re.findall(rb"\n(%s .*)" % start, b"\n" + text):
        id_, parent, _, part, path, rest = line.split(b" ", 5)
        tags, _, kind = rest.partition(b" - ")
        table[int(id_)] = MountPoint(
            int(parent),
            path,
            is_own=kind.startswith(f"tmpfs {SOURCE} ".encode()),
            is_confined=b"master:" in tags or (part != b"/" and b"shared:" not in tags),
        )
    return table


def mount_memory(directory: int) -> None:
    """Mount a tmpfs on an open directory, with that directory's user and group.

    The mount is not `noexec`, because jobs run scripts from it.
    """
    if not _HAS_TABLE or os.geteuid() != 0:
        raise OSError("the agent is not root on Linux")
    id_ = mount_id(directory)
    outer = mount_table(id_).get(id_)
    if outer is None or outer.is_confined:
        raise OSError("mounts in the data directory would not reach other programs")
    if os.listdir(directory):
        raise OSError("a directory for secrets has files already")
    status = os.fstat(directory)
    options = f"size={SECRETS_BYTES_MAX},nr_inodes={SECRETS_FILES_MAX},mode=700"
    options += f",uid={status.st_uid},gid={status.st_gid}"
    target, flags = b"/proc/self/fd/%d" % directory, ctypes.c_ulong(_NOSUID_NODEV)
    _check(_libc.mount(SOURCE.encode(), target, b"tmpfs", flags, options.encode()))


def unmount(directory: int, name: str) -> None:
    """Detach a mount, even one that a stray process still uses."""
    target = os.fsencode(f"/proc/self/fd/{directory}/{name}")
    _check(_libc.umount2(target, _DETACH_NOFOLLOW))


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
