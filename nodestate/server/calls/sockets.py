"""Shared by the listeners: the file descriptor budget, and the keys of per-address limits."""

import os
import resource
from ipaddress import IPv6Address
from typing import Final

RESERVED: Final = 1280
"""File descriptors that clients may not use.

Some are for files and peers. Most are headroom, because a whole backlog of clients is accepted
before the first client is checked.
"""


def most_with_clients() -> int:
    """Return the number of open descriptors up to which clients are accepted."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return max(limit - RESERVED, limit // 2)


def is_for_client(descriptor: int) -> bool:
    """Say whether a client may keep this descriptor.

    The system hands out the lowest free descriptor, so its number tells how many are open.
    """
    return descriptor < most_with_clients()


def has_room_for_client(spare: int = 0) -> bool:
    """Say whether a client that connected now would be within the budget of descriptors.

    With `spare`, the client's descriptor must be that far below the budget's end.
    """
    try:
        lowest_free = os.open("/", os.O_RDONLY)
    except OSError:
        return False
    os.close(lowest_free)
    return is_for_client(lowest_free + spare)


NETWORK_GROUPS: Final = 4
"""How many leading 16-bit groups of an IPv6 address identify one customer's network, a /64."""


def counted_address(host: str) -> str:
    """Return the key of per-address limits: the address, or for IPv6 its /64."""
    if ":" not in host:
        return host
    address = IPv6Address(host.partition("%")[0])
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return ":".join(address.exploded.split(":")[:NETWORK_GROUPS])
