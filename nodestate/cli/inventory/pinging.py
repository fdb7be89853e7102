"""Pings a machine through the kernel's datagram sockets for ICMP, which need no root.

Each ping has a socket of its own. In a shared socket, requests that wait for a dead neighbour's
ARP reply would fill the send buffer, and a burst of replies would overflow the receive buffer.
"""

import asyncio
import errno
import os
import socket
import struct
import sys
from contextlib import suppress
from ipaddress import IPv6Address
from typing import Final, NamedTuple

REQUESTS_MAX: Final = 2
REPLY_S_MAX: Final = 1.0
"""How long to wait for a reply after each request. A late reply to the first request still counts
during the second wait."""
READS_MAX: Final = 64
"""How many packets are read from one socket at most, in one iteration of the event loop."""
PACKET_BYTES_MAX: Final = 256

_HEADER_BYTES: Final = 8
_TOKEN_BYTES: Final = 56
"""The size of a request's random payload. The program `ping` sends this size, so every device
answers it."""


class _Icmp(NamedTuple):
    protocol: int
    request_type: int
    reply_type: int
    receive_errors: tuple[int, int]
    """Linux's option `IP_RECVERR` or `IPV6_RECVERR`, which macOS has no name for."""


_ICMP: Final = {
    socket.AF_INET: _Icmp(socket.IPPROTO_ICMP, 8, 0, (socket.IPPROTO_IP, 11)),
    socket.AF_INET6: _Icmp(socket.IPPROTO_ICMPV6, 128, 129, (socket.IPPROTO_IPV6, 25)),
}


def reason_against_pings() -> str:
    """Return why this process cannot send pings, or "" if it can. The check sends nothing."""
    try:
        _open(socket.AF_INET).close()
    except PermissionError:
        return (
            "the system forbids pings: the sysctl net.ipv4.ping_group_range "
            f"must include the group {os.getegid()}; "
            "sysctl -w net.ipv4.ping_group_range='0 2147483647' allows all groups"
        )
    except OSError as error:
        return f"no socket for pings: {error.strerror}"
    return ""


def _open(family: socket.AddressFamily) -> socket.socket:
    return socket.socket(family, socket.SOCK_DGRAM, _ICMP[family].protocol)


async def ping_error(ip: str) -> int:
    """Ping a machine. Return 0 if it answers, and otherwise the system's error number."""
    if ":" in ip:
        ip = str(IPv6Address(ip).ipv4_mapped or ip)
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    icmp = _ICMP[family]
    # The kernel reuses ICMP identifiers, so only this random payload tells the reply to this ping
    # from a late reply to an earlier ping.
    token = os.urandom(_TOKEN_BYTES)
    try:
        with _open(family) as channel:
            channel.setblocking(False)
            if sys.platform == "linux":
                # Else a router's error, or a full send buffer, would look like silence.
                channel.setsockopt(*icmp.receive_errors, 1)
            channel.connect((ip, 0))
            for sequence in range(REQUESTS_MAX):
                channel.send(echo_request(icmp.request_type, sequence, token))
                if await _wait_for_reply(channel, ip, token):
                    return 0
    except OSError as error:
        return error.errno or errno.EIO
    return errno.ETIMEDOUT


def echo_request(request_type: int, sequence: int, token: bytes) -> bytes:
    """Return an ICMP echo request with its checksum (RFC 1071), which macOS does not fill in."""
    rest = struct.pack("!HH", 0, sequence) + token
    checksum = -int.from_bytes(bytes([request_type, 0]) + rest) % 0xFFFF
    return struct.pack("!BBH", request_type, 0, checksum) + rest


async def _wait_for_reply(channel: socket.socket, ip: str, token: bytes) -> bool:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(channel.fileno(), readable.set)
    try:
        async with asyncio.timeout(REPLY_S_MAX):
            while not _read_reply(channel, ip, token):
                readable.clear()
                await readable.wait()
    except TimeoutError:
        # The timeout may have passed only because this process was paused, so read once more.
        return _read_reply(channel, ip, token)
    finally:
        loop.remove_reader(channel.fileno())
    return True


def _read_reply(channel: socket.socket, ip: str, token: bytes) -> bool:
    """Read the queued packets, and say whether one is the reply. An ICMP error raises `OSError`."""
    family = channel.family
    for _ in range(READS_MAX):
        try:
            packet, (sender, *_) = channel.recvfrom(PACKET_BYTES_MAX)
        except BlockingIOError:
            break
        except OSError as error:
            if sys.platform == "linux" and error.errno == errno.EREMOTEIO:
                # A redirect: the router has passed the request on all the same.
                with suppress(BlockingIOError):
                    channel.recv(PACKET_BYTES_MAX, socket.MSG_ERRQUEUE)
                continue
            raise
        reply = packet[-_HEADER_BYTES - _TOKEN_BYTES :]  # macOS keeps the IP header
        if (
            reply[_HEADER_BYTES:] == token
            and reply[0] == _ICMP[family].reply_type
            and socket.inet_pton(family, sender) == socket.inet_pton(family, ip)
        ):
            return True
    return False
