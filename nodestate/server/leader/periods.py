"""How long a node may be silent: its TTL, and the times until it is suspected and down."""

from typing import Final, NamedTuple

from nodestate.config.settings import ServerConfig
from nodestate.jobspec.agent_support import runs_real_tasks
from nodestate.model.liveness import WITHOUT_SOCKET_S, ping_interval_s
from nodestate.model.node import Node
from nodestate.server.leader.term import LeaderTerm

LATE_S: Final = 2.5
"""How late a heartbeat or sign may be: Nomad's agent sends one only when its TTL is over."""
SUSPECTED_S: Final = 7.5
"""How long a node without signs of life is suspected before its TTL and the grace are over."""
MOVE_S: Final = 11.0
"""How long agents may take to leave two silent servers, and to be heard through a third."""
SHORT_FRESH_S: Final = 25.0
"""The least fresh period with a short TTL: the agent may first have to find the new leader.

A node never gets more than it would with a long TTL, though.
"""
RETURN_WAIT_S_MAX: Final = 300.0

# TTLs, as Nomad computes them

_RATE_MIN: Final = 1 / 86_400


class HeartbeatRules(NamedTuple):
    """The settings from which TTLs are computed, in seconds and in heartbeats per second."""

    ttl_s_min: float
    per_second_max: float
    grace_s: float
    failover_ttl_s: float


def base_ttl_s(node_count: int, rules: HeartbeatRules) -> float:
    """Return the shortest TTL that keeps the fleet's heartbeats within `per_second_max`."""
    if rules.per_second_max <= _RATE_MIN:
        return rules.ttl_s_min
    return max(rules.ttl_s_min, node_count / rules.per_second_max)


def ttl_s(node_count: int, rules: HeartbeatRules, *, jitter: float) -> float:
    """Return a TTL for one node: the base TTL at a `jitter` of 0, and twice that at 1."""
    return base_ttl_s(node_count, rules) * (1 + jitter)


class Periods:
    """The periods that follow from the settings, and from the present size of the fleet.

    A node is *late* when it has not been heard in the expected time. A *fresh period* is what a
    node gets when the leader cannot know its TTL: after an election, or after a long pause.
    """

    def __init__(self, term: LeaderTerm) -> None:
        self._term = term
        self._rules = HeartbeatRules(
            ttl_s_min=term.config.heartbeat_ttl_s_min,
            per_second_max=term.config.heartbeats_per_second_max,
            grace_s=term.config.heartbeat_grace_s,
            failover_ttl_s=term.config.failover_heartbeat_ttl_s,
        )
        self.short_ttl_s = ttl_s(0, self._rules, jitter=0.5)
        """The TTL that a sign of life begins. It is the same in a fleet of any size."""
        self._lateness_s = min(LATE_S, self._rules.grace_s / 2)
        default_s = ServerConfig().failover_heartbeat_ttl_s
        self._is_failover_raised = self._rules.failover_ttl_s > default_s

    def has_short_ttl(self, node: Node) -> bool:
        return node.shows_life is True and self._term.config.short_heartbeat_ttls

    def draw_long_ttl_s(self) -> float:
        """Return a random TTL that keeps the heartbeats of live nodes within the rate limit."""
        up_count = len(self._term.view.state().budget_counts.alive)
        return ttl_s(up_count, self._rules, jitter=self._term.ids.jitter())

    def longest_ttl_s(self) -> float:
        return ttl_s(
            len(self._term.view.state().ordinary_nodes), self._rules, jitter=1.0
        )

    def down_after_s(self, given_ttl_s: float) -> float:
        return given_ttl_s + self._rules.grace_s

    def late_after_s(
        self, node: Node, given_ttl_s: float, *, has_socket: bool
    ) -> float:
        """Return how long after a heartbeat or a registration the node is late."""
        if not node.shows_life:
            return given_ttl_s + self._lateness_s
        if has_socket:
            return self.late_after_sign_s()
        return WITHOUT_SOCKET_S + LATE_S

    def late_after_sign_s(self) -> float:
        return 2 * ping_interval_s(len(self._term.view.state().ordinary_nodes)) + LATE_S

    def suspicion_delay_s(self, node: Node) -> float:
        """Return the delay until a late node is suspected; 0 with the default grace.

        An operator who sets a longer grace has healthy agents that are late, or scripts that send
        no heartbeats at all.
        """
        if node.shows_life:
            return 0.0
        return max(self._rules.grace_s - SUSPECTED_S - self._lateness_s, 0.0)

    def fresh_late_after_s(self, node: Node) -> float:
        """Return how long after an election a node is late, if it is not heard."""
        if node.shows_life:
            return MOVE_S
        expected_s = self.longest_ttl_s()
        if self._is_failover_raised and not runs_real_tasks(node):
            # Such a setting is for nodes that scripts have added, and that never send anything.
            expected_s = max(expected_s, self._rules.failover_ttl_s)
        return expected_s + self._lateness_s

    def fresh_down_after_s(self, node: Node) -> float:
        """Return the node's fresh period, which covers any TTL that a leader may have given it."""
        longest_s = max(self._rules.failover_ttl_s, self.longest_ttl_s())
        long_s = self.down_after_s(longest_s)
        if not self.has_short_ttl(node):
            return long_s
        return max(self.down_after_s(self.short_ttl_s), min(long_s, SHORT_FRESH_S))

    def return_wait_s(self) -> float:
        """Return for how long after an outage of the servers no node is judged.

        All agents then connect at once, and the servers need time in proportion to their
        number. An agent that was heard once is not safe yet: its next call may time out.
        """
        state = self._term.view.state()
        agent_count = len(state.budget_counts.alive) + len(state.doubted_keys)
        return min(agent_count / self._rules.per_second_max, RETURN_WAIT_S_MAX)
