"""What agents and servers agree on about signs of life.

A server pings each agent's socket, and tells the leader who has answered. The leader takes an
answer for a heartbeat, and the next ping says so.
"""

from typing import Final, NamedTuple

SIGNS_OF_LIFE: Final = "signs_of_life"
"""The feature of an agent that keeps a socket for those pings, and moves it off a silent server."""
WITHOUT_SOCKET_S: Final = 7.5
"""How often such an agent sends a heartbeat while it has no socket."""
PINGS_PER_SECOND: Final = 2000
"""Of all servers together: the interval grows with the fleet, between its two limits."""
PING_S_MIN: Final = 1.0
PING_S_MAX: Final = 2.5


def ping_interval_s(node_count: int) -> float:
    return min(max(node_count / PINGS_PER_SECOND, PING_S_MIN), PING_S_MAX)


class Ping(NamedTuple):
    """What a server says in the 32 bits of a yamux ping; older servers send 0."""

    interval_s: float
    """When to expect the next ping."""
    is_counted: bool
    """Whether the answer to the ping before has begun a new TTL."""

    @classmethod
    def of(cls, value: int) -> "Ping":
        return cls((value >> 1) / 1000, bool(value & 1))

    @property
    def value(self) -> int:
        return round(self.interval_s * 1000) << 1 | self.is_counted
