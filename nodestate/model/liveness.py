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
    """What a server says in the 32 bits of a yamux ping; older servers send 0."""

    interval_s: float
    """When to expect the next ping."""
    is_counted: bool
    """Whether the leader counted the answer to the previous ping, and restarted the node's TTL."""
    returns_closed: bool = False
    """As in the answer to a heartbeat, which may be minutes away."""

    @classmethod
    def of(cls, value: int) -> "Ping":
        """Decode a ping's 32 bits: `is_counted`, `returns_closed`, and the interval in 2 ms.

        Up to 0.5.0 the second bit is the interval's last millisecond, which harms no agent.
        """
        return cls((value >> 2) / 500, bool(value & 1), bool(value & 2))

    @property
    def value(self) -> int:
        interval = round(self.interval_s * 500)
        closed_bit = 2 if self.returns_closed else 0
        counted_bit = 1 if self.is_counted else 0
        return interval << 2 | closed_bit | counted_bit
