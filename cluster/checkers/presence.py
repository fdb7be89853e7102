"""Tracks when each simulated machine could reach the servers, and when the servers had faults.

This module checks nothing. It keeps the facts that the checkers of silent nodes share: absences are
taken from the injected faults, and a node's status from what the servers show to users.
"""

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from cluster.checkers.hosts import BACK_OFF_S_MAX, HostJudge
from cluster.checkers.instances import FIRST_BEAT_S_MAX
from cluster.workload import operations as ops
from nodestate.config.settings import ServerConfig
from nodestate.fsm.state import State
from nodestate.model.node import ELIGIBLE
from nodestate.model.node_id import node_key
from nodestate.wire.services import FoundInstance

DEFAULT_SILENCE_S_MIN: Final = 20.0
"""The shortest heartbeat TTL plus the grace period, with the default settings."""
NOTICE_AMID_FAULTS_S_MAX: Final = 15.0
"""How long servers may take to notice a dead machine, counted from the latest change among the
servers."""
TOGETHER_S_MAX: Final = 1.0
ROUNDING_S: Final = 1.0
"""The servers keep the time of a node's status in whole seconds."""


@dataclass(eq=False)
class Absence:
    """A period in which no server could hear a node, because it was cut off or had no agent."""

    began_s: float
    up_count: int
    """How many nodes were up when the absence began, not counting ineligible nodes without work."""
    was_heard: bool
    was_retired: bool
    ended_s: float = math.inf
    is_drained: bool = False
    """Whether an operator has drained the node meanwhile, which may have left it without work."""
    is_one_of_most: bool = False
    """Whether the servers have marked the node as unreachable together with most other nodes."""
    spans_outage: bool = False
    """Whether the absence overlapped an outage of all servers."""

    @property
    def lasts(self) -> bool:
        return self.ended_s == math.inf

    @property
    def counts_for_a_doubt(self) -> bool:
        return self.was_heard and not (self.was_retired or self.is_drained)


@dataclass(eq=False)
class Presence:
    """What is known of one machine's contact with the servers, and of its node's status.

    The simulation's `Host` keeps the facts about the machine's links up to date.
    """

    host: HostJudge
    in_reach: Callable[[], Collection[str]]
    """Returns the servers that the machine's agent knows, and to which its link works."""
    answers: Callable[[], Sequence[Sequence[FoundInstance]]]
    """Returns the service instances that the machine's agent knows for each looked-up name."""
    # From the faults
    struck_by: set[str] = field(default_factory=set)
    """The names of all that was done to the machine, except partitions. A name is the way in which
    the agent was ended, `new_address`, or the class name of a scenario's step."""
    hindered_until_s: float = -math.inf
    absence: Absence | None = None
    """The machine's latest absence."""
    reached_since_s: dict[str, float] = field(default_factory=dict)
    moved_s: float = -math.inf
    """When the agent last opened a socket, as it does after leaving a server."""
    ttl_began_s: float = -math.inf
    ttl_s: float = 0.0
    # From the servers
    is_silent: bool = True
    """Whether the node is down, disconnected, or not registered."""
    silent_since_s: float = -math.inf
    has_missed_heartbeats: bool = False
    """Whether missed heartbeats were the cause when the node last became silent."""
    returned_s: float = -math.inf
    """When the node last returned after missed heartbeats."""
    is_suspected: bool = False
    suspected_s: float = -math.inf
    heard_again_s: float = -math.inf
    """When the node last stopped being marked as unreachable, without having become silent."""
    waited_until_s: float = -math.inf
    """The time until which the servers must wait for the node. It is minus infinity unless they had
    to suspect a network failure when the node last fell silent."""

    def on_ttl(self, began_s: float, ttl_s: float | None = None) -> None:
        """Note a heartbeat TTL that the agent has heard of, and that began at `began_s`.

        Without `ttl_s`, it is as long as the previous TTL.
        """
        if began_s >= self.ttl_began_s:
            self.ttl_began_s = began_s
            self.ttl_s = self.ttl_s if ttl_s is None else ttl_s

    @property
    def is_absent(self) -> bool:
        return self.absence is not None and self.absence.lasts

    @property
    def was_ever_silent(self) -> bool:
        return self.silent_since_s > -math.inf

    @property
    def is_open(self) -> bool:
        record = self.host.node()
        return record is not None and record.scheduling_eligibility == ELIGIBLE


class Fleet:
    """The facts about all machines and the servers that the checkers of silent nodes share.

    Call `see` after `HostJudge.see` of every machine.
    """

    def __init__(self, config: ServerConfig, now_s: Callable[[], float]) -> None:
        self.config = config
        self.now_s = now_s
        self.state = State()
        self.nodes: dict[str, Presence] = {}
        """The machines, by node id."""
        self.is_restored = False
        self.changed_s = -math.inf
        """When the leader, the set of working servers or the number of active faults last
        changed."""
        self.troubled_s = -math.inf
        """When a server last had a fault, or the servers changed."""
        self.has_sound_leader = False
        self._servers: object = None

    @property
    def has_default_ttls(self) -> bool:
        """Say whether heartbeat TTL and grace together are at least as long as by default.

        Only then is there time for an agent to leave a silent server, and for work to move.
        """
        silence_s = self.config.heartbeat_ttl_s_min + self.config.heartbeat_grace_s
        return silence_s >= DEFAULT_SILENCE_S_MIN

    def is_heard(self, node: Presence) -> bool:
        """Say whether a node is up, and its agent has had the time to find its servers."""
        return (
            not (node.is_silent or node.is_suspected)
            and node.host.serving_for_s() > FIRST_BEAT_S_MAX
            and self.now_s() > node.hindered_until_s + BACK_OFF_S_MAX
        )

    def is_retired(self, node: Presence) -> bool:
        """Say whether a node is ineligible, and has no work on its machine or in the state."""
        if node.is_open or node.host.machine.alive():
            return False
        allocations = self.state.allocations_on(node_key(node.host.machine.node_id))
        return all(one.is_client_terminal for one in allocations)

    def absences(self) -> Iterator[Absence]:
        """Yield each machine's latest absence."""
        return (one.absence for one in self.nodes.values() if one.absence)

    # What the lab does

    def on_step(self, step: ops.WorkStep) -> None:
        self.is_restored |= isinstance(step, ops.RestoreState)
        for node in self.nodes.values():
            if node.host.machine.name != getattr(step, "node", ""):
                continue
            if isinstance(step, ops.EndAgent):
                node.struck_by.add(step.how)
                if step.changes_address:
                    node.struck_by.add("new_address")
            elif not isinstance(step, ops.Partition | ops.Reconnect | ops.AddMachine):
                node.struck_by.add(type(step).__name__)
            if isinstance(step, ops.DrainNode) and node.absence:
                node.absence.is_drained = True
                for absence in self.absences():  # count again, without the drained node
                    absence.is_one_of_most = False

    def on_reach(self, node: Presence, *, is_absent: bool, is_hindered: bool) -> None:
        """Note a change of a machine's links; call before the machine's `HostJudge` hears of it."""
        now_s = self.now_s()
        if is_absent and not node.is_absent:
            up = [one for one in self.nodes.values() if not one.is_silent]
            node.absence = Absence(
                began_s=now_s,
                up_count=sum(not self.is_retired(one) for one in up),
                was_heard=self.is_heard(node),
                was_retired=self.is_retired(node),
            )
        elif node.absence is not None and not is_absent:
            node.absence.ended_s = min(node.absence.ended_s, now_s)
        until_s = min(node.hindered_until_s, now_s)
        node.hindered_until_s = math.inf if is_hindered else until_s
        for name in node.reached_since_s.keys() - set(node.in_reach()):
            del node.reached_since_s[name]

    def look(
        self, sound: Collection[str], leader: str, fault_count: int, *, is_outage: bool
    ) -> None:
        """Note the servers' current condition; called periodically.

        `sound` are the servers that work and belong to the majority. `is_outage` says that no
        server runs.
        """
        now_s = self.now_s()
        servers = (sorted(sound), leader, fault_count)
        if self._servers not in (None, servers):
            self.changed_s = self.troubled_s = now_s
        if self._servers or self.state.nodes:  # the first election is no fault
            self._servers = servers
        if fault_count:
            self.troubled_s = now_s
        self.has_sound_leader = leader in sound
        for node in self.nodes.values():
            known = node.reached_since_s
            node.reached_since_s = {
                name: known.get(name, now_s)
                for name in node.in_reach()
                if name in sound
            }
        for absence in self.absences():
            absence.spans_outage |= is_outage and absence.lasts

    # What the servers say

    def see(self, state: State, *, are_heartbeats_missed: bool) -> list[Presence]:
        """Note the state after a log entry, and return the nodes that the entry has made silent."""
        self.state = state
        now_s = self.now_s()
        fallen_silent = []
        for node in self.nodes.values():
            record = node.host.node()
            was_silent = node.is_silent
            was_suspected = node.is_suspected
            node.is_silent = record is None or record.is_silent
            node.is_suspected = record is not None and record.is_unreachable
            if node.is_suspected and not was_suspected:
                node.suspected_s = now_s
            if record is None:  # it will join as a new node, which is used at once
                node.has_missed_heartbeats = False
                node.returned_s = node.heard_again_s = -math.inf
            if node.is_silent and not was_silent:
                self._on_silent(node, is_missed=are_heartbeats_missed)
                fallen_silent.append(node)
            elif was_silent and not node.is_silent and node.has_missed_heartbeats:
                node.returned_s = now_s
            elif was_suspected and not (was_silent or node.is_suspected):
                node.heard_again_s = now_s
        suspected = [
            one.absence
            for one in self.nodes.values()
            if one.absence and one.absence.lasts and one.is_suspected
        ]
        for absence in suspected:
            absence.is_one_of_most |= _are_most(absence, suspected)
        return fallen_silent

    def _on_silent(self, node: Presence, *, is_missed: bool) -> None:
        node.host.note("servers: the node is silent")
        node.silent_since_s = self.now_s()
        node.has_missed_heartbeats = is_missed
        node.waited_until_s = -math.inf
        if is_missed and self._must_be_doubted(node):
            doubt_s = self.config.network_doubt_s - ROUNDING_S
            node.waited_until_s = self.now_s() + doubt_s

    def _must_be_doubted(self, node: Presence) -> bool:
        """Say whether the servers must suspect the network, rather than this silent node.

        They must if they have seen most nodes fall silent together with this node, or have had the
        time to see it. After an outage of all servers, the number of silent nodes does not matter.
        """
        own = node.absence
        if own is None or self.now_s() > own.ended_s + BACK_OFF_S_MAX:
            return False
        if own.spans_outage and own.lasts and own.counts_for_a_doubt:
            return True
        # Leave out the absences that were too short for a leader to notice them for certain.
        seen = [
            one
            for one in self.absences()
            if one.ended_s - max(one.began_s, self.changed_s) > NOTICE_AMID_FAULTS_S_MAX
        ]
        return own.is_one_of_most or (own in seen and _are_most(own, seen))


def _are_most(own: Absence, absences: Collection[Absence]) -> bool:
    """Say whether most nodes, and at least two, became absent at the same time as `own` began."""
    count = sum(
        one.counts_for_a_doubt and abs(one.began_s - own.began_s) <= TOGETHER_S_MAX
        for one in absences
    )
    return own.counts_for_a_doubt and count >= 2 and 2 * count > own.up_count
