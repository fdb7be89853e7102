"""Wraps a server's parts, so that they obey its fault switches."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from nodestate.clock import Clock
from nodestate.interfaces import Connection, ConnectionHandler, Listener, Network
from nodestate.local.switches import (
    FAULTS_NAME,
    IN_ORDER_NAME,
    LOCK_NAME,
    SWITCHES_VARIABLE,
    Switches,
)

if TYPE_CHECKING:
    from nodestate.planning.randomness import SeededRandom
    from nodestate.server.server import Parts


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


class SwitchedNetwork:
    """Wraps the network between servers so that `switches` can isolate this server.

    While the server is isolated, a connection is aborted as soon as it is used.
    """

    def __init__(self, network: Network, switches: Switches) -> None:
        self._network = network
        self._switches = switches

    async def listen(
        self, host: str, port: int, accept: Callable[[], ConnectionHandler]
    ) -> Listener:
        return await self._network.listen(
            host, port, lambda: _Switched(accept(), self._switches)
        )

    async def connect(
        self, host: str, port: int, handler: ConnectionHandler, *, deadline_s: float
    ) -> Connection:
        switched = _Switched(handler, self._switches)
        await self._network.connect(host, port, switched, deadline_s=deadline_s)
        return switched


class _Switched:
    """Wraps a connection and its handler, and aborts the connection if it is used in isolation."""

    _connection: Connection

    def __init__(self, handler: ConnectionHandler, switches: Switches) -> None:
        self._handler = handler
        self._switches = switches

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
        self._handler.on_lost()

    def write(self, data: bytes) -> None:
        if self._switches.is_isolated:
            self._connection.abort()
        else:
            self._connection.write(data)


def with_switches(parts: Parts, environment: Mapping[str, str]) -> Parts:
    """Return a server's `parts`, wrapped to obey the switches file that `environment` names.

    If the environment names no such file, the parts are returned unchanged.
    """
    if not environment.get(SWITCHES_VARIABLE):
        return parts
    path = Path(environment[SWITCHES_VARIABLE])
    switches = Switches(path)
    in_order_path = path.with_name(IN_ORDER_NAME)

    def make_network(*args: Any, **kwargs: Any) -> Network:
        return SwitchedNetwork(parts.make_network(*args, **kwargs), switches)

    def node_order[T](items: Sequence[T], rng: SeededRandom) -> Iterator[T]:
        if in_order_path.exists():
            return iter(items)
        return parts.node_order(items, rng)

    return parts._replace(
        clock=SwitchedClock(parts.clock, switches),
        make_network=make_network,
        fault_of=partial(_fault_of, path),
        is_local=path.with_name(LOCK_NAME).exists(),
        node_order=node_order,
    )


def _fault_of(path: Path, name: str) -> str:
    """Return the named server's faults, joined by commas; "" if it has none.

    `path` is that of the switches. The faults are in the file `FAULTS_NAME` beside it.
    """
    with suppress(FileNotFoundError):
        text = path.with_name(FAULTS_NAME).read_bytes()
        faults = msgspec.json.decode(text, type=dict[str, list[str]])
        return ", ".join(faults.get(name, ()))
    return ""
