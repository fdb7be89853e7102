"""What listeners share: the budget of file descriptors, and whom a connection counts for."""

import asyncio
import os
import resource
from ipaddress import IPv6Address
from typing import Final

# File descriptors: how many there may be with clients, so that the rest has its own.

RESERVED: Final = 1280
"""Kept for files and other servers. Most of it is for clients all the same: a whole
backlog of them is accepted before the first is looked at."""


def most_with_clients() -> int:
    """Return how many descriptors may be open once a client has one more."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return max(limit - RESERVED, limit // 2)


def is_for_client(descriptor: int) -> bool:
    """Say whether a client may keep the one that it was given.

    The system gives the lowest that is free: its number tells how many there were.
    """
    return descriptor < most_with_clients()


def has_room_for_client() -> bool:
    """Say whether a client that came now could keep its descriptor."""
    try:
        lowest_free = os.open("/", os.O_RDONLY)
    except OSError:
        return False
    os.close(lowest_free)
    return is_for_client(lowest_free)


NETWORK_GROUPS: Final = 4
"""Of an IPv6 address, what a provider gives to one customer: 64 bits at least."""


def address_of(transport: asyncio.BaseTransport) -> str:
    name = transport.get_extra_info("peername")
    return counted_address(name[0] if isinstance(name, tuple) else "")


def counted_address(host: str) -> str:
    """Return whom a connection is counted for: an address, of IPv6 its network."""
    if ":" not in host:
        return host
    address = IPv6Address(host.partition("%")[0])
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return ":".join(address.exploded.split(":")[:NETWORK_GROUPS])
