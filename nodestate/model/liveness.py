"""What agents and servers agree on about signs of life.

A server pings each agent's socket, and reports to the leader which agents have answered. The
leader may count such an answer as a heartbeat, and the next ping tells the agent whether it did.
"""

from typing import Final, NamedTuple

SIGNS_OF_LIFE: Final = "signs_of_life"
"""The feature by which an agent says that it keeps a socket open for pings.

Such an agent also moves its socket to another server when its server falls silent.
"""
WITHOUT_SOCKET_S: Final = 7.5
"""How often such an agent sends a heartbeat while it has no socket."""
PINGS_PER_SECOND: Final = 2000
"""The rate that all servers together aim at, by pinging a larger fleet less often."""
PING_S_MIN: Final = 1.0
PING_S_MAX: Final = 2.5


def ping_interval_s(node_count: int) -> float:
    """Return the time between two pings of one agent, in a fleet of this size."""
    return min(max(node_count / PINGS_PER_SECOND, PING_S_MIN), PING_S_MAX)


class Ping(NamedTuple):
    """What a server says in the 32 bits of a yamux ping; a keep-alive ping has 0."""

    interval_s: float
    """When to expect the next ping."""
    is_counted: bool
    """Whether the leader counted the answer to the previous ping, and restarted the node's TTL."""

    @classmethod
    def of(cls, value: int) -> Ping:
        """Decode a ping's 32 bits: the lowest is `is_counted`, the rest the interval in ms."""
        return cls((value >> 1) / 1000, bool(value & 1))

    @property
    def value(self) -> int:
        interval_ms = round(self.interval_s * 1000)
        counted_bit = 1 if self.is_counted else 0
        return interval_ms << 1 | counted_bit
