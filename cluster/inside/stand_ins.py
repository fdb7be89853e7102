"""The disk, clock and network of a real server in the lab, which inject the faults it orders."""

import os
import pathlib
import signal
import time
from collections.abc import Callable
from typing import Any, override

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
    """Stands in for the module `os` in a server's disk code, to inject the lab's disk faults.

    It also records unsynced changes in `shadow`, for a simulated power cut. Names that it does not
    define pass through to `os`.
    """

    def __init__(self, orders: OrderFile, shadow: Shadow) -> None:
        self._orders = orders
        self.shadow = shadow
        self._names: dict[int, str] = {}
        self._directories: dict[int, pathlib.Path] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def open(
        self,
        path: str | pathlib.Path,
        flags: int,
        mode: int = 0o777,
        *,
        dir_fd: int | None = None,
    ) -> int:
        found = self._path_of(path, dir_fd)
        if flags & os.O_CREAT:
            self.obey(Action.CREATE, found.name)
        descriptor = os.open(path, flags, mode, dir_fd=dir_fd)
        if flags & os.O_DIRECTORY:
            self._directories[descriptor] = found
        else:
            self._names[descriptor] = found.name
        return descriptor

    def close(self, descriptor: int) -> None:
        self._directories.pop(descriptor, None)
        self._names.pop(descriptor, None)
        os.close(descriptor)

    def replace(
        self,
        source: str | pathlib.Path,
        target: str | pathlib.Path,
        *,
        src_dir_fd: int | None = None,
        dst_dir_fd: int | None = None,
    ) -> None:
        """Rename, keeping the replaced file for a simulated power cut."""
        name = self._path_of(source, src_dir_fd).name
        replaced = self._path_of(target, dst_dir_fd)
        self.shadow.before_replace(replaced)
        for descriptor, known in tuple(self._names.items()):
            if known == name:
                self._names[descriptor] = replaced.name
        self.shadow.rename(name, replaced.name)
        os.replace(source, target, src_dir_fd=src_dir_fd, dst_dir_fd=dst_dir_fd)

    def unlink(self, path: str | pathlib.Path, *, dir_fd: int | None = None) -> None:
        found = self._path_of(path, dir_fd)
        self.obey(Action.REMOVE, found.name)
        self.shadow.before_remove(found)
        if found.name.startswith(JOURNAL):
            self.shadow.archive(found)
        os.unlink(path, dir_fd=dir_fd)

    def _path_of(self, path: str | pathlib.Path, dir_fd: int | None) -> pathlib.Path:
        # The lab never moves a running server's directory, so a descriptor's path stays valid.
        if dir_fd is None:
            return pathlib.Path(path)
        return self._directories[dir_fd] / path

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
        """Inject the first disk fault that matches an action on the file `name`; return its effect.

        The fault may raise `OSError`, sleep or kill the process. A torn write is left to the
        caller.
        """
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
    """A path whose renames and removals go through `LabCalls`; used for the history's file."""

    calls: LabCalls
    """The system calls that all instances use. They must be set once in each process, before the
    first `LabPath` is made."""

    @override
    def replace(self, target: str | os.PathLike[str]) -> LabPath:
        replaced = LabPath(target)
        self.calls.replace(self, replaced)
        return replaced

    @override
    def unlink(self, missing_ok: bool = False) -> None:
        try:
            self.calls.unlink(self)
        except FileNotFoundError:
            if not missing_ok:
                raise


def die() -> None:
    """Kill this process at once, with SIGKILL."""
    os.kill(os.getpid(), signal.SIGKILL)
    signal.pause()


class LabClock(SystemClock):
    """The system clock, shifted by the offsets that the lab has ordered."""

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

    @override
    def monotonic_s(self) -> float:
        return SystemClock.monotonic_s() + self._orders.read().slept_ms / 1000


class LabNetwork(SystemNetwork):
    """The system network, but listening on the address in `LISTEN_VARIABLE`, if that is set.

    A relay of the lab listens on the server's advertised address, and forwards connections here.
    """

    @override
    async def listen(
        self, host: str, port: int, accept: Callable[[], ConnectionHandler]
    ) -> SystemListener:
        address = os.environ.get(LISTEN_VARIABLE)
        if address is not None:
            host, port = split_address(address)
        return await super().listen(host, port, accept)
