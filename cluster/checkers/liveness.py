"""Judges what servers make of silence: who is suspected, down or waited for.

Who could be heard is taken from the faults, and what was harmed from the machines' processes.
Each exception to a promise is named at its check.
"""

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from cluster.checkers.hosts import BACK_OFF_S_MAX, GRAIN_S, HostJudge
from cluster.checkers.instances import FIRST_BEAT_S_MAX, instance_of, runs_alone
from cluster.checkers.raft import Judge, Violation
from cluster.simulation.machine import SimulatedRun
from cluster.workload import operations as ops
from nodestate.agents.host.names.sparing import FOLLOW_S
from nodestate.config.settings import ServerConfig
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.command import MissHeartbeats
from nodestate.model.job import JobType, TaskGroup
from nodestate.model.service import ServiceInstance

HARMLESS: Final = "suspicion stops no task"
REACHED: Final = "a node that reaches a server of the majority is never down"
WAITED_FOR: Final = "a cut of all nodes stops nothing"
TOLD: Final = "no node is down before the TTL that it was told, and the grace"
NOTICED: Final = "a dead machine leaves the healthy answers in time"
CLEARED: Final = "once faults end, no node stays suspected or in doubt"

REACHED_S_MIN: Final = 20.0
"""How long a node must have had one sound server in reach: the least default TTL and grace."""
NOTICE_S_MAX: Final = 6.0
NOTICE_AMID_FAULTS_S_MAX: Final = 15.0
"""From the death, or from the latest change among the servers."""
TOGETHER_S_MAX: Final = 1.0
SETTLE_S: Final = 30.0
"""For how long a node that has returned gets no work of those that are still away."""
ROUNDING_S: Final = 1.0
"""The servers keep the time of a node's status in whole seconds."""


@dataclass(eq=False)
class _Absence:
    """A time in which no server could hear a node; `up_count` nodes were up before it."""

    began_s: float
    up_count: int
    was_heard: bool
    ended_s: float = math.inf
    is_one_of_most: bool = False
    """The servers have suspected its node together with most others."""


@dataclass(eq=False)
class Presence:
    """One machine, as far as it can be heard; its `Host` keeps that up to date."""

    host: HostJudge
    takes_work: bool
    in_reach: Callable[[], Collection[str]]
    """Returns the servers that its agent knows, and to which its link is sound."""
    answers: Callable[[], Sequence[Sequence[ServiceInstance]]]
    """Returns what its agent answers for each name."""
    is_disturbed: bool = False
    """Something other than a partition has struck it."""
    hindered_until_s: float = -math.inf
    absence: _Absence | None = None
    reached_since_s: dict[str, float] = field(default_factory=dict)
    ttl_began_s: float = -math.inf
    ttl_s: float = 0.0
    is_silent: bool = False
    waited_until_s: float = -math.inf
    """When the doubt ends in which it must have been when it was last silent."""
    settled_s: float = -math.inf
    """From when it may get the work of others, after its return from a doubt."""

    def on_ttl(self, began_s: float, ttl_s: float | None = None) -> None:
        """Note a TTL that the agent has heard of; without `ttl_s`, the last one again."""
        if began_s >= self.ttl_began_s:
            self.ttl_began_s = began_s
            self.ttl_s = self.ttl_s if ttl_s is None else ttl_s


@dataclass(eq=False)
class _Work:
    """An instance's first allocation; `promise` is the one that protects it by now."""

    record: Allocation
    group: TaskGroup
    node: Presence
    promise: str = ""
    is_excused: bool = False


class LivenessJudge:
    """The promises about silence. Call `see` after the judges of the machines."""

    def __init__(
        self, judge: Judge, config: ServerConfig, now_s: Callable[[], float]
    ) -> None:
        self._judge = judge
        self._config = config
        self._now_s = now_s
        self._state = State()
        self._nodes: dict[str, Presence] = {}
        self._works: dict[tuple[str, str], _Work] = {}
        self._instances: dict[str, tuple[str, str]] = {}
        self._is_changed: dict[str, bool] = {}
        """By job, whether an operator has done more than register it."""
        self._is_restored = False
        self._servers: object = None
        self._changed_s = self._troubled_s = -math.inf
        """When the servers last changed, and when one of them last had a fault."""
        self._avoidable: set[tuple[Presence, str]] = set()

    def add(self, node: Presence) -> None:
        self._nodes[node.host.machine.node_id] = node
        node.host.on_start.append(self._on_start)
        node.host.on_signal.append(self._on_signal)

    # What the lab does

    def on_step(self, step: ops.WorkStep) -> None:
        if isinstance(step, ops.RunTasks | ops.StopJob | ops.StopAllocation):
            self._is_changed[step.job] = step.job in self._is_changed
        self._is_restored |= isinstance(step, ops.RestoreState)
        if not isinstance(step, ops.Partition | ops.AddMachine):
            for one in self._nodes.values():
                one.is_disturbed |= one.host.machine.name == getattr(step, "node", "")

    def on_reach(self, node: Presence, *, is_absent: bool, is_hindered: bool) -> None:
        """Take a change of a machine's links, before the machine's own judge does."""
        now_s, last = self._now_s(), node.absence
        if is_absent and (last is None or last.ended_s < math.inf):
            up_count = sum(not one.is_silent for one in self._state.nodes.values())
            node.absence = _Absence(now_s, up_count, self._is_heard(node))
        elif last is not None and not is_absent:
            last.ended_s = min(last.ended_s, now_s)
        until_s = min(node.hindered_until_s, now_s)
        node.hindered_until_s = math.inf if is_hindered else until_s
        for name in node.reached_since_s.keys() - set(node.in_reach()):
            del node.reached_since_s[name]

    def look(self, sound: Collection[str], leader: str, fault_count: int) -> None:
        """Take the servers that work and are of the majority, and judge what takes time."""
        now_s, servers = self._now_s(), (sorted(sound), leader, fault_count)
        if self._servers not in (None, servers):
            self._changed_s = self._troubled_s = now_s
        if self._servers or self._state.nodes:  # the first election is no fault
            self._servers = servers
        if fault_count:
            self._troubled_s = now_s
        for node in self._nodes.values():
            known = node.reached_since_s
            node.reached_since_s = {
                name: known.get(name, now_s)
                for name in node.in_reach()
                if name in sound
            }
        self._follow_doubts()
        if leader in sound and not self._is_restored:
            self._check_answers()

    def _is_heard(self, node: Presence) -> bool:
        """Say whether a node is up, and its agent has had the time to find its servers."""
        record = node.host.node()
        return (
            record is not None
            and not (record.is_silent or record.is_unreachable)
            and node.host.serving_for_s() > FIRST_BEAT_S_MAX
            and self._now_s() > node.hindered_until_s + BACK_OFF_S_MAX
        )

    # What the servers say

    def see(self, index: int, state: State) -> None:
        self._state, now_s = state, self._now_s()
        command = getattr(self._judge.body_at(index), "command", None)
        for id_ in state.allocations.keys() - self._instances.keys():
            one = state.allocations[id_]
            self._instances[id_], job = instance_of(one), state.job_of(one)
            if job and (group := job.group(one.task_group)):
                work = _Work(one, group, self._nodes[one.node_id])
                self._works.setdefault(instance_of(one), work)
        for node in self._nodes.values():
            record, was_silent = node.host.node(), node.is_silent
            node.is_silent = record is None or record.is_silent
            if node.is_silent and not was_silent:
                self._on_silent(node, is_missed=type(command) is MissHeartbeats)
            elif was_silent and not node.is_silent and now_s < node.waited_until_s:
                node.settled_s = now_s + SETTLE_S - ROUNDING_S
        suspected = [
            one.absence
            for one in self._nodes.values()
            if one.absence and one.absence.ended_s == math.inf
            if (record := one.host.node()) and record.is_unreachable
        ]
        for absence in suspected:
            absence.is_one_of_most |= _are_most(absence, suspected)
        for work in self._works.values():
            record = work.node.host.node()
            if record and record.is_unreachable and not work.promise:
                work.promise = HARMLESS
                self._judge.counts["suspected work judged"] += self._is_protected(work)
        self._follow_doubts()

    def _on_silent(self, node: Presence, *, is_missed: bool) -> None:
        node.host.note("servers: the node is silent")
        if is_missed:
            self._check_down(node)
        is_doubted = is_missed and self._is_one_of_most(node)
        until_s = self._now_s() + self._config.network_doubt_s - ROUNDING_S
        node.waited_until_s = until_s if is_doubted else -math.inf
        for work in (one for one in self._works.values() if one.node is node):
            # A group's own block wins.
            work.is_excused |= not is_doubted or work.group.has_disconnect
            work.promise = WAITED_FOR
            self._judge.counts["work judged in a cut"] += self._is_protected(work)

    def _check_down(self, node: Presence) -> None:
        config, host, now_s = self._config, node.host, self._now_s()
        self._judge.count("missed heartbeats judged")
        due_s = node.ttl_began_s + node.ttl_s + config.heartbeat_grace_s
        if now_s < due_s - GRAIN_S:
            host.blame(TOLD, f"the node is down {due_s - now_s:.2f} s early")
        if host.in_contact_for_s() > FIRST_BEAT_S_MAX:
            host.blame(REACHED, "the node is down, and all servers are in reach")
        # Shorter times than the default leave none to give a silent server up.
        if config.heartbeat_ttl_s_min + config.heartbeat_grace_s >= REACHED_S_MIN:
            for name, since_s in node.reached_since_s.items():
                if min(now_s - since_s, host.serving_for_s()) > REACHED_S_MIN:
                    host.blame(REACHED, f"the node is down, and {name} is in reach")

    def _is_one_of_most(self, node: Presence) -> bool:
        """Say whether the servers have seen most nodes fall silent with this one, or could."""
        own = node.absence
        if own is None or self._now_s() > own.ended_s + BACK_OFF_S_MAX:
            return False
        # One that is back may have been too quick for a leader.
        seen = [
            one
            for one in filter(None, (x.absence for x in self._nodes.values()))
            if one.ended_s - max(one.began_s, self._changed_s)
            > NOTICE_AMID_FAULTS_S_MAX
        ]
        return own.is_one_of_most or (own in seen and _are_most(own, seen))

    def _follow_doubts(self) -> None:
        """Excuse the work whose doubt is over, and stateless services with room elsewhere.

        A node that was down before the cut has room as soon as it is up, as a new one has.
        """
        now_s = self._now_s()
        has_room = any(
            one.takes_work
            and not one.is_silent
            and (one.absence is None or one.absence.ended_s < math.inf)
            and now_s >= one.settled_s
            for one in self._nodes.values()
        )
        for work in self._works.values():
            record = self._state.allocations.get(work.record.id)
            is_away = work.node.is_silent or (record is not None and record.is_unknown)
            if work.promise == WAITED_FOR and is_away:
                is_stateless = work.record.job_type is JobType.SERVICE
                work.is_excused |= (
                    has_room and is_stateless and not runs_alone(work.group)
                )
                work.is_excused |= now_s >= work.node.waited_until_s

    # What the machines do

    def _is_protected(self, work: _Work) -> bool:
        """Say whether nothing but silence has touched running work."""
        id_, host, group = work.record.id, work.node.host, work.group
        runs = host.runs(id_)
        return bool(runs and work.promise) and not (
            work.is_excused
            or work.node.is_disturbed
            or self._is_restored
            or self._is_changed[work.record.job_id]
            # The agent ends these by itself.
            or group.max_run_duration
            or group.on_disconnect.stop_on_client_after
            or any(key[0] == id_ for key in host.machine.driver.refused)
            or any(x.cause == "task" and not host.is_done(x) for x in runs)
        )

    def _on_start(self, run: SimulatedRun) -> None:
        work = self._works[self._instances[run.allocation_id]]
        if work.record.id != run.allocation_id and self._is_protected(work):
            work.node.host.blame(work.promise, f"{work.record.name} is replaced")

    def _on_signal(self, run: SimulatedRun) -> None:
        work = self._works[self._instances[run.allocation_id]]
        host = work.node.host
        # The agent stops the companions of work that is done.
        is_own = work.record.id == run.allocation_id
        if (
            is_own
            and self._is_protected(work)
            and not host.has_finished(work.record.id)
        ):
            host.blame(work.promise, f"{work.record.name} is stopped")

    def _check_answers(self) -> None:
        """Check the answers of nodes with sound links; a service keeps its last instances."""
        avoidable, self._avoidable = self._avoidable, set()
        for asker in filter(self._is_heard, self._nodes.values()):
            for answer in asker.answers() if asker.reached_since_s else ():
                healthy = [one for one in answer if one.is_healthy]
                if not any(map(self._is_serving, healthy)):
                    continue
                self._avoidable.update((asker, one.id) for one in answer)
                for one in answer:
                    late_s = self._overdue_s(self._nodes[one.node_id], asker)
                    self._judge.counts["answers judged after a death"] += late_s > 0
                    if late_s > 0 and one.is_healthy and (asker, one.id) in avoidable:
                        text = (
                            f"{one.alloc_id[:8]} is answered, and its machine is gone"
                        )
                        asker.host.blame(NOTICED, text)

    def _is_serving(self, one: ServiceInstance) -> bool:
        known = self._state.services.get(one.id)
        return bool(known and known.is_healthy) and self._is_heard(
            self._nodes[one.node_id]
        )

    def _overdue_s(self, node: Presence, asker: Presence) -> float:
        gone = node.absence
        if gone is None or gone.ended_s < math.inf or not gone.was_heard:
            return -math.inf
        # A node that was cut off at the time gives the other one time to follow.
        back_s = asker.hindered_until_s + BACK_OFF_S_MAX
        if gone.began_s < back_s and self._now_s() < back_s + FOLLOW_S:
            return -math.inf
        if self._troubled_s < gone.began_s - NOTICE_AMID_FAULTS_S_MAX:
            return self._now_s() - gone.began_s - NOTICE_S_MAX
        since_s = max(gone.began_s, self._changed_s)
        return self._now_s() - since_s - NOTICE_AMID_FAULTS_S_MAX

    # At rest

    def unfinished(self) -> Iterator[Violation]:
        for one in self._state.nodes.values():
            if one.is_unreachable or one.doubted_until:
                what = "suspected" if one.is_unreachable else "in doubt"
                yield Violation(CLEARED, f"{one.name} is {what}")


def _are_most(own: _Absence, absences: Collection[_Absence]) -> bool:
    """Say whether those that began together with `own` are of most nodes, and of two."""
    count = sum(
        one.was_heard and abs(one.began_s - own.began_s) <= TOGETHER_S_MAX
        for one in absences
    )
    return own.was_heard and count >= 2 and 2 * count > own.up_count
