"""Another system's servers as processes, with relays and packets between them."""

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import psutil

from cluster.foreign.system import Registers, System, addresses
from cluster.real.packets import Packets
from nodestate.processes import ServerFiles, ServerProcess
from nodestate.testing.relay import CLIENTS, Links, Relay


class ForeignServer:
    """One server; `role` is what it last said of itself."""

    def __init__(
        self,
        system: System,
        number: int,
        here: Path,
        directory: Path,
        adapter: Callable[[str], Registers],
    ) -> None:
        own = addresses(number)
        self.name, self.host, self.peer_listen = (
            own["name"],
            own["host"],
            own["peer_listen"],
        )
        self.role = ""
        self.unanswered_count = 0
        self.registers = adapter(own["client"])
        self.files = ServerFiles(
            name=self.name,
            http=own["client"],
            peer=own["peer"],
            config_path=here,
            data_dir=directory / self.name,
            log_path=directory / f"{self.name}.log",
            directory=directory,
        )
        self.process = ServerProcess(self.files)
        self._command = system.command_of(number, here=here, data=self.files.data_dir)

    def start(self) -> None:
        self.files.data_dir.mkdir(mode=0o700, exist_ok=True)
        self.process.start(command=self._command)

    def kill(self) -> None:
        if self.process.is_running:
            self.process.kill()


class ForeignSite:
    """All servers. Only for a network namespace of its own, whose routes it changes."""

    def __init__(self, servers: list[ForeignServer], seed: int) -> None:
        self.servers = servers
        self.links = Links(seed)
        self.packets = Packets(seed)

    def others(self, server: ForeignServer) -> list[ForeignServer]:
        return [one for one in self.servers if one is not server]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with AsyncExitStack() as ending:
            self.packets.start()
            ending.callback(self.packets.close)
            for server in self.servers:
                relay = Relay(
                    self.links,
                    server.name,
                    front=server.files.peer,
                    via=partial(self._way_to, server),
                    has_messages=False,
                    sender_at=self._owner_of,
                )
                await relay.start()
                ending.push_async_callback(relay.close)
                server.start()
                ending.callback(server.kill)
            yield

    def _way_to(self, server: ForeignServer, sender: str) -> tuple[str, str | None]:
        hosts = {one.name: one.host for one in self.servers}
        return self.packets.beyond(server.peer_listen), hosts.get(sender)

    def _owner_of(self, address: tuple[str, int]) -> str:
        """Return whose process has the socket: that works for any protocol."""
        for server in self.servers:
            if server.process.is_running:
                with suppress(psutil.Error):
                    sockets = psutil.Process(server.process.pid).net_connections("tcp")
                    if any(one.laddr[1:] == address[1:] for one in sockets):
                        return server.name
        return CLIENTS
