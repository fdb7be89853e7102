"""Creates, moves and removes the directories of allocations on this machine.

Every step may be repeated, so the next agent finishes what a crash has cut short. A task's
`secrets/` is made last, so its presence shows that the task's directory is complete. An allocation
keeps its secrets in memory (tmpfs) if its directory `IN_MEMORY` was mounted before its first task
was set up.
"""

import asyncio
import math
import os
import re
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import structlog

from nodestate.agents.host.directory import make_passable
from nodestate.agents.host.disk_pages import PARTIAL, disk_folders, partial_directory
from nodestate.agents.host.launch import Payload
from nodestate.agents.host.mounts import mount_memory, mount_table, unmount
from nodestate.agents.host.supervisor import Launch
from nodestate.agents.host.threads import READERS, WRITERS
from nodestate.agents.host.tree import (
    IN_MEMORY,
    LOGS,
    SECRETS,
    SHARED,
    Access,
    Tree,
    bytes_below,
    hand_over,
    remove_tree,
)
from nodestate.errors import system_reason
from nodestate.system.portable import exists, sync_all

SPACE_USED_MAX: Final = 0.8
INODES_USED_MAX: Final = 0.7
"""The shares of the disk's space and of its inodes that may be in use. Above either share, finished
allocations are removed. Both are the defaults of Nomad's garbage collection."""
SMALL_SHARE_MAX: Final = 0.0002
"""The share of the disk up to which a finished allocation is too small to be worth removing for
space. Fifty allocations of that size take 1 % of the disk."""

_ALLOCATION_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_PRIVATE: Final = Access(0o700)

log = structlog.get_logger()


class LocalFolders:
    """The allocations' directories on a real disk; implements `machine.Folders`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._has_told_of_disk = False
        self._small: set[str] = set()
        self._making = WeakValueDictionary[Path, asyncio.Lock]()

    def ids(self) -> list[str]:
        names = {one.name.removesuffix(PARTIAL) for one in self.root.iterdir()}
        return sorted(filter(_ALLOCATION_ID.fullmatch, names))

    def is_short_of_room(self, needed_mb: int = 0, /) -> bool:
        disk = os.statvfs(self.root)
        used = disk.f_blocks - disk.f_bfree  # as `df` counts: without root's reserve
        return (
            used > SPACE_USED_MAX * (used + disk.f_bavail)
            or disk.f_bavail * disk.f_frsize < needed_mb << 20
            or disk.f_files - disk.f_ffree > INODES_USED_MAX * disk.f_files
        )

    async def is_worth_removing(self, id_: str) -> bool:
        def has_many_entries() -> bool:
            return next(entries) > SMALL_SHARE_MAX * (disk.f_files or math.inf)

        if await READERS.run(os.path.lexists, partial_directory(self.root / id_)):
            return True
        if id_ not in self._small:
            disk = await READERS.run(os.statvfs, self.root)
            entries = count()
            size = await READERS.run(bytes_below, self.root / id_, has_many_entries)
            if (
                has_many_entries()
                or size > SMALL_SHARE_MAX * disk.f_blocks * disk.f_frsize
            ):
                return True
            self._small.add(id_)
        return False

    async def make(self, launch: Launch, payload: Payload | None) -> None:
        allocation = Path(launch["directory"]).parent
        # One task at a time, so that no other task of the allocation sees half-made directories.
        async with self._making.setdefault(allocation, asyncio.Lock()):
            if launch.get("owns_files"):
                await WRITERS.run(_hand_over_sticky_disk, launch)
            await WRITERS.finish(self.make_at_once, launch, payload)

    def make_at_once(self, launch: Launch, payload: Payload | None) -> None:
        own = Path(launch["directory"])
        self._small.discard(own.parent.name)
        tree, is_new = (
            Tree(own.parent),
            not exists(own / SECRETS, follow_symlinks=False),
        )
        is_first = is_new and not any(tree.root.glob(f"*/{SECRETS}"))
        if is_first or not exists(tree.root / SHARED, follow_symlinks=False):
            _make_shared(tree)
        user, group = (
            -1 if x is None else x for x in (launch["user"], launch["group"])
        )
        owner = Access(0o700, user, group)
        for parts in ((own.name,), (own.name, "local"), (own.name, "tmp")):
            if is_new or not exists(tree.root.joinpath(*parts), follow_symlinks=False):
                with tree.directory(parts, owner) as directory:
                    os.fchown(directory, user, group)  # it may come from a sticky disk
        is_secret = payload is not None and payload.path.parts[0] == SECRETS
        if payload and is_new and not is_secret:
            _write_payload(own, payload, owner)
        if is_first or exists(tree.root / IN_MEMORY):
            self._put_in_memory(tree, [IN_MEMORY], _PRIVATE)
        if (tree.root / IN_MEMORY).is_mount():
            self._put_in_memory(tree, [own.name, SECRETS], owner)
        else:
            with suppress(OSError):  # or a later agent would mount under running tasks
                (tree.root / IN_MEMORY).rmdir()
        if not exists(own / SECRETS, follow_symlinks=False):
            _make_directory(tree, [own.name, SECRETS], owner)
        if (
            payload
            and is_secret
            and not exists(own / payload.path, follow_symlinks=False)
        ):
            _write_payload(own, payload, owner)

    def _put_in_memory(self, tree: Tree, parts: Sequence[str], owner: Access) -> None:
        if tree.root.joinpath(*parts).is_mount():
            return
        try:
            with tree.directory(parts, owner) as directory:
                mount_memory(directory)
        except OSError as error:
            if not self._has_told_of_disk:
                log.warning("secrets are kept on the disk", reason=system_reason(error))
            self._has_told_of_disk = True

    async def inherit(self, id_: str, previous_id: str, tasks: Sequence[str]) -> None:
        old, new = Tree(self.root / previous_id), Tree(self.root / id_)
        await WRITERS.run(make_passable, new.root)
        for folder, name in disk_folders(tasks):
            await WRITERS.finish(_move, old, new, folder, name)

    def is_empty(self, id_: str) -> bool:
        try:
            return not any((self.root / id_).iterdir())
        except FileNotFoundError:
            return True

    async def close(self, id_: str) -> None:
        await WRITERS.run(unmount_secrets, self.root / id_)
        await WRITERS.run(remove_tree, partial_directory(self.root / id_))

    async def remove(self, id_: str) -> None:
        self._small.discard(id_)
        await self.close(id_)
        await WRITERS.run(_remove_directory, self.root / id_)


def _remove_directory(allocation: Path) -> None:
    """Rename a directory before removing it: what a crash leaves must not pass for a whole disk.

    A directory with somebody's mount in it keeps its name, since the mount is undone by its path.
    """
    inside = f"{os.path.realpath(allocation)}/"
    if not any(one.path.startswith(inside) for one in mount_table().values()):
        with suppress(OSError):  # it is gone, or the disk is too full even for a name
            allocation = allocation.rename(partial_directory(allocation))
    remove_tree(allocation)


def unmount_secrets(below: Path) -> None:
    """Unmount the agent's tmpfs mounts below a path, except those with another mount inside."""
    tree, table = Tree(Path(os.path.realpath(below))), mount_table()
    parents = {one.parent for one in table.values()}
    paths = (x.path for id_, x in table.items() if x.is_own and id_ not in parents)
    # `IN_MEMORY` goes first: its files say that the secrets are in place.
    for path in sorted(paths, key=lambda one: not one.endswith(IN_MEMORY)):
        if path.startswith(f"{tree.root}/"):
            *parts, name = Path(path).relative_to(tree.root).parts
            # A mount that stays is reported when the allocation's directory is removed.
            with suppress(OSError), tree.directory(parts) as outer:
                unmount(outer, name)


def _hand_over_sticky_disk(launch: Launch) -> None:
    own, user, group = Path(launch["directory"]), launch["user"], launch["group"]
    if user is None or group is None or not exists(own) or own.stat().st_uid == user:
        return
    with suppress(FileNotFoundError):
        if (old_user := (own / "local").lstat().st_uid) != user:
            for path in (own.parent / SHARED / "data", own / "local"):
                hand_over(path, old_user, user, group)
    os.chown(own, user, group)  # the task's later runs are those of this owner


def _make_shared(tree: Tree) -> None:
    make_passable(tree.root)
    # Sticky bits, so that no other user's task replaces `logs` or the agent's files in it.
    for parts, mode in (
        ((SHARED,), 0o1777 if os.geteuid() == 0 else 0o700),
        ((SHARED, "data"), 0o777),
        ((SHARED, "tmp"), 0o777),
        (LOGS, 0o1777),
    ):
        _make_directory(tree, parts, Access(mode))


def _make_directory(tree: Tree, parts: Sequence[str], access: Access) -> None:
    with tree.directory(parts, access) as directory:
        if os.fstat(directory).st_uid == os.geteuid():  # else a task has taken it over
            access.give(directory)


def _write_payload(own: Path, payload: Payload, owner: Access) -> None:
    parts = (own.name, *payload.path.parts)
    file_access, folder_access = (owner._replace(mode=x) for x in (0o644, 0o755))
    with Tree(own.parent).replacing(parts, file_access, folder_access) as file:
        file.write(payload.content)


def _move(old: Tree, new: Tree, folder: str, name: str) -> None:
    if exists(new.root / folder / name, follow_symlinks=False):
        return
    with ExitStack() as opened:
        try:
            opened.enter_context(old.directory([folder, name]))
        except FileNotFoundError:
            return
        except (OSError, ValueError) as error:
            path = ascii(str(old.root / folder / name))
            log.warning("sticky disk not moved", path=path, error=str(error))
            return
        source = opened.enter_context(old.directory([folder]))
        target = opened.enter_context(new.directory([folder], _PRIVATE))
        os.rename(name, name, src_dir_fd=source, dst_dir_fd=target)
        sync_all(target)
