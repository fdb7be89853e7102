"""Checks by TCP or ping whether a machine is up.

A failure of the machine is told apart from a problem of the prober, the process that does the
checking.
"""

import asyncio
import errno
import os
import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from nodestate.cli.inventory.host_names import addresses_of
from nodestate.cli.inventory.pinging import ping_error, reason_against_pings
from nodestate.inventory.targets import PING, ProbePort
from nodestate.model.node import NodeStatus
from nodestate.system.portable import allow_open_files

CONNECT_S_MAX: Final = 2.0
"""The timeout of a connection; long enough for the system to resend a lost first packet."""
RESEND_S: Final = 1.0
"""The time after which a ping or a connection resends a lost first packet."""
LOOKUP_S_MAX: Final = 30.0
"""The timeout of a name look-up. It is above the resolver's own limits: while the first name server
is down, each look-up takes 5 s."""
LOOKUP_THREADS: Final = 32
LOOKUPS_MAX: Final = 128
"""How many look-ups may be under way; few enough that each gets a thread before its timeout, even
with a slow resolver."""
ADDRESSES_MAX: Final = 8
"""How many addresses of one host name are tried at most."""
SOCKETS_MAX: Final = 2048
SPARE_FILES: Final = 128
"""File descriptors that are left for look-ups, and for the connections to the servers."""
NEIGHBOUR_STATISTICS: Final = ("/proc/net/stat/arp_cache", "/proc/net/stat/ndisc_cache")

_DISCARD_PORT: Final = 9
_OF_MACHINE: Final = frozenset(
    {errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ETIMEDOUT}
)
"""The errors that mean that the machine is down. Any other error may be a problem of the prober,
and so says nothing about the machine."""
_AFTER_ACCEPT: Final = frozenset({errno.ECONNRESET, errno.EPIPE})
_FORBIDDEN: Final = frozenset({errno.EACCES, errno.EPERM})
_WITHOUT_IPV6: Final = _FORBIDDEN | {
    errno.ENETUNREACH,
    errno.EADDRNOTAVAIL,
    errno.EAFNOSUPPORT,
    errno.EINVAL,  # a link-local address, as `.local` names have, or a blackhole route
}


class ProbeResult(NamedTuple):
    """The result of probing one machine.

    If `status` is `None`, the prober could not tell, and `cause` describes the prober's own
    problem.
    """

    status: NodeStatus | None
    cause: str
    lacks_ipv6: bool = False
    is_silent: bool = False


def family_of(host: str) -> socket.AddressFamily | None:
    """Return the family of an IP address, and `None` for a host name."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.inet_pton(family, host)
    except OSError:
        return None
    return family


class Dialer:
    """Probes machines with at most `socket_count` connections at a time. Close it after use."""

    def __init__(self) -> None:
        files_max = allow_open_files(SOCKETS_MAX + SPARE_FILES)
        self.socket_count = min(
            max(files_max - SPARE_FILES, files_max // 4), SOCKETS_MAX
        )
        self._sockets = asyncio.Semaphore(self.socket_count)
        self._lookup_places = asyncio.Semaphore(LOOKUPS_MAX)
        # Look-ups get their own threads, since the client needs the event loop's threads to look up
        # the servers.
        self._lookups = ThreadPoolExecutor(
            min(LOOKUP_THREADS, files_max // 8), "lookup"
        )

    def close(self) -> None:
        self._lookups.shutdown(wait=False, cancel_futures=True)

    async def probe_again(self, host: str, ports: Sequence[ProbePort]) -> ProbeResult:
        """Probe a machine for the second time; no machine counts as down after only one try.

        If the machine does not answer, but this host's neighbour (ARP) table has overflowed
        meanwhile, the result has no status.
        """
        overflow_count = _neighbour_overflows()
        verdict = await self.probe(host, ports)
        if verdict.is_silent and _neighbour_overflows() > overflow_count:
            return ProbeResult(
                None,
                "the prober's neighbour table is full: raise the sysctl "
                "net.ipv4.neigh.default.gc_thresh3, or that of ipv6",
            )
        return verdict

    async def probe(self, host: str, ports: Sequence[ProbePort]) -> ProbeResult:
        """Try all ports on all of the host's addresses concurrently, until one answers."""
        try:
            ips = [host] if family_of(host) else await self._look_up(host)
        except (OSError, UnicodeError) as error:
            return ProbeResult(None, f"the look-up failed: {str(error) or 'no answer'}")
        if not ips:
            return ProbeResult(NodeStatus.DOWN, "its host name has no address")
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(self._ask(ip, port)) for ip in ips for port in ports
            ]
            pending = set(tasks)
            while pending:
                done, pending = await asyncio.wait(
                    pending, return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    if task.result().status is NodeStatus.READY:
                        for other in pending:
                            other.cancel()
                        return task.result()
        failures = [task.result() for task in tasks]
        # Many probers have no IPv6. If that error counted, a host with both kinds of address would
        # never be reported as down.
        if socket.AF_INET in map(family_of, ips):
            failures = [one for one in failures if not one.lacks_ipv6]
        return _of_failures(failures)

    async def _look_up(self, host: str) -> list[str]:
        loop = asyncio.get_running_loop()
        async with self._lookup_places, asyncio.timeout(LOOKUP_S_MAX):
            ips = await loop.run_in_executor(self._lookups, addresses_of, host)
        return ips[:ADDRESSES_MAX]

    async def _ask(self, ip: str, port: ProbePort) -> ProbeResult:
        async with self._sockets:
            # If a router answers "network unreachable", wait as long and ask as often as for a
            # silent machine. Otherwise a prober whose uplink fails would report all machines as
            # down before it notices that no server answers.
            for pause_s in (RESEND_S, CONNECT_S_MAX - RESEND_S):
                code = await (
                    ping_error(ip) if port == PING else connect_error(ip, port)
                )
                if code != errno.ENETUNREACH or not has_route(ip):
                    return (
                        _of_ping(ip, code) if port == PING else _of_port(ip, port, code)
                    )
                await asyncio.sleep(pause_s)
        asked = PING if port == PING else f"port {port}"
        return ProbeResult(
            NodeStatus.DOWN, f"{asked}: network is unreachable", is_silent=True
        )


def _of_port(ip: str, port: int, code: int) -> ProbeResult:
    if not code or code in _AFTER_ACCEPT:
        return ProbeResult(NodeStatus.READY, f"port {port} accepts")
    return _of_error(ip, f"port {port}", code)


def _of_ping(ip: str, code: int) -> ProbeResult:
    if not code:
        return ProbeResult(NodeStatus.READY, "ping answers")
    if code == errno.ETIMEDOUT:
        return ProbeResult(NodeStatus.DOWN, "ping: no answer", is_silent=True)
    if code in _FORBIDDEN and (reason := reason_against_pings()):
        return ProbeResult(None, reason)
    return _of_error(ip, PING, code)


def _of_error(ip: str, asked: str, code: int) -> ProbeResult:
    text = os.strerror(code).lower()
    if code in _OF_MACHINE:
        is_silent = code == errno.ETIMEDOUT
        return ProbeResult(NodeStatus.DOWN, f"{asked}: {text}", is_silent=is_silent)
    cause = f"{text} ({errno.errorcode.get(code, code)})"
    if code == errno.EINVAL:
        cause += (
            ", as for a blackhole route, or a link-local address without its interface"
        )
    return ProbeResult(None, cause, lacks_ipv6=":" in ip and code in _WITHOUT_IPV6)


def _of_failures(failures: Sequence[ProbeResult]) -> ProbeResult:
    for failure in failures:
        if failure.status is None:
            return failure  # that port might have accepted
    causes = dict.fromkeys(one.cause for one in failures)
    is_silent = any(one.is_silent for one in failures)
    return ProbeResult(NodeStatus.DOWN, "; ".join(causes), is_silent=is_silent)


def _neighbour_overflows() -> int:
    """Count how often Linux's neighbour (ARP) tables were full; 0 if the system does not tell.

    By default, there is room for 1,024 machines on the prober's own links. A packet to a further
    machine is dropped, and the connection gets no error for that.
    """
    count = 0
    for path in NEIGHBOUR_STATISTICS:
        with suppress(OSError, ValueError):
            headings, *rows = map(str.split, Path(path).read_text("ascii").splitlines())
            column = headings.index("table_fulls")
            count += sum(int(row[column], 16) for row in rows)
    return count


def has_route(ip: str) -> bool:
    """Say whether the prober has a route to the address. Connecting by UDP sends nothing."""
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as channel:
            channel.connect((ip, _DISCARD_PORT))
    except OSError:
        return False
    return True


async def connect_error(ip: str, port: int) -> int:
    """Connect and hang up. Return the system's error number, or 0 if the port accepts."""
    try:
        with socket.socket(
            socket.AF_INET6 if ":" in ip else socket.AF_INET
        ) as connection:
            connection.setblocking(False)
            with suppress(TimeoutError):
                async with asyncio.timeout(CONNECT_S_MAX):
                    await asyncio.get_running_loop().sock_connect(
                        connection, (ip, port)
                    )
                # When the prober probes a closed port of its own machine, the socket may get that
                # port as its local port, and connect to itself.
                return (
                    errno.ECONNREFUSED
                    if connection.getsockname()[:2] == (ip, port)
                    else 0
                )
            # The timeout may have passed only because this process was paused, so ask the socket
            # for its state.
            with suppress(OSError):
                connection.getpeername()
                return 0
            return (
                connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                or errno.ETIMEDOUT
            )
    except OSError as error:
        return error.errno or errno.EIO
