"""Which machines could be heard, and when the servers were in trouble.

This makes no promise. It keeps the facts that the judges of silence share: absences are taken
from the faults, and a node's status from what the servers show to users.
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
"""The least default TTL and grace."""
NOTICE_AMID_FAULTS_S_MAX: Final = 15.0
"""How long servers may take to notice a death, from the latest change among the servers."""
TOGETHER_S_MAX: Final = 1.0
ROUNDING_S: Final = 1.0
"""The servers keep the time of a node's status in whole seconds."""


@dataclass(eq=False)
class Absence:
    """A time in which no server could hear a node."""

    began_s: float
    up_count: int
    """How many nodes were up before it, without the retired ones."""
    was_heard: bool
    was_retired: bool
    ended_s: float = math.inf
    is_drained: bool = False
    """An operator has drained the node meanwhile, which may have retired it."""
    is_one_of_most: bool = False
    """The servers have suspected its node together with most others."""
    spans_outage: bool = False
    """It began before the end of an outage of all servers."""

    @property
    def lasts(self) -> bool:
        return self.ended_s == math.inf

    @property
    def counts_for_a_doubt(self) -> bool:
        return self.was_heard and not (self.was_retired or self.is_drained)


@dataclass(eq=False)
class Presence:
    """One machine, as far as it can be heard; its `Host` keeps the links up to date."""

    host: HostJudge
    in_reach: Callable[[], Collection[str]]
    """Returns the servers that its agent knows, and to which its link is sound."""
    answers: Callable[[], Sequence[Sequence[FoundInstance]]]
    """Returns the instances that its agent has for each name."""
    # From the faults
    struck_by: set[str] = field(default_factory=set)
    """All that has struck it but partitions: how its agent was ended, or the step's name."""
    hindered_until_s: float = -math.inf
    absence: Absence | None = None
    """The latest one."""
    reached_since_s: dict[str, float] = field(default_factory=dict)
    moved_s: float = -math.inf
    """When its agent last opened a socket, as it does after leaving a server."""
    ttl_began_s: float = -math.inf
    ttl_s: float = 0.0
    # From the servers
    is_silent: bool = True
    """The node is down, disconnected, or not registered."""
    silent_since_s: float = -math.inf
    has_missed_heartbeats: bool = False
    """Whether that was the cause when it last became silent."""
    returned_s: float = -math.inf
    """When it last returned after missed heartbeats."""
    is_suspected: bool = False
    suspected_s: float = -math.inf
    heard_again_s: float = -math.inf
    """When a suspicion last ended before the node was silent."""
    waited_until_s: float = -math.inf
    """When the doubt ends in which it must have been when it was last silent."""

    def on_ttl(self, began_s: float, ttl_s: float | None = None) -> None:
        """Note a TTL that the agent has heard of; without `ttl_s`, the last one again."""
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
    """All machines and the servers. Call `see` after the judges of the machines."""

    def __init__(self, config: ServerConfig, now_s: Callable[[], float]) -> None:
        self.config = config
        self.now_s = now_s
        self.state = State()
        self.nodes: dict[str, Presence] = {}
        """By node id."""
        self.is_restored = False
        self.changed_s = -math.inf
        """When the servers last changed."""
        self.troubled_s = -math.inf
        """When a server last had a fault, or the servers changed."""
        self.has_sound_leader = False
        self._servers: object = None

    @property
    def has_default_ttls(self) -> bool:
        """Say whether the TTLs leave the time to give a silent server up, and to move work."""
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
        """Say whether a node is closed, and its machine and the servers know of no work on it."""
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
                for (
                    absence
                ) in self.absences():  # they are counted again, without this one
                    absence.is_one_of_most = False

    def on_reach(self, node: Presence, *, is_absent: bool, is_hindered: bool) -> None:
        """Take a change of a machine's links, before the machine's own judge does."""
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
        """Take the servers that work and are of the majority; in an outage none runs."""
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
        """Take the state after an entry, and return the nodes that it has made silent."""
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
        """Say whether the servers have seen most nodes fall silent with this one, or could.

        After an outage of all servers, no count is needed.
        """
        own = node.absence
        if own is None or self.now_s() > own.ended_s + BACK_OFF_S_MAX:
            return False
        if own.spans_outage and own.lasts and own.counts_for_a_doubt:
            return True
        # One that is back may have been too quick for a leader.
        seen = [
            one
            for one in self.absences()
            if one.ended_s - max(one.began_s, self.changed_s) > NOTICE_AMID_FAULTS_S_MAX
        ]
        return own.is_one_of_most or (own in seen and _are_most(own, seen))


def _are_most(own: Absence, absences: Collection[Absence]) -> bool:
    """Say whether those that began together with `own` are of most nodes, and of two."""
    count = sum(
        one.counts_for_a_doubt and abs(one.began_s - own.began_s) <= TOGETHER_S_MAX
        for one in absences
    )
    return own.counts_for_a_doubt and count >= 2 and 2 * count > own.up_count
