"""The interface through which the agent uses its machine: files, drivers and facts.

`local` implements it for the real computer, and the test lab implements it in memory. The methods
of `Store` and `Folders` that are not `async` block: call them through `threads`.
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
        """Return a file's content, or `None` if the file is missing."""

    async def replace(self, name: str, content: bytes) -> None:
        """Write and sync a file, whole or not at all."""

    async def overwrite(self, name: str, offset: int, content: bytes) -> None:
        """Overwrite and sync part of a file, even on a full disk. A crash may tear the write."""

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
        """Create a task's directories and payload file; leave alone what an earlier run made."""

    async def inherit(self, id_: str, previous_id: str, tasks: Sequence[str]) -> None:
        """Move the sticky disk of the allocation `previous_id` to `id_`; call before any `make`.

        It is harmless to repeat the call, or to make it when the disk is gone.
        """

    def is_empty(self, id_: str) -> bool:
        """Say whether an allocation has neither a sticky disk nor a task's directory yet."""

    async def close(self, id_: str) -> None:
        """Drop an allocation's secrets in memory and its unfinished copy; call when no task runs."""

    async def remove(self, id_: str) -> None:
        """Remove an allocation's directory if it exists, except for others' mounts inside it."""


class Machine(NamedTuple):
    """All that one agent uses of its machine: settings, identity, files and drivers."""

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
    """Returns the node's record, without id, secret and status. Blocks.

    It takes the drivers' fingerprints, and the MiB of disk that each unfinished allocation has
    booked.
    """
    has_address: Callable[[str], bool] = lambda _: True
    is_going_down: Callable[[], bool] = lambda: False
