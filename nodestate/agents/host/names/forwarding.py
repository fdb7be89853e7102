"""Passes DNS packets to the machine's resolvers. Run as a module, this is the stand-in.

A container has the agent as its only name server: musl asks all its servers at once, and
would take another's NXDOMAIN for `.consul`. So a stand-in forwards while no agent runs.
"""

import asyncio
import os
import re
import socket
import sys
from collections.abc import Collection
from contextlib import closing, suppress
from pathlib import Path
from subprocess import PIPE, STDOUT, Popen
from typing import Any, Final

from nodestate.agents.host.names.askers import Askers
from nodestate.clock import SystemClock

PORT: Final = 53
OF_MACHINE: Final = Path("/etc/resolv.conf")
OF_RESOLVED: Final = Path("/run/systemd/resolve/resolv.conf")
RESOLVED_STUBS: Final = ("127.0.0.53", "127.0.0.54")
RESOLVERS_MAX: Final = 3
FORWARD_S_MAX: Final = 4.5
WAITING_MAX: Final = 512
"""Questions that wait for resolvers; as many again may wait for the servers."""
PACKET_BYTES_MAX: Final = 65_535
HEADER_BYTES: Final = 12


def read_resolvers(own: Collection[str]) -> list[str]:
    """Leave out `own` and systemd-resolved, which would send the question back."""
    for path in (OF_MACHINE, OF_RESOLVED):
        with suppress(OSError):
            text = path.read_text("ascii", errors="replace")
            found = re.findall(r"(?m)^nameserver[ \t]+([\da-fA-F]*[.:][^\s#;]+)", text)
            if others := [one for one in found if one not in {*own, *RESOLVED_STUBS}]:
                return others[:RESOLVERS_MAX]
    return []


async def forward(packet: bytes, own: Collection[str], *, is_tcp: bool) -> bytes:
    """Ask the resolvers in turn; return nothing if none answers."""
    resolvers, answer = read_resolvers(own), b""
    for host in resolvers:
        with suppress(OSError, EOFError):
            async with asyncio.timeout(FORWARD_S_MAX / len(resolvers)):
                got = await (_by_tcp if is_tcp else _by_udp)(packet, host)
            if len(got) >= HEADER_BYTES and got[:2] == packet[:2]:
                answer = got
                if answer[3] & 0xF not in (2, 5):  # SERVFAIL, REFUSED
                    break
    return answer


async def _by_udp(packet: bytes, host: str) -> bytes:
    with socket.socket(family_of(host), socket.SOCK_DGRAM) as udp:
        udp.setblocking(False)
        udp.connect(socket.getaddrinfo(host, PORT, flags=socket.AI_NUMERICHOST)[0][4])
        udp.send(packet)
        return await asyncio.get_running_loop().sock_recv(udp, PACKET_BYTES_MAX)


async def _by_tcp(packet: bytes, host: str) -> bytes:
    reader, writer = await asyncio.open_connection(host, PORT)
    with closing(writer):
        writer.write(len(packet).to_bytes(2) + packet)
        return await read_packet(reader)


async def read_packet(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(2)))


def family_of(host: str) -> int:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def start_stand_in(data_dir: Path, host: str, udp: int, own: set[str]) -> Popen[bytes]:
    dismiss_stand_ins(data_dir, host)
    words = [sys.executable, "-P", "-m", __name__, str(udp), *own]
    with (data_dir / f"dns-stand-in-{host}").open("wb") as log:
        streams: Any = {"stdin": PIPE, "stdout": log, "stderr": STDOUT}
        return Popen(words, pass_fds=[udp], start_new_session=True, **streams)  # noqa: S603  our own module


def dismiss_stand_ins(data_dir: Path, host: str = "*") -> None:
    for path in data_dir.glob(f"dns-stand-in-{host}"):
        path.unlink()


async def _stand_in(udp: socket.socket, own: Collection[str]) -> None:
    """Serve until the file that is standard output has been removed."""

    async def relay(packet: bytes, asker: Any) -> None:
        if answer := await forward(packet, own, is_tcp=False):
            with suppress(OSError):
                udp.sendto(answer, asker)

    loop, askers = asyncio.get_running_loop(), Askers(SystemClock())
    async with asyncio.TaskGroup() as group:
        while os.fstat(1).st_nlink:
            with suppress(OSError):
                async with asyncio.timeout(1):
                    packet, asker = await loop.sock_recvfrom(udp, PACKET_BYTES_MAX)
                # Without an answer the container asks again, and finds the next agent.
                if b"\x06consul\x00" in packet.lower():
                    continue
                if askers.allows(asker[0]) and len(asyncio.all_tasks()) < WAITING_MAX:
                    group.create_task(relay(packet, asker))


if __name__ == "__main__":
    sys.stdin.read()  # returns when the agent has ended, in whatever way
    asyncio.run(_stand_in(socket.socket(fileno=int(sys.argv[1])), sys.argv[2:]))
