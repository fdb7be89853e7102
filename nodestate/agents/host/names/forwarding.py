"""Forwards DNS queries to the machine's resolvers. Run as a program, this is the stand-in below.

A container has the agent as its only name server: musl asks all its servers at once, and
would accept another server's NXDOMAIN for `.consul`. So that containers still find other
names while no agent runs, a stand-in process then forwards their queries.

"The stub" is systemd-resolved's local listener, and "uplinks" are the servers that it asks.
"""

import asyncio
import json
import os
import re
import socket
import sys
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from itertools import takewhile
from pathlib import Path
from subprocess import PIPE, STDOUT, Popen
from typing import Any, Final, NamedTuple

from nodestate.agents.host.names.askers import Askers
from nodestate.clock import SystemClock
from nodestate.system.transports import write_if_open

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
"""How long to wait for a resolver before the next one is asked too."""
SILENT_TURN_S: Final = 0.1
"""The same wait, for a resolver that has not answered its latest query."""
WAITING_MAX: Final = 512
"""The maximum number of queries that may wait for the machine's resolvers. The same limit applies
separately to queries that wait for the cluster's servers."""
PACKET_BYTES_MAX: Final = 65_535
_STDOUT: Final = 1

# The header of a packet (RFC 1035, section 4.1.1)

HEADER_BYTES: Final = 12
_ID: Final = slice(0, 2)
_FLAGS: Final = 2
_IS_ANSWER: Final = 0x80  # QR
_IS_AUTHORITATIVE: Final = 0x04  # AA
_CODE: Final = 3
_CODE_MASK: Final = 0x0F
_SERVFAIL: Final = 2
_REFUSED: Final = 5
_ONE_LABEL: Final = re.compile(rb"(?s).{13}[\w-]+\0")
"""Matches a query for a name without dots: the header, a length, a label, the name's end."""


def _code_of(answer: bytes) -> int:
    return answer[_CODE] & _CODE_MASK


def _is_authoritative(answer: bytes) -> bool:
    return bool(answer[_FLAGS] & _IS_AUTHORITATIVE)


def _refusal_of(query: bytes) -> bytes:
    answer = bytearray(query)
    answer[_FLAGS] |= _IS_ANSWER
    answer[_CODE] = _REFUSED
    return bytes(answer)


# Choosing resolvers: pure functions


class Choice(NamedTuple):
    """The resolvers for one query, in the order in which they are asked."""

    hosts: Sequence[str]
    instead_of_stub: Sequence[str] = ()
    """The resolvers to ask next if `hosts` is systemd-resolved's stub, and the stub refuses the
    query or answers it from its own data."""
    refuses_if_unanswered: bool = False


def choose_resolvers(
    query: bytes,
    interface: str,
    *,
    of_docker: Sequence[str],
    of_machine: Sequence[str],
    uplinks: Sequence[str],
) -> Choice:
    """Choose the resolvers for a query from a container or a process on `interface`.

    `of_docker` has the resolvers of Docker's settings, and is empty for a process.
    """
    if of_docker:
        return Choice(of_docker)
    has_only_stub = all(host in RESOLVED_STUBS for host in of_machine)
    if interface != "docker0" or not has_only_stub:
        return Choice(of_machine)
    # Without the agent, a container on Docker's default bridge asks the uplinks. The stub
    # treats some names differently: it tries LLMNR for seconds for `nas`, refuses
    # `db.local`, and answers 127.0.1.1, flagged as authoritative, for the machine's name.
    # So the uplinks are asked if the stub refuses a name, or finds it in /etc/hosts.
    if uplinks and _ONE_LABEL.match(query):
        return Choice(uplinks)
    return Choice(of_machine, instead_of_stub=uplinks)


def choose_for_resolved(
    query: bytes,
    *,
    global_domains: Sequence[str],
    of_machine: Sequence[str],
    uplinks: Sequence[str],
) -> Choice:
    """Choose the resolvers for a query from systemd-resolved, which has the agent as global server.

    resolved asks its uplinks (its upstream servers) itself, perhaps by TLS. So they get a query
    from here only for a name in `global_domains`, which resolved sends to its global servers alone.
    `of_machine` must have neither the uplinks nor resolved's own stub listener, which would send
    the query back.
    """
    if any(_encode_name(domain) in query.lower() for domain in global_domains):
        return Choice(uplinks, refuses_if_unanswered=True)
    return Choice(of_machine, refuses_if_unanswered=True)


def _encode_name(domain: str) -> bytes:
    """Return a domain of resolved's settings, such as `~corp.test`, as a packet has it."""
    labels = re.findall(r"[^~.]+", domain)
    return "".join(chr(len(label)) + label for label in labels).encode() + b"\0"


# Reading the machine's settings


def _find(pattern: str, *paths: Path) -> list[str]:
    """Return a pattern's matches in all of the files that can be read."""
    found = []
    for path in paths:
        with suppress(OSError):
            found += re.findall(pattern, path.read_text("ascii", errors="replace"))
    return found


def read_resolvers(skipped: Collection[str], *paths: Path) -> list[str]:
    """Return the name servers not in `skipped`, from the first resolv.conf that has any."""
    for path in paths:
        found = _find(r"(?m)^nameserver[ \t]+([\da-fA-F]*[.:][^\s#;]+)", path)
        if others := [host for host in dict.fromkeys(found) if host not in skipped]:
            return others[:RESOLVERS_MAX]
    return []


def _read_docker_resolvers(looping: Collection[str]) -> list[str]:
    """Return the name servers in Docker's settings that precede the first one in `looping`.

    `looping` has the addresses from which a query would come back to the agent.

    Later servers are only fallbacks: with `["172.17.0.1", "8.8.8.8"]`, where the first is the
    agent, private names must not go to the public resolver.
    """
    try:
        settings = json.loads(OF_DOCKER.read_text("utf-8-sig", errors="replace"))
    except OSError, ValueError:
        return []
    listed = settings.get("dns") if isinstance(settings, dict) else None
    if not isinstance(listed, list):
        return []
    hosts = [host for host in listed if isinstance(host, str) and host]
    return list(takewhile(lambda host: host not in looping, hosts[:RESOLVERS_MAX]))


def _read_resolved_setting(key: str) -> list[str]:
    """Return the words of a setting of systemd-resolved, from all its files, in lower case."""
    paths = [RESOLVED_CONFIG, *Path(f"{RESOLVED_CONFIG}.d").glob("*.conf")]
    return " ".join(_find(rf"(?m)^{key} *=(.*)", *paths)).lower().split()


def _is_from_resolved(ip: str, port: int, *, is_tcp: bool) -> bool:
    """Say whether the local socket that sent a query belongs to systemd-resolved's user.

    A socket that has closed already counts too, since it may have been resolved's.
    """
    with suppress(OSError, ValueError):
        resolved_user = str(OF_RESOLVED.stat().st_uid)
        # The kernel's tables of sockets are slow to read, and containers on the host's
        # network ask often. So read the tables only for an address that resolved knows.
        known = f"127.0.0.1 {_read_resolved_setting('DNS')} {OF_RESOLVED.read_text()}"
        if ip in known:
            tables = Path("/proc/net").glob("tcp*" if is_tcp else "udp*")
            # The local port, five other columns, and the user's id.
            owners = _find(rf":{port:04X} \w+:\w+ \w+ \S+ \S+ \w+ +(\d+)", *tables)
            return not owners or resolved_user in owners
    return False


# Asking resolvers


class Forwarder:
    """Forwards DNS queries to the machine's resolvers.

    The resolvers are asked in their configured order, since an earlier one may know names that
    others deny. `own` has the agent's own addresses, which are never asked.
    """

    def __init__(self, own: Collection[str], askers: Askers) -> None:
        self._own = own
        self._askers = askers
        self.latest: dict[str, asyncio.Task[bytes]] = {}
        """A recent query to each resolver. A resolver counts as silent until it has answered."""

    async def forward(self, query: bytes, ip: str, port: int, *, is_tcp: bool) -> bytes:
        """Return the answer to a query from `ip` and `port`, or `b""` if there is none.

        Port 0 means that the agent made the query itself, to follow an alias for `ip`.
        """
        choice = self._choose(query, ip, port, is_tcp=is_tcp)
        answer = await self._race(query, choice.hosts, is_tcp=is_tcp)
        if not answer:
            return _refusal_of(query) if choice.refuses_if_unanswered else b""
        is_stubs_own = _code_of(answer) == _REFUSED or _is_authoritative(answer)
        if choice.instead_of_stub and is_stubs_own:
            better = await self._race(query, choice.instead_of_stub, is_tcp=is_tcp)
            return better or answer
        return answer

    def _choose(self, query: bytes, ip: str, port: int, *, is_tcp: bool) -> Choice:
        """Find out who asks, read the settings that apply, and choose the resolvers."""
        interface = self._askers.interface_of(ip)
        uplinks = read_resolvers(self._own, OF_RESOLVED)
        if interface == "lo" and port and _is_from_resolved(ip, port, is_tcp=is_tcp):
            skipped = {*self._own, *RESOLVED_STUBS, *uplinks}
            return choose_for_resolved(
                query,
                global_domains=_read_resolved_setting("Domains"),
                of_machine=read_resolvers(skipped, OF_MACHINE),
                uplinks=uplinks,
            )
        of_docker = []
        if self._askers.is_container(ip):
            of_docker = _read_docker_resolvers(looping={*self._own, ip})
        return choose_resolvers(
            query,
            interface,
            of_docker=of_docker,
            of_machine=read_resolvers(self._own, OF_MACHINE, OF_STUB),
            uplinks=uplinks,
        )

    async def _race(self, query: bytes, hosts: Sequence[str], *, is_tcp: bool) -> bytes:
        """Ask the resolvers in turn; return the first answer that is neither SERVFAIL nor REFUSED.

        Without such an answer, return the last answer, or `b""` if there was none.

        The next resolver is asked when an earlier one fails, or when the turn of the
        previous one ends. An answer that comes after its resolver's turn still counts.
        """
        unasked = list(hosts)
        asked: dict[str, asyncio.Task[bytes]] = {}
        waiting: set[asyncio.Task[bytes]] = set()
        answer = b""
        host = ""
        try:
            while unasked or waiting:
                if unasked:
                    host = unasked.pop(0)
                    asked[host] = asyncio.create_task(_ask(query, host, is_tcp=is_tcp))
                    waiting.add(asked[host])
                turn_s = SILENT_TURN_S if self._is_silent(host) else TURN_S
                done, waiting = await asyncio.wait(
                    waiting, timeout=turn_s, return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    if task.result():
                        answer = task.result()
                        if _code_of(answer) not in (_SERVFAIL, _REFUSED):
                            return answer
            return answer
        finally:
            # One open query for each resolver shows when it answers again. More would
            # keep a socket open for every query that a silent resolver was sent.
            for host, task in asked.items():
                if host in self.latest and not self.latest[host].done():
                    task.cancel()
                else:
                    self.latest[host] = task

    def _is_silent(self, host: str) -> bool:
        """Say whether the latest query to a resolver is still open, or got no answer."""
        latest = self.latest.get(host)
        if latest is None:
            return False
        return not latest.done() or not latest.result()


async def _ask(packet: bytes, host: str, *, is_tcp: bool) -> bytes:
    """Return one resolver's answer, or `b""` if no answer to this query comes in time."""
    exchange = _by_tcp if is_tcp else _by_udp
    # A mistyped address, such as `10.7..1`, raises `UnicodeError`.
    with suppress(OSError, EOFError, UnicodeError):
        async with asyncio.timeout(FORWARD_S_MAX):
            answer = await exchange(packet, host)
        if len(answer) >= HEADER_BYTES and answer[_ID] == packet[_ID]:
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
        write_if_open(writer.transport, len(packet).to_bytes(2) + packet)
        return await read_packet(reader)


async def read_packet(reader: asyncio.StreamReader) -> bytes:
    """Read one DNS packet from TCP, where two bytes with its length precede it."""
    length = int.from_bytes(await reader.readexactly(2))
    return await reader.readexactly(length)


# The stand-in


def start_stand_in(data_dir: Path, host: str, udp: int, own: set[str]) -> Popen[bytes]:
    """Start a process that will forward queries on the socket `udp` once this agent ends.

    It replaces an earlier stand-in for the address `host`. `own` has the agent's addresses.
    """
    dismiss_stand_ins(data_dir, host)
    command = [sys.executable, "-P", "-m", __name__, str(udp), *own]
    with (data_dir / f"dns-stand-in-{host}").open("wb") as log:
        streams: Any = {"stdin": PIPE, "stdout": log, "stderr": STDOUT}
        return Popen(command, pass_fds=[udp], start_new_session=True, **streams)  # noqa: S603  our own module


def dismiss_stand_ins(data_dir: Path, host: str = "*") -> None:
    """Remove the log files of the stand-ins, which tells those processes to end."""
    for path in data_dir.glob(f"dns-stand-in-{host}"):
        path.unlink()


async def _stand_in(udp: socket.socket, own: Collection[str]) -> None:
    """Forward queries until this process's log file, its standard output, is removed."""

    async def relay(packet: bytes, asker: Any) -> None:
        ip, port = asker[:2]
        if answer := await forwarder.forward(packet, ip, port, is_tcp=False):
            with suppress(OSError):
                udp.sendto(answer, asker)

    loop = asyncio.get_running_loop()
    askers = Askers(SystemClock())
    forwarder = Forwarder(own, askers)
    async with asyncio.TaskGroup() as group:
        while os.fstat(_STDOUT).st_nlink:
            with suppress(OSError):
                async with asyncio.timeout(1):
                    packet, asker = await loop.sock_recvfrom(udp, PACKET_BYTES_MAX)
                # A query for `.consul` gets no answer, so the container asks again, and
                # may then reach the next agent.
                if len(packet) < HEADER_BYTES or b"\x06consul\x00" in packet.lower():
                    continue
                if askers.allows(asker[0]) and len(asyncio.all_tasks()) < WAITING_MAX:
                    group.create_task(relay(packet, asker))


if __name__ == "__main__":
    sys.stdin.read()  # returns when the agent has ended, in whatever way
    asyncio.run(_stand_in(socket.socket(fileno=int(sys.argv[1])), sys.argv[2:]))
