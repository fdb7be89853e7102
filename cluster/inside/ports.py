"""A real server's disk, clock and network, which obey the lab's orders."""

import os
import pathlib
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

from typing_extensions import override

from cluster.inside.orders import (
    CLOCK_ORDER,
    JOURNAL,
    LISTEN_VARIABLE,
    Action,
    DiskOrder,
    Effect,
    OrderFile,
)
from cluster.inside.power_loss import Shadow
from nodestate.clock import SystemClock
from nodestate.ports import ConnectionHandler
from nodestate.replication.network import SystemListener, SystemNetwork
from nodestate.settings import split_address


class LabCalls:
    """Stands for the module `os` where the disk is: what is not here is the system's."""

    def __init__(self, orders: OrderFile, shadow: Shadow) -> None:
        self._orders = orders
        self.shadow = shadow
        self._names: dict[int, str] = {}
        self._directories: set[int] = set()
        self._counts: Counter[str] = Counter()
        self._lock = threading.Lock()

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def open(self, path: pathlib.Path, flags: int, mode: int = 0o777) -> int:
        """Open a file, and remember what it is called."""
        if flags & os.O_CREAT:
            self.meet(Action.CREATE, path.name)
        descriptor = os.open(path, flags, mode)
        if flags & os.O_DIRECTORY:
            self._directories.add(descriptor)
        else:
            self._names[descriptor] = path.name
        return descriptor

    def close(self, descriptor: int) -> None:
        """Close it."""
        self._directories.discard(descriptor)
        self._names.pop(descriptor, None)
        os.close(descriptor)

    def rename(self, name: str, new_name: str) -> None:
        """Know a file by another name from now on."""
        for descriptor, known in tuple(self._names.items()):
            if known == name:
                self._names[descriptor] = new_name
        self.shadow.rename(name, new_name)

    def pwrite(self, descriptor: int, data: Any, offset: int) -> int:
        """Write, unless the orders say otherwise."""
        name = self._names.get(descriptor, "")
        self.shadow.before_write(descriptor, name, offset, len(data))
        grows = offset + len(data) > os.fstat(descriptor).st_size
        if self.meet(Action.WRITE, name, grows=grows) is Effect.TEAR:
            os.pwrite(descriptor, data[: len(data) // 2], offset)
            die()
        return os.pwrite(descriptor, data, offset)

    def fdatasync(self, descriptor: int) -> None:
        """Sync, unless the orders say otherwise."""
        self._sync(descriptor, os.fdatasync)

    def fsync(self, descriptor: int) -> None:
        """Sync a file or the directory, unless the orders say otherwise."""
        self._sync(descriptor, os.fsync)

    def _sync(self, descriptor: int, sync: Any) -> None:
        name = self._names.get(descriptor, "")
        self.meet(Action.SYNC, name)
        sync(descriptor)
        if descriptor in self._directories:
            self.shadow.after_directory_sync()
        else:
            self.shadow.after_sync(name)

    def meet(self, action: Action, name: str, *, grows: bool = True) -> Effect | None:
        """Do to an action what is ordered; `OSError` if it is to fail."""
        for order in self._orders.read().disk:
            if order.only_growth and not grows:
                continue
            if order.action is action and name.startswith(order.file):
                if not self._is_due(order):
                    continue
                self._orders.note_effect(order.order_id)
                return _suffer(order, name)
        return None

    def _is_due(self, order: DiskOrder) -> bool:
        with self._lock:
            self._counts[order.order_id] += 1
            number = self._counts[order.order_id] - order.skip
        return number > 0 and (not order.times or number <= order.times)


class LabPath(pathlib.PosixPath):
    """A path under which files are replaced and removed as the orders allow."""

    calls: "LabCalls"
    """Set once in a process, before the first path is made."""

    @override
    def replace(self, target: "str | os.PathLike[str]") -> "LabPath":
        """Rename, and keep for a power cut what was there."""
        replaced = LabPath(target)
        self.calls.shadow.before_replace(replaced)
        self.calls.rename(self.name, replaced.name)
        super().replace(target)
        return replaced

    @override
    def unlink(self, missing_ok: bool = False) -> None:
        """Remove, unless the orders say otherwise."""
        self.calls.meet(Action.REMOVE, self.name)
        self.calls.shadow.before_remove(self)
        if self.name.startswith(JOURNAL):
            self.calls.shadow.archive(self)
        super().unlink(missing_ok=missing_ok)


def _suffer(order: DiskOrder, name: str) -> Effect:
    match order.effect:
        case Effect.FAIL:
            raise OSError(order.errno, os.strerror(order.errno), name)
        case Effect.DELAY:
            time.sleep(order.delay_ms / 1000)  # as a call to a slow disk blocks
        case Effect.KILL:
            die()
        case Effect.TEAR:
            pass
    return order.effect


def die() -> None:
    """End this process as a power cut does."""
    os.kill(os.getpid(), signal.SIGKILL)
    signal.pause()


class LabClock(SystemClock):
    """The system's clock, but for what the orders say of the wall clock."""

    def __init__(self, orders: OrderFile) -> None:
        self._orders = orders
        self._offset_ms = 0

    @override
    def now_ns(self) -> int:
        """Return the time that this server takes it to be."""
        orders = self._orders.read()
        if orders.clock_offset_ms != self._offset_ms:
            self._offset_ms = orders.clock_offset_ms
            self._orders.note_effect(CLOCK_ORDER)
        moved_ns = orders.clock_offset_ms * 1_000_000
        return time.time_ns() + moved_ns


class LabNetwork(SystemNetwork):
    """Listens behind a relay."""

    @override
    async def listen(
        self, host: str, port: int, accept: Callable[[], ConnectionHandler]
    ) -> SystemListener:
        """Listen where the lab says."""
        address = os.environ.get(LISTEN_VARIABLE)
        if address is not None:
            host, port = split_address(address)
        return await super().listen(host, port, accept)
