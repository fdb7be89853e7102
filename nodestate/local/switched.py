"""Wraps a server's clock, network and disk, so that they obey its fault switches.

Only a server of `nodestate up` or of a test loads this module. The wrappers use nothing but the
interfaces of those parts, so they also work in virtual time.
"""

import os
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from nodestate.clock import TIMER_GRAIN_S, Clock, Timer
from nodestate.errors import JournalError
from nodestate.local.faults import CUT, FILL_DISK, KINDS
from nodestate.local.switches import (
    FAULTS_NAME,
    IN_ORDER_NAME,
    LOCK_NAME,
    FaultsSeen,
    Switches,
    link_key,
)
from nodestate.model.text import Timestamp
from nodestate.ports import (
    Connection,
    ConnectionHandler,
    Disk,
    DiskFile,
    Listener,
    Network,
)
from nodestate.replication.network import UNACKED_MS_MAX
from nodestate.wire.doctor import FaultShown, RecentFault

if TYPE_CHECKING:
    from nodestate.planning.randomness import SeededRandom
    from nodestate.server.server import Parts

LOOK_S: Final = 0.05
"""How often a wait under a fault looks at the switches again, so that it ends with the fault."""
HELD_S_MAX: Final = UNACKED_MS_MAX / 1000
"""How long a link that is cut holds a message before its connection is aborted.

TCP would do that. It cannot here, because the held bytes never reach the kernel.
"""


def switched_parts(parts: Parts, switches: Switches) -> Parts:
    """Return `parts` with a clock, a network and a disk that obey `switches`."""

    def make_network(*args: Any, **kwargs: Any) -> Network:
        network = parts.make_network(*args, **kwargs)
        return SwitchedNetwork(network, switches, parts.clock)

    def make_disk(path: Path) -> Disk:
        disk = parts.make_disk(path)
        return cast("Disk", SwitchedDisk(disk, path, switches, parts.clock))

    return parts._replace(
        clock=SwitchedClock(parts.clock, switches),
        make_network=make_network,
        make_disk=make_disk,
    )


def with_switches(parts: Parts, path: Path) -> Parts:
    """Return the parts of a server process that obeys the switches at `path`, and the files beside."""
    in_order_path = path.with_name(IN_ORDER_NAME)
    faults_path = path.with_name(FAULTS_NAME)

    def injected_faults() -> tuple[FaultShown, ...]:
        seen, now_s = _read_faults(faults_path), parts.clock.monotonic_s()
        return tuple(one.shown(seen.names, now_s) for one in seen.faults)

    def recent_faults() -> tuple[RecentFault, ...]:
        return tuple(
            RecentFault(
                server=one.server,
                state=one.state,
                began=Timestamp(one.began_ns),
                ended=Timestamp(one.ended_ns),
            )
            for one in _read_faults(faults_path).recent
        )

    def node_order[T](items: Sequence[T], rng: SeededRandom) -> Iterator[T]:
        if in_order_path.exists():
            return iter(items)
        return parts.node_order(items, rng)

    return switched_parts(parts, Switches(path))._replace(
        injected_faults=injected_faults,
        recent_faults=recent_faults,
        is_local=path.with_name(LOCK_NAME).exists(),
        node_order=node_order,
    )


def _read_faults(path: Path) -> FaultsSeen:
    with suppress(FileNotFoundError):
        return msgspec.json.decode(path.read_bytes(), type=FaultsSeen)
    return FaultsSeen((), ())


def _next_look_s(left_s: float) -> float:
    """Return how long to wait for now; a timer below the grain would fire at once, and spin."""
    return min(max(left_s, TIMER_GRAIN_S), LOOK_S)


class SwitchedClock:
    """A clock whose wall time is shifted by the skew in `switches`; timers are not affected."""

    def __init__(self, clock: Clock, switches: Switches) -> None:
        self._clock = clock
        self._switches = switches
        self.monotonic_s = clock.monotonic_s
        self.sleep = clock.sleep
        self.call_later = clock.call_later

    def now_ns(self) -> int:
        return self._clock.now_ns() + self._switches.skew_ns


# The network


class SwitchedNetwork:
    """The network between servers, in which `switches` isolate this server, or hinder what it sends.

    A server sends its messages only on connections that it has dialled, so only those are
    hindered. The answer to a handshake, on an accepted connection, must pass: otherwise a cut in
    one direction would keep the other direction from connecting again.
    """

    def __init__(self, network: Network, switches: Switches, clock: Clock) -> None:
        self._network = network
        self._switches = switches
        self._clock = clock

    async def listen(
        self, host: str, port: int, accept: Callable[[], ConnectionHandler]
    ) -> Listener:
        return await self._network.listen(
            host, port, lambda: _Switched(accept(), self._switches, self._clock)
        )

    async def connect(
        self, host: str, port: int, handler: ConnectionHandler, *, deadline_s: float
    ) -> Connection:
        key = link_key(host, port)
        # Do not connect while the link is cut: the peer would get a connection that stays silent,
        # and would log and count it as refused.
        end_s = self._clock.monotonic_s() + deadline_s
        while self._switches.link_delay_s(key) == CUT:
            if self._clock.monotonic_s() >= end_s:
                raise TimeoutError
            await self._clock.sleep(LOOK_S)
        switched = _Switched(handler, self._switches, self._clock)
        await self._network.connect(host, port, switched, deadline_s=deadline_s)
        # The handler has sent its handshake by now. That is not delayed, or a link that is slower
        # than the limit on handshakes could never connect.
        switched.peer_key = key
        return switched


class _Switched:
    """Wraps a connection and its handler.

    In isolation, the connection is aborted as soon as it is used. On a link that is slow or cut,
    messages are held back in order, and not dropped: TCP leaves no gap in a connection that lives.
    The transport limits what is held, since `buffered_bytes` includes it.
    """

    _connection: Connection

    def __init__(
        self, handler: ConnectionHandler, switches: Switches, clock: Clock
    ) -> None:
        self.peer_key: int | None = None
        """The `link_key` of the server that was dialled; `None` for an accepted connection."""
        self._handler = handler
        self._switches = switches
        self._clock = clock
        self._held: deque[tuple[float, bytes]] = deque()
        """The messages that wait, each with the time at which it was written."""
        self._held_bytes = 0
        self._timer: Timer | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def on_made(self, connection: Connection) -> None:
        self._connection = connection
        self._handler.on_made(self)

    def on_bytes(self, data: bytes) -> None:
        if self._switches.is_isolated:
            self._connection.abort()
        else:
            self._handler.on_bytes(data)

    def on_lost(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._handler.on_lost()

    def buffered_bytes(self) -> int:
        return self._held_bytes + self._connection.buffered_bytes()

    def write(self, data: bytes) -> None:
        if not (self._held or self._delay_s()):
            self._send(data)
            return
        self._held.append((self._clock.monotonic_s(), data))
        self._held_bytes += len(data)
        if self._timer is None:
            self._release()

    def _delay_s(self) -> float:
        if self.peer_key is None:
            return 0.0
        return self._switches.link_delay_s(self.peer_key)

    def _release(self) -> None:
        """Send the messages that have waited long enough, and set a timer for the others."""
        self._timer = None
        delay_s, now_s = self._delay_s(), self._clock.monotonic_s()
        while self._held:
            written_s, data = self._held[0]
            if delay_s == CUT and now_s - written_s > HELD_S_MAX:
                self._connection.abort()
                return
            if (left_s := written_s + delay_s - now_s) > 0:
                self._timer = self._clock.call_later(
                    _next_look_s(left_s), self._release
                )
                return
            self._held.popleft()
            self._held_bytes -= len(data)
            self._send(data)

    def _send(self, data: bytes) -> None:
        if self._switches.is_isolated:
            self._connection.abort()
        else:
            self._connection.write(data)


# The disk


class SwitchedDisk:
    """A data directory in which `switches` delay or fail the writes of the journal.

    A full disk fails the very next write, as a file system that copies on write may. If only
    growing files failed, the journal's segment would take some 50,000 more writes.
    """

    def __init__(
        self, disk: Disk, path: Path, switches: Switches, clock: Clock
    ) -> None:
        self._disk = disk
        self._path = path
        self._switches = switches
        self._clock = clock

    def __getattr__(self, name: str) -> Any:
        return getattr(self._disk, name)

    def free_bytes(self) -> int | None:
        if self._switches.disk_errno == KINDS[FILL_DISK].disk_errno:
            return 0
        return self._disk.free_bytes()

    def create_file(self, name: str, bytes_allocated: int) -> _SwitchedFile:
        return self._wrap(name, self._disk.create_file(name, bytes_allocated))

    async def prepare_file(self, name: str, bytes_allocated: int) -> _SwitchedFile:
        return self._wrap(name, await self._disk.prepare_file(name, bytes_allocated))

    def open_file(self, name: str) -> _SwitchedFile:
        return self._wrap(name, self._disk.open_file(name))

    def _wrap(self, name: str, file: DiskFile) -> _SwitchedFile:
        return _SwitchedFile(file, self._path / name, self._switches, self._clock)


class _SwitchedFile:
    """A file of the journal. A sync without data passes: it comes from a timer, not from a write."""

    def __init__(
        self, file: DiskFile, path: Path, switches: Switches, clock: Clock
    ) -> None:
        self._file = file
        self._path = path
        self._switches = switches
        self._clock = clock

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    async def write_and_sync(self, offset: int, data: bytes, **options: Any) -> None:
        if data:
            await self._wait()
            self._fail_if_switched()
        await self._file.write_and_sync(offset, data, **options)

    def write_and_sync_now(self, offset: int, data: bytes, **options: Any) -> None:
        if data:
            self._fail_if_switched()
        self._file.write_and_sync_now(offset, data, **options)

    async def _wait(self) -> None:
        now_s = self._clock.monotonic_s
        began_s = now_s()
        while (left_s := began_s + self._switches.sync_delay_s - now_s()) > 0:
            await self._clock.sleep(_next_look_s(left_s))

    def _fail_if_switched(self) -> None:
        switches = self._switches
        if not switches.disk_errno:
            return
        # Another process ends the fault, and then reads `has_failed`. So look at the fault again
        # after setting that switch: either the other process sees the switch, or the write passes.
        switches.has_failed = True
        if code := switches.disk_errno:
            raise JournalError(f"cannot write {self._path}: {os.strerror(code)}")
        switches.has_failed = False
