"""Finds out by TCP whether a machine is up, and tells that from the prober's own trouble."""

import asyncio
import errno
import os
import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from nodestate.model.node import NodeStatus
from nodestate.portable import allow_open_files

CONNECT_S_MAX: Final = 2.0
"""Long enough for the system to send a lost first packet again."""
SECOND_TRY_S: Final = 1.0
LOOKUP_S_MAX: Final = 30.0
"""Above the resolver's own limits: with its first name server down, each look-up takes 5 s."""
LOOKUP_THREADS: Final = 32
ADDRESSES_MAX: Final = 8
"""The addresses of one host name that are tried."""
SOCKETS_MAX: Final = 2048
SPARE_FILES: Final = 128
"""File descriptors that are left for look-ups, and for the connections to the servers."""

_OF_MACHINE: Final = frozenset(
    {errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ETIMEDOUT}
)
"""Any other error may be the prober's own, and so says nothing of a machine."""
_AFTER_ACCEPT: Final = frozenset({errno.ECONNRESET, errno.EPIPE})
_WITHOUT_IPV6: Final = frozenset(
    {errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT}
)
_NO_SUCH_NAME: Final = frozenset({socket.EAI_NONAME, socket.EAI_NODATA})


class ProbeResult(NamedTuple):
    """What a probe found. Without a `status`, `cause` is the prober's own trouble."""

    status: NodeStatus | None
    cause: str
    lacks_ipv6: bool = False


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
        # Not the event loop's threads: the client needs those to look up the servers.
        self._lookups = ThreadPoolExecutor(
            min(LOOKUP_THREADS, files_max // 8), "lookup"
        )

    def close(self) -> None:
        self._lookups.shutdown(wait=False, cancel_futures=True)

    async def probe(self, host: str, ports: Sequence[int]) -> ProbeResult:
        verdict = await self._try(host, ports)
        if verdict.status is not NodeStatus.DOWN:
            return verdict
        await asyncio.sleep(SECOND_TRY_S)
        return await self._try(host, ports)

    async def _try(self, host: str, ports: Sequence[int]) -> ProbeResult:
        """Connect to all ports of all of the host's addresses, until one accepts."""
        try:
            ips = [host] if family_of(host) else await self._look_up(host)
        except (OSError, UnicodeError) as error:
            if isinstance(error, socket.gaierror) and error.errno in _NO_SUCH_NAME:
                return ProbeResult(NodeStatus.DOWN, "its host name has no address")
            return ProbeResult(None, f"the look-up failed: {str(error) or 'no answer'}")
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(self._connect(ip, port))
                for ip in ips
                for port in ports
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
        return _of_failures([task.result() for task in tasks])

    async def _look_up(self, host: str) -> list[str]:
        look_up = partial(socket.getaddrinfo, host, None, type=socket.SOCK_STREAM)
        async with asyncio.timeout(LOOKUP_S_MAX):
            found = await asyncio.get_running_loop().run_in_executor(
                self._lookups, look_up
            )
        return [*dict.fromkeys(str(address[0]) for *_, address in found)][
            :ADDRESSES_MAX
        ]

    async def _connect(self, ip: str, port: int) -> ProbeResult:
        async with self._sockets:
            code = await connect_error(ip, port)
        if not code or code in _AFTER_ACCEPT:
            return ProbeResult(NodeStatus.READY, f"port {port} accepts")
        if code in _OF_MACHINE:
            return ProbeResult(
                NodeStatus.DOWN, f"port {port}: {os.strerror(code).lower()}"
            )
        cause = f"{os.strerror(code).lower()} ({errno.errorcode.get(code, code)})"
        return ProbeResult(None, cause, lacks_ipv6=":" in ip and code in _WITHOUT_IPV6)


def _of_failures(failures: Sequence[ProbeResult]) -> ProbeResult:
    # Many probers have no IPv6. A host with both kinds of address would then never be down.
    counting = [one for one in failures if not one.lacks_ipv6] or failures
    for failure in counting:
        if failure.status is None:
            return failure  # that port might have accepted
    causes = dict.fromkeys(one.cause for one in counting)
    return ProbeResult(NodeStatus.DOWN, "; ".join(causes))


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
                # On the prober's own machine, a socket may get the closed port and meet itself.
                return (
                    errno.ECONNREFUSED
                    if connection.getsockname()[:2] == (ip, port)
                    else 0
                )
            # The time may have run out only because this process stood still: ask the socket.
            with suppress(OSError):
                connection.getpeername()
                return 0
            return (
                connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                or errno.ETIMEDOUT
            )
    except OSError as error:
        return error.errno or errno.EIO
