"""The directories of allocations on this machine."""

import asyncio
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from nodestate.agents.host.launch import Payload, make_directories
from nodestate.agents.host.supervisor import Launch
from nodestate.agents.host.tree import remove_tree

SPACE_USED_MAX: Final = 0.8
INODES_USED_MAX: Final = 0.7
"""Both are the defaults of Nomad's garbage collection."""

_ALLOCATION_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class LocalFolders:
    """The `Folders` of a real machine."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def ids(self) -> list[str]:
        names = (one.name for one in self.root.iterdir())
        return sorted(filter(_ALLOCATION_ID.fullmatch, names))

    def is_short_of_room(self) -> bool:
        disk = os.statvfs(self.root)
        used = disk.f_blocks - disk.f_bfree  # as `df` counts: without root's reserve
        return (
            used > SPACE_USED_MAX * (used + disk.f_bavail)
            or disk.f_files - disk.f_ffree > INODES_USED_MAX * disk.f_files
        )

    async def make(self, launch: Launch, payload: Payload | None) -> None:
        make_directories(launch, payload)

    async def inherit(self, id_: str, previous_id: str, tasks: Sequence[str]) -> None:
        pass

    async def close(self, id_: str) -> None:
        pass

    async def remove(self, id_: str) -> None:
        if (self.root / id_).exists():
            await asyncio.to_thread(remove_tree, self.root / id_)
