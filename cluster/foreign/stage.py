"""Runs another system's servers as a `Stage`, for the faults that need no help from a server."""

import asyncio
import socket
import struct
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, override

import aiohttp

from cluster.foreign.system import PORTS, addresses
from cluster.inside.orders import Action, DiskOrder, Effect
from cluster.real.packets import Packets
from cluster.real.relay import CLIENTS, Relay
from cluster.real.servers import Member
from cluster.real.stage import RealStage
from cluster.stage import Count
from nodestate.local.probe import STANDING_S, Standing
from nodestate.local.processes import ServerFiles, Setting, tied_group

NO_ANSWER: Final = (OSError, aiohttp.ClientError)
DETACH_S_MAX: Final = 2.0
SYSTEM_CALLS: Final = {
    Action.SYNC: "fsync,fdatasync",
    Action.WRITE: "write,pwrite64,writev,pwritev,fallocate",
}
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_ANY: Final = -1
_HEADER: Final = struct.Struct("=IHH8x")
_INODE: Final = struct.Struct("=68xI")


class ForeignServer(Member):
    """One server of another system, with the user's command and adapter."""

    def __init__(
        self, number: int, data_dir: Path, command: Sequence[str], adapter: Any
    ) -> None:
        own = addresses(number)
        files = ServerFiles(
            name=own["name"],
            http=own["client"],
            peer=own["peer"],
            config_path=Path(),
            data_dir=data_dir,
            log_path=data_dir.with_suffix(".log"),
            directory=data_dir.parent,
        )
        super().__init__(files, number, files.directory)
        self.host, self.peer_port = own["host"], PORTS["peer_listen"]
        self.adapter = adapter
        self._command = command

    @override
    def start(self, prefix: Sequence[str] = ()) -> None:
        self.standing, self.excused_until_s = Standing(), 0.0
        self.files.data_dir.mkdir(mode=0o700, exist_ok=True)
        self.process.start(command=(*prefix, *self._command))

    @override
    async def ask_standing(self, session: aiohttp.ClientSession) -> Standing:
        if not hasattr(self.adapter, "role"):
            return Standing(role="up")
        with suppress(*NO_ANSWER):
            role, term = await asyncio.wait_for(self.adapter.role(), STANDING_S)
            return Standing(role=role, term=term)
        return Standing()


class ForeignStage(RealStage):
    """The `Stage` through which the lab's faults act on another system's servers.

    It may run only in a network namespace of its own, since it changes the routes.
    """

    def __init__(self, servers: Sequence[ForeignServer], seed: int) -> None:
        self.servers = servers
        self.problems: list[str] = []
        directory, packets = servers[0].files.directory, Packets(seed)
        super().__init__(
            directory, count=len(servers), settings={}, seed=seed, packets=packets
        )

    @override
    def _lay_out(self, count: int, settings: Mapping[str, Setting]) -> Sequence[Member]:
        return self.servers

    @override
    def remark(self, promise: str, text: str) -> None:
        self.problems.append(text)
        super().remark(promise, text)

    @override
    def _relays_of(self, member: Member) -> Iterator[Relay]:
        yield Relay(
            self._links,
            member.name,
            front=member.files.peer,
            via=partial(self._route, member),
            has_messages=False,
            sender_at=partial(self._owner_of, member),
        )

    def _owner_of(self, dialled: Member, address: tuple[str, int]) -> str:
        """Return the name of the server that has connected to `dialled` from `address`.

        The server is found by which process owns the socket, so this works for any protocol.
        Returns `CLIENTS` if no server owns the socket.
        """
        link = f"socket:[{_inode(address, (dialled.host, PORTS['peer']))}]"
        for server in self.servers:
            with suppress(OSError):  # the server's process has ended
                for descriptor in Path(f"/proc/{server.process.pid}/fd").iterdir():
                    with suppress(FileNotFoundError):
                        if descriptor.readlink().name == link:
                            return server.name
        return CLIENTS

    @override
    @contextmanager
    def ordered(self, name: str, order: DiskOrder) -> Iterator[Count]:
        """Have strace delay or fail system calls on the files that the server has now."""
        member, calls = self.members[name], SYSTEM_CALLS[order.action]
        fails, data_dir = order.effect is Effect.FAIL, member.files.data_dir
        effect = f"error={order.errno}" if fails else f"delay_enter={order.delay_ms}000"
        trace = data_dir.with_suffix(".strace")
        trace.write_bytes(b"")
        command = ["strace", "-f", f"-p{member.process.pid}", f"-o{trace}"]
        command += [f"-etrace={calls}", f"-einject={calls}:{effect}"]
        command += [f"-P{path}" for path in (data_dir, *data_dir.rglob("*"))]
        with subprocess.Popen(
            command, stderr=subprocess.DEVNULL, process_group=tied_group()
        ) as tracer:
            try:
                yield lambda: trace.read_bytes().count(
                    b"(INJECTED)" if fails else b"(DELAYED)"
                )
            finally:
                tracer.terminate()
                with suppress(subprocess.TimeoutExpired):
                    tracer.wait(DETACH_S_MAX)
                tracer.kill()
        if fails:
            # The server may have given up on its disk: an operator would restart it.
            self.kill(name)


def _inode(near: tuple[str, int], far: tuple[str, int]) -> int | None:
    """Return the inode of one TCP socket, or `None` if the socket is gone; see sock_diag(7).

    psutil would read all of /proc/net/tcp, which can take 40 ms. The peers of a server that is down
    try to connect so often that the relays would then have no time for anything else.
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
