"""Remembers which disks have left this node, so that a restore brings no old copy back into use.

A disk is *handed over* once its last page was sent to another node. From then on, only the taker and
the taker's replacements may have the copy that stays here: the taker may yet fail before its start.
Any other allocation can want that copy only if the servers have forgotten the move. It is refused
until an operator has chosen between the copies.

The taker is saved twice. The allocation's record outlasts the directory, and needs no new space on a
full disk. `TAKER_FILE` lies beside the old copy, and outlasts the loss of the record.
"""

import asyncio
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec
import structlog
from msgspec.structs import replace

from nodestate.agents.host.allocation import HostAllocation
from nodestate.agents.host.lifecycle.record import Taker
from nodestate.agents.host.machine import Folders
from nodestate.agents.host.recorder import SAVE_S_MAX
from nodestate.agents.host.threads import READERS, WRITERS
from nodestate.agents.host.tree import Tree
from nodestate.errors import system_reason
from nodestate.system.portable import sync_directory, writing_whole

TAKER_FILE: Final = "handed-over.json"
TAKER_BYTES_MAX: Final = 64 << 10
CONSENT_FILE: Final = "use-this-copy"
"""An operator makes this file in an allocation's directory to undo its handover."""

log = structlog.get_logger()


class Heirs(NamedTuple):
    """The allocation that asks for a disk, then its predecessors back to the disk's holder.

    `ids` is without the holder, and empty if a server of 0.14.0 has passed the request on.
    """

    ids: tuple[str, ...] = ()
    node_name: str = ""


class HandedOverError(Exception):
    """An allocation would go on with an old copy of its disk; `taker_id` took a newer one."""

    def __init__(self, text: str, taker_id: str) -> None:
        super().__init__(text)
        self.taker_id = taker_id


class Handovers:
    """Reads and sets the takers of finished allocations' disks."""

    def __init__(
        self, allocations: Mapping[str, HostAllocation], folders: Folders
    ) -> None:
        self._allocations = allocations
        self._folders = folders
        self._in_files: dict[str, Taker] = {}
        """What each directory's `TAKER_FILE` says, or would say if it could be written."""
        self._saves: set[asyncio.Task[None]] = set()

    def load(self) -> None:
        """Read the takers that earlier agents have saved beside the disks. Blocks."""
        for path in self._folders.root.glob(f"*/{TAKER_FILE}"):
            tree = Tree(path.parent)  # a task may have put anything there
            with suppress(OSError, ValueError), tree.opened([TAKER_FILE]) as file:
                text = os.read(file, TAKER_BYTES_MAX)
                self._in_files[tree.root.name] = msgspec.json.decode(text, type=Taker)

    def note_removed(self, id_: str) -> None:
        self._in_files.pop(id_, None)

    def taker_of(self, id_: str) -> Taker | None:
        work = self._allocations.get(id_)
        return (work.record.taker if work else None) or self._in_files.get(id_)

    async def usable(
        self, ids: Sequence[str], latest_id: str, heirs: Heirs | None = None
    ) -> list[str]:
        """Return those of a disk's sources that are not out of date, or raise `HandedOverError`.

        `latest_id` is the disk's last user on this node. Without `heirs`, the disk is for an
        allocation on this node that has not asked the servers.
        """
        taker = self.taker_of(latest_id)
        current = [one for one in ids if self.taker_of(one) in (None, taker)]
        if taker is None:
            return current
        handed = [one for one in current if self.taker_of(one)] or [latest_id]
        if heirs is not None and (taker.id in heirs.ids or not heirs.ids):
            await self.record(handed, heirs)
            return current
        # Name the directory whose folders would be used first, since the operator may fill it.
        folders, shown_id = self._folders, latest_id
        for id_ in reversed(handed):
            if not await READERS.run(folders.is_empty, id_):
                shown_id = id_
        directory = folders.root / shown_id
        try:
            await WRITERS.finish((directory / CONSENT_FILE).unlink)
        except OSError:
            text = (
                f"a restore has undone the disk's move to allocation {taker.id[:8]} on node "
                f'{taker.node_name}, and {directory} is out of date. See "Go on with either '
                'copy of a disk" in docs/operate/backup-and-recovery.md'
            )
            raise HandedOverError(text, taker.id) from None
        await self.record(handed, Heirs())
        return current

    async def record(self, ids: Sequence[str], heirs: Heirs) -> None:
        """Record that these allocations' disk goes to the first of `heirs`, or stays on this node.

        A disk that is full or hangs must still be able to leave, so a save is not waited for long.
        """
        taker = None
        if heirs.ids and heirs.ids[0] not in self._allocations:
            taker = Taker(id=heirs.ids[0], node_name=heirs.node_name)
        saves = []
        for id_ in ids:
            if self._in_files.get(id_) != taker:
                self._in_files.pop(id_, None)
                self._in_files |= {id_: taker} if taker else {}
                saves.append(asyncio.create_task(WRITERS.finish(self._write, id_)))
            if (work := self._allocations.get(id_)) and work.record.taker != taker:
                work.recorder.put(replace(work.record, taker=taker))
                saves.append(asyncio.create_task(work.recorder.save()))
        for save in saves:
            self._saves.add(save)
            save.add_done_callback(self._saves.discard)
        if saves:
            await asyncio.wait(saves, timeout=SAVE_S_MAX)

    def _write(self, id_: str) -> None:
        path = self._folders.root / id_ / TAKER_FILE
        try:
            if (taker := self._in_files.get(id_)) is None:
                path.unlink()
                sync_directory(path.parent)
            elif not self._folders.is_empty(id_):
                with writing_whole(path, 0o644) as file:
                    file.write(msgspec.json.encode(taker))
        except FileNotFoundError:
            pass  # the directory is removed, or the operator has replaced it
        except OSError as error:
            log.warning("taker not saved", allocation=id_, error=system_reason(error))
