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
from itertools import takewhile
from pathlib import Path
from subprocess import PIPE, STDOUT, Popen
from typing import Any, Final

from nodestate.agents.host.names.askers import Askers
from nodestate.clock import SystemClock

PORT: Final = 53
OF_MACHINE: Final = Path("/etc/resolv.conf")
OF_RESOLVED: Final = Path("/run/systemd/resolve/resolv.conf")
OF_STUB: Final = OF_RESOLVED.with_name("stub-resolv.conf")
RESOLVED_CONFIG: Final = Path("/etc/systemd/resolved.conf")
OF_DOCKER: Final = Path("/etc/docker/daemon.json")
RESOLVED_STUBS: Final = ("127.0.0.53", "127.0.0.54")
RESOLVERS_MAX: Final = 3
FORWARD_S_MAX: Final = 4.5
TURN_S: Final = 3.0
SILENT_TURN_S: Final = 0.1
WAITING_MAX: Final = 512
"""Questions that wait for resolvers; as many again may wait for the servers."""
PACKET_BYTES_MAX: Final = 65_535
HEADER_BYTES: Final = 12
_ONE_LABEL: Final = re.compile(rb"(?s).{13}[\w-]+\0")


def _find(pattern: str, *paths: Path) -> list[str]:
    found = []
    for path in paths:
        with suppress(OSError):
            found += re.findall(pattern, path.read_text("ascii", errors="replace"))
    return found


def read_resolvers(skipped: Collection[str], *paths: Path) -> list[str]:
    """Return the name servers of the first file that has any but the skipped ones."""
    for path in paths:
        found = _find(r"(?m)^nameserver[ \t]+([\da-fA-F]*[.:][^\s#;]+)", path)
        if others := [one for one in dict.fromkeys(found) if one not in skipped]:
            return others[:RESOLVERS_MAX]
    return []


def _of_docker(looping: Collection[str]) -> list[str]:
    """Return the name servers of Docker's settings, up to one that leads back here."""
    listed = "".join(_find(r'"dns"\s*:\s*\[([^]]*)', OF_DOCKER))
    hosts = re.findall(r'"([\w.:%-]+)"', listed)[:RESOLVERS_MAX]
    return [*takewhile(lambda one: one not in looping, hosts)]


def _resolved_setting(key: str) -> list[str]:
    paths = [RESOLVED_CONFIG, *Path(f"{RESOLVED_CONFIG}.d").glob("*.conf")]
    return " ".join(_find(rf"(?m)^{key} *=(.*)", *paths)).lower().split()


def _is_resolved(host: str, port: int, *, is_tcp: bool) -> bool:
    """Say whether systemd-resolved asks; a port that has closed may have been its own."""
    with suppress(OSError, ValueError):
        user = str(OF_RESOLVED.stat().st_uid)
        # The tables are slow to read, and containers on the host's network ask much.
        servers = f"127.0.0.1 {_resolved_setting('DNS')} {OF_RESOLVED.read_text()}"
        if host in servers:
            tables = Path("/proc/net").glob("tcp*" if is_tcp else "udp*")
            owners = _find(rf":{port:04X} \w+:\w+ \w+ \S+ \S+ \w+ +(\d+)", *tables)
            return not owners or user in owners
    return False


def _has_global_domain(packet: bytes) -> bool:
    """Say whether systemd-resolved asks none but its global servers for a name."""
    labels = ([*re.findall(r"[^~.]+", x), ""] for x in _resolved_setting("Domains"))
    endings = ("".join(chr(len(x)) + x for x in one).encode() for one in labels)
    return any(one in packet.lower() for one in endings)


class Forwarder:
    """Asks the resolvers in their order: an earlier one may know names that others deny."""

    def __init__(self, own: Collection[str], askers: Askers) -> None:
        self._own, self._askers = own, askers
        self.latest: dict[str, asyncio.Task[bytes]] = {}
        """The last question to each resolver. Until it is answered, that one is silent."""

    async def forward(self, query: bytes, ip: str, port: int, *, is_tcp: bool) -> bytes:
        """Return the answer for an asker, or nothing. No port: the agent asks for it."""
        interface = self._askers.interface_of(ip)
        uplinks = read_resolvers(self._own, OF_RESOLVED)
        if interface == "lo" and port and _is_resolved(ip, port, is_tcp=is_tcp):
            # The agent is a global server of resolved, whose stub would send the
            # question back. It asks its other servers itself, perhaps by TLS.
            others = read_resolvers({*self._own, *RESOLVED_STUBS, *uplinks}, OF_MACHINE)
            hosts = uplinks if _has_global_domain(query) else others
            refusal = query[:2] + bytes([query[2] | 0x80, 5]) + query[4:]  # REFUSED
            return await self._race(query, hosts, is_tcp=is_tcp) or refusal
        if self._askers.is_container(ip) and (hosts := _of_docker({*self._own, ip})):
            return await self._race(query, hosts, is_tcp=is_tcp)
        hosts = read_resolvers(self._own, OF_MACHINE, OF_STUB)
        # Docker's default bridge knows nothing of the stub's own ways: seconds of LLMNR for
        # `nas`, REFUSED for `db.local`, and 127.0.1.1, flagged AA, for the machine's name.
        spares_stub = interface == "docker0" and {*hosts} <= {*RESOLVED_STUBS}
        if spares_stub and uplinks and _ONE_LABEL.match(query):
            return await self._race(query, uplinks, is_tcp=is_tcp)
        answer = await self._race(query, hosts, is_tcp=is_tcp)
        if spares_stub and answer and (answer[3] & 0xF == 5 or answer[2] & 4):
            return await self._race(query, uplinks, is_tcp=is_tcp) or answer
        return answer

    async def _race(self, packet: bytes, hosts: list[str], *, is_tcp: bool) -> bytes:
        waiting: set[asyncio.Task[bytes]] = set()
        asked, answer, host = {}, b"", ""
        try:
            while hosts or waiting:
                if hosts:
                    host = hosts.pop(0)
                    asked[host] = asyncio.create_task(_ask(packet, host, is_tcp=is_tcp))
                    waiting.add(asked[host])
                last = self.latest.get(host)
                is_silent = last and not (last.done() and last.result())
                turn_s = SILENT_TURN_S if is_silent else TURN_S
                done, waiting = await asyncio.wait(
                    waiting, timeout=turn_s, return_when=asyncio.FIRST_COMPLETED
                )
                for answer in filter(None, (one.result() for one in done)):
                    if answer[3] & 0xF not in (2, 5):  # SERVFAIL, REFUSED
                        return answer
            return answer
        finally:
            for host, task in asked.items():
                if host in self.latest and not self.latest[host].done():
                    task.cancel()
                else:
                    self.latest[host] = task


async def _ask(packet: bytes, host: str, *, is_tcp: bool) -> bytes:
    with suppress(OSError, EOFError, UnicodeError):  # the last for a mistyped address
        async with asyncio.timeout(FORWARD_S_MAX):
            answer = await (_by_tcp if is_tcp else _by_udp)(packet, host)
        if len(answer) >= HEADER_BYTES and answer[:2] == packet[:2]:
            return answer
    return b""


async def _by_udp(packet: bytes, host: str) -> bytes:
    family, *_, address = socket.getaddrinfo(host, PORT, flags=socket.AI_NUMERICHOST)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as udp:
        udp.setblocking(False)
        udp.connect(address)
        udp.send(packet)
        return await asyncio.get_running_loop().sock_recv(udp, PACKET_BYTES_MAX)


async def _by_tcp(packet: bytes, host: str) -> bytes:
    reader, writer = await asyncio.open_connection(host, PORT)
    with closing(writer):
        writer.write(len(packet).to_bytes(2) + packet)
        return await read_packet(reader)


async def read_packet(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(2)))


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
        if answer := await forwarder.forward(packet, asker[0], asker[1], is_tcp=False):
            with suppress(OSError):
                udp.sendto(answer, asker)

    loop, askers = asyncio.get_running_loop(), Askers(SystemClock())
    forwarder = Forwarder(own, askers)
    async with asyncio.TaskGroup() as group:
        while os.fstat(1).st_nlink:
            with suppress(OSError):
                async with asyncio.timeout(1):
                    packet, asker = await loop.sock_recvfrom(udp, PACKET_BYTES_MAX)
                # Without an answer the container asks again, and finds the next agent.
                if len(packet) < HEADER_BYTES or b"\x06consul\x00" in packet.lower():
                    continue
                if askers.allows(asker[0]) and len(asyncio.all_tasks()) < WAITING_MAX:
                    group.create_task(relay(packet, asker))


if __name__ == "__main__":
    sys.stdin.read()  # returns when the agent has ended, in whatever way
    asyncio.run(_stand_in(socket.socket(fileno=int(sys.argv[1])), sys.argv[2:]))
