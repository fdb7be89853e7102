"""`python -m nodestate.testing.switched_server agent …`: a server that obeys `Switches`.

Isolation happens in the server, not in a relay: with Raft's heartbeats going through the
test's process, a busy test or a debugger would cause elections.
"""

import os
import runpy
from collections.abc import Callable
from pathlib import Path
from typing import Any

from nodestate import server
from nodestate.clock import Clock, SystemClock
from nodestate.ports import Connection, ConnectionHandler, Listener, Network
from nodestate.replication.network import SystemNetwork
from nodestate.testing.switches import SWITCHES_VARIABLE, Switches


class SwitchedClock:
    """A clock whose wall time is off by the skew; timers are not affected."""

    def __init__(self, clock: Clock, switches: Switches) -> None:
        self._clock = clock
        self._switches = switches
        self.monotonic_s = clock.monotonic_s
        self.sleep = clock.sleep
        self.call_later = clock.call_later

    def now_ns(self) -> int:
        return self._clock.now_ns() + self._switches.skew_ns


class SwitchedNetwork:
    """The network between servers; in isolation, a connection breaks when it is used."""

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
    """Wraps a connection and its handler, to abort it on use during isolation."""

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


def main() -> None:
    switches = Switches(Path(os.environ[SWITCHES_VARIABLE]))
    vars(server).update(
        SystemClock=lambda: SwitchedClock(SystemClock(), switches),
        SystemNetwork=lambda *args, **kwargs: SwitchedNetwork(
            SystemNetwork(*args, **kwargs), switches
        ),
    )
    runpy.run_module("nodestate", run_name="__main__")


if __name__ == "__main__":
    main()
