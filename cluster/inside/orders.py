"""Orders: the lab's instructions to a server to inject clock, disk and apply faults.

The lab passes them to a real server in a file, and the server records their effects in another.
"""

from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec

from nodestate.system.portable import writing_whole

FLAW_VARIABLE: Final = "LAB_FLAW"
"""The environment variable that names a rule to be switched off, see `cluster.flaws`."""
ORDERS_VARIABLE: Final = "LAB_ORDERS"
"""The environment variable that names the file of orders."""


LISTEN_VARIABLE: Final = "LAB_PEER_LISTEN"
"""The environment variable with the `host:port` to listen on, behind the relay."""
CLOCK_ORDER: Final = "clock"
APPLY_ORDER: Final = "apply"
JOURNAL: Final = "journal-"
SNAPSHOT: Final = "snapshot-"
"""The name prefixes of journal and snapshot files."""


class Action(StrEnum):
    """A kind of disk operation that a fault can hit."""

    WRITE = "write"
    SYNC = "sync"
    CREATE = "create"
    REMOVE = "remove"


class Effect(StrEnum):
    """What a `DiskOrder` does to the disk operation that it hits."""

    FAIL = "fail"
    DELAY = "delay"
    KILL = "kill"
    TEAR = "tear"
    """Write only the first part of the data, and then kill the server."""


class DiskOrder(msgspec.Struct, frozen=True, kw_only=True):
    """An instruction to inject a fault into one kind of disk operation of a server.

    It applies to the files whose names begin with `file`. With `only_growth`, writes within a
    file's size succeed, as on a full disk.
    """

    order_id: str
    action: Action
    effect: Effect
    file: str = ""
    errno: int = 0
    delay_ms: int = 0
    only_growth: bool = False
    has_power_loss: bool = False
    """Whether a server that is killed loses what it had not synced."""
    place: int = 0
    """Where a simulated write is torn; a real one is torn in the middle."""


class Orders(msgspec.Struct, frozen=True, kw_only=True):
    """The faults that are in force for one server."""

    clock_offset_ms: int = 0
    slept_ms: int = 0
    """How far the monotonic clock is ahead of the event loop's."""
    apply_delay_ms: int = 0
    disk: tuple[DiskOrder, ...] = ()


class OrderFile:
    """The file through which the lab tells a server's process which faults to inject.

    The lab writes it, and the server reads it. The server records each effect in a second file
    beside it.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._seen: tuple[int, int] | None = None
        self._orders = Orders()
        self._effects_path = path.with_suffix(".effects")

    def write(self, orders: Orders) -> None:
        """Replace the orders atomically."""
        with writing_whole(self._path, 0o666, is_synced=False) as file:
            file.write(msgspec.json.encode(orders))

    def read(self) -> Orders:
        """Return the current orders; the file is parsed only when it has changed."""
        try:
            status = self._path.stat()
        except FileNotFoundError:
            return self._orders
        seen = status.st_mtime_ns, status.st_ino
        if seen != self._seen:
            self._orders = msgspec.json.decode(self._path.read_bytes(), type=Orders)
            self._seen = seen
        return self._orders

    def note_effect(self, order_id: str) -> None:
        """Record that an order took effect; unbuffered, since the process may be about to die."""
        with self._effects_path.open("ab", buffering=0) as effects:
            effects.write(f"{order_id}\n".encode())

    def effect_count(self, order_id: str) -> int:
        if not self._effects_path.exists():
            return 0
        return self._effects_path.read_text("ascii").split("\n").count(order_id)
