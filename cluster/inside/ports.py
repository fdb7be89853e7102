"""A real server's disk, clock and network, which obey the lab's orders."""

import os
import pathlib
import signal
import time
from collections.abc import Callable
from typing import Any

from typing_extensions import override

from cluster.inside.orders import (
    CLOCK_ORDER,
    JOURNAL,
    LISTEN_VARIABLE,
    Action,
    Effect,
    OrderFile,
)
from cluster.inside.power_loss import Shadow
from nodestate.clock import SystemClock
from nodestate.config.settings import split_address
from nodestate.ports import ConnectionHandler
from nodestate.replication.network import SystemListener, SystemNetwork


class LabCalls:
    """Replaces the module `os` in the disk code; other names pass through to `os`."""

    def __init__(self, orders: OrderFile, shadow: Shadow) -> None:
        self._orders = orders
        self.shadow = shadow
        self._names: dict[int, str] = {}
        self._directories: set[int] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def open(self, path: pathlib.Path, flags: int, mode: int = 0o777) -> int:
        if flags & os.O_CREAT:
            self.obey(Action.CREATE, path.name)
        descriptor = os.open(path, flags, mode)
        if flags & os.O_DIRECTORY:
            self._directories.add(descriptor)
        else:
            self._names[descriptor] = path.name
        return descriptor

    def close(self, descriptor: int) -> None:
        self._directories.discard(descriptor)
        self._names.pop(descriptor, None)
        os.close(descriptor)

    def rename(self, name: str, new_name: str) -> None:
        for descriptor, known in tuple(self._names.items()):
            if known == name:
                self._names[descriptor] = new_name
        self.shadow.rename(name, new_name)

    def pwrite(self, descriptor: int, data: Any, offset: int) -> int:
        name = self._names.get(descriptor, "")
        self.shadow.before_write(descriptor, name, offset, len(data))
        grows = offset + len(data) > os.fstat(descriptor).st_size
        if self.obey(Action.WRITE, name, grows=grows) is Effect.TEAR:
            os.pwrite(descriptor, data[: len(data) // 2], offset)
            die()
        return os.pwrite(descriptor, data, offset)

    def fdatasync(self, descriptor: int) -> None:
        self._sync(descriptor, os.fdatasync)

    def fsync(self, descriptor: int) -> None:
        self._sync(descriptor, os.fsync)

    def _sync(self, descriptor: int, sync: Any) -> None:
        name = self._names.get(descriptor, "")
        self.obey(Action.SYNC, name)
        sync(descriptor)
        if descriptor in self._directories:
            self.shadow.after_directory_sync()
        else:
            self.shadow.after_sync(name)

    def obey(self, action: Action, name: str, *, grows: bool = True) -> Effect | None:
        """Carry out the first order for an action; a torn write is left to the caller."""
        for order in self._orders.read().disk:
            is_meant = order.action is action and name.startswith(order.file)
            if not is_meant or (order.only_growth and not grows):
                continue
            self._orders.note_effect(order.order_id)
            if order.effect is Effect.FAIL:
                raise OSError(order.errno, os.strerror(order.errno), name)
            if order.effect is Effect.DELAY:
                time.sleep(order.delay_ms / 1000)  # as a call to a slow disk blocks
            if order.effect is Effect.KILL:
                die()
            return order.effect
        return None


class LabPath(pathlib.PosixPath):
    """A path whose renames and removals obey the orders, and can be undone."""

    calls: "LabCalls"
    """Set once in a process, before the first path is made."""

    @override
    def replace(self, target: "str | os.PathLike[str]") -> "LabPath":
        """Rename, keeping the replaced file for a simulated power cut."""
        replaced = LabPath(target)
        self.calls.shadow.before_replace(replaced)
        self.calls.rename(self.name, replaced.name)
        super().replace(target)
        return replaced

    @override
    def unlink(self, missing_ok: bool = False) -> None:
        self.calls.obey(Action.REMOVE, self.name)
        self.calls.shadow.before_remove(self)
        if self.name.startswith(JOURNAL):
            self.calls.shadow.archive(self)
        super().unlink(missing_ok=missing_ok)


def die() -> None:
    """Kill this process at once, with SIGKILL."""
    os.kill(os.getpid(), signal.SIGKILL)
    signal.pause()


class LabClock(SystemClock):
    """The system clock, with the wall time shifted as the orders say."""

    def __init__(self, orders: OrderFile) -> None:
        self._orders = orders
        self._offset_ms = 0

    @override
    def now_ns(self) -> int:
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
        address = os.environ.get(LISTEN_VARIABLE)
        if address is not None:
            host, port = split_address(address)
        return await super().listen(host, port, accept)
