"""All that the agent asks of its machine. The lab has a machine in memory.

The methods of `Store` and `Folders` that are not `async` block: call them through `threads`.
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from nodestate.agents.host.drivers.interface import Driver, Fingerprint
from nodestate.agents.host.facts import HostSpec
from nodestate.agents.host.launch import Payload
from nodestate.agents.host.supervisor import Launch


class Store(Protocol):
    """The agent's own files, by their paths in the data directory. Failures are `OSError`."""

    def names(self, folder: str) -> list[str]:
        """Return the names in a folder, sorted; none if the folder is missing."""

    def read(self, name: str) -> bytes | None:
        """Return `None` if the file is missing."""

    async def replace(self, name: str, content: bytes) -> None:
        """Write and sync a file, whole or not at all."""

    async def overwrite(self, name: str, offset: int, content: bytes) -> None:
        """Change and sync a part of a file, also on a full disk. A crash may tear the part."""

    def remove(self, name: str) -> None:
        """Remove a file if it is there. A power cut may bring the file back."""


class Folders(Protocol):
    """The directories of allocations, by id. Failures are `OSError`."""

    @property
    def root(self) -> Path: ...

    def ids(self) -> list[str]: ...

    def is_short_of_room(self, needed_mb: int = 0, /) -> bool:
        """Say whether space or inodes are so few that finished allocations must make way."""

    async def is_worth_removing(self, id_: str) -> bool:
        """Say whether a finished allocation takes a share of the disk that matters."""

    async def make(self, launch: Launch, payload: Payload | None) -> None:
        """Create what a task expects; what an earlier run has made is left alone."""

    async def inherit(self, id_: str, previous_id: str, tasks: Sequence[str]) -> None:
        """Move a sticky disk over, before any `make`; harmless if repeated or if it is gone."""

    async def close(self, id_: str) -> None:
        """Drop the secrets that an allocation has in memory; call when no task runs."""

    async def remove(self, id_: str) -> None:
        """Remove all that is not a foreign mount; harmless if the directory is gone."""


class Machine(NamedTuple):
    """A machine with a data directory, for the life of one agent."""

    spec: HostSpec
    node_id: str
    secret_id: str
    boot_id: str
    """Changes with each start of the machine, and so with the monotonic clock's origin."""
    keeps_tasks: bool
    store: Store
    folders: Folders
    drivers: Mapping[str, Driver]
    read_facts: Callable[[Mapping[str, Fingerprint], Mapping[str, int]], dict[str, Any]]
    """Returns the node's record with these drivers, without id, secret and status. Blocks.

    It also takes the MiB of disk that each unfinished allocation has booked.
    """
    has_address: Callable[[str], bool] = lambda _: True
    is_going_down: Callable[[], bool] = lambda: False
