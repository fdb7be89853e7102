"""Another system's servers as processes, with relays and packets between them."""

import socket
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from cluster.foreign.system import PORTS, Registers, System, addresses
from cluster.real.packets import Packets
from nodestate.processes import ServerFiles, ServerProcess
from nodestate.testing.relay import CLIENTS, Links, Relay

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_ANY: Final = -1
_HEADER: Final = struct.Struct("=IHH8x")
_INODE: Final = struct.Struct("=68xI")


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

    def has_open(self, link: str) -> bool:
        with suppress(OSError):  # it has ended
            for descriptor in Path(f"/proc/{self.process.pid}/fd").iterdir():
                with suppress(FileNotFoundError):
                    if descriptor.readlink().name == link:
                        return True
        return False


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
                    sender_at=partial(self._owner_of, server),
                )
                await relay.start()
                ending.push_async_callback(relay.close)
                server.start()
                ending.callback(server.kill)
            yield

    def _way_to(self, server: ForeignServer, sender: str) -> tuple[str, str | None]:
        hosts = {one.name: one.host for one in self.servers}
        return self.packets.beyond(server.peer_listen), hosts.get(sender)

    def _owner_of(self, dialled: ForeignServer, address: tuple[str, int]) -> str:
        """Return whose process has the socket: that works for any protocol."""
        link = f"socket:[{_inode(address, (dialled.host, PORTS['peer']))}]"
        for server in self.servers:
            if server.process.is_running and server.has_open(link):
                return server.name
        return CLIENTS


def _inode(near: tuple[str, int], far: tuple[str, int]) -> int | None:
    """Look up one TCP socket, see sock_diag(7); `None` if it is gone.

    psutil reads all of /proc/net/tcp, which can take 40 ms. The peers of a server that is
    down dial so often that the relays would then have no time for anything else.
    """
    request = struct.pack("=BBxxi", socket.AF_INET, socket.IPPROTO_TCP, _ANY)
    hosts = socket.inet_aton(near[0]), socket.inet_aton(far[0])
    request += struct.pack("!HH16s16s4xq", near[1], far[1], *hosts, _ANY)
    header = _HEADER.pack(
        _HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST
    )
    with socket.socket(
        socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG
    ) as diag:
        diag.send(header + request)
        answer = diag.recv(4096)
    if _HEADER.unpack_from(answer)[1] != _SOCK_DIAG_BY_FAMILY:
        return None
    return int(_INODE.unpack_from(answer, _HEADER.size)[0])
