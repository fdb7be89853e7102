"""Checks what DNS lookups and templates say about service instances on unreachable nodes.

Such nodes and their instances are called suspected. The promises are in `liveness`. A name is
looked up in a real agent's DNS zone. What a template lists is read from its rendered file.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from dns import rcode

from cluster.checkers.hosts import BACK_OFF_S_MAX
from cluster.checkers.liveness import HARMLESS, NAMED, NOTICED, TAKEN_BACK
from cluster.checkers.presence import NOTICE_AMID_FAULTS_S_MAX, Fleet, Presence
from cluster.checkers.raft import Judge
from cluster.checkers.silent_work import SilentWorkJudge
from cluster.simulation.machine import SimulatedRun
from cluster.workload.jobs import LIST_FILE
from nodestate.agents.host.names import zone
from nodestate.agents.host.names.sparing import FOLLOW_S
from nodestate.model.service import ServiceInstance
from nodestate.wire.services import FoundInstance

NOTICE_S_MAX: Final = 6.0
"""How long a dead machine may stay in the healthy answers, while the servers are well."""
NEWS_S_MAX: Final = 2.0
"""How long a node in contact may take to hear of a new instance."""
REJOIN_S_MAX: Final = 10.0
"""How long an agent that is heard again may take to make its node ready."""


class SuspectJudge:
    """Checks what lookups and templates say about the service instances of unreachable nodes.

    Call `see` after `Fleet.see`.
    """

    def __init__(self, judge: Judge, fleet: Fleet, work: SilentWorkJudge) -> None:
        self._judge = judge
        self._fleet = fleet
        self._work = work
        self._avoidable: set[tuple[Presence, str]] = set()
        """Pairs of an asking node and an instance in its answer at the last `look`. Only answers
        with at least one serving instance are included."""
        self._answered: dict[Presence, dict[str, FoundInstance]] = defaultdict(dict)
        """By node, the instances that its lookups have ever returned as healthy."""
        self._registered: dict[str, tuple[float, ServiceInstance]] = {}
        """By id, each service instance and the time at which the servers first had it."""
        self._listed: dict[SimulatedRun, set[str]] = {}
        """The instances that a task's template listed when the task started."""

    def add(self, node: Presence) -> None:
        node.host.on_start.append(self._on_start)
        node.host.on_signal.append(lambda run: self._on_signal(node, run))

    def see(self) -> None:
        for one in self._fleet.state.services.values():
            self._registered.setdefault(one.id, (self._fleet.now_s(), one))

    def _is_suspected_at_most(self, one: ServiceInstance) -> bool:
        """Say whether an instance still serves, and its node was at worst marked as unreachable."""
        node = self._fleet.nodes[one.node_id]
        record = self._fleet.state.allocations.get(one.alloc_id)
        return (
            record is not None
            and not (record.is_terminal or node.was_ever_silent)
            and self._work.is_left_alone(one.alloc_id)
            and all(run.exit is None for run in node.host.runs(one.alloc_id))
        )

    # Templates

    def _on_start(self, run: SimulatedRun) -> None:
        if (listed := _listed_for(run)) is not None:
            self._listed[run] = listed

    def _on_signal(self, reader: Presence, run: SimulatedRun) -> None:
        """Check that no template restarts a task just because an instance's node was unreachable.

        A restart is wrong both when the instance leaves the template's list, and when it returns.
        """
        if run not in self._listed or reader.struck_by:
            return
        self._judge.count("restarts by a template judged")
        before = self._listed[run]
        after = _listed_for(run) or set()
        if after < before and self._is_just_back(reader, run):
            text = "a task restarts for instances that were lost while it was cut off"
            reader.host.blame(TAKEN_BACK, text)
        for id_ in sorted(before ^ after):
            registered_s, instance = self._registered[id_]
            if not self._is_suspected_at_most(instance):
                continue
            name = instance.alloc_id[:8]
            if id_ in before:
                reader.host.blame(HARMLESS, f"a task restarts without {name}")
                continue
            # The instance may be news to a reader that has had trouble with its servers.
            is_in_contact = max(reader.hindered_until_s, self._fleet.troubled_s) < 0
            if is_in_contact and registered_s < run.started_s - NEWS_S_MAX:
                reader.host.blame(HARMLESS, f"a task restarts to get {name} back")

    def _is_just_back(self, reader: Presence, run: SimulatedRun) -> bool:
        """Say whether a task has run through its node's silence, and other nodes may yet return."""
        if not reader.has_missed_heartbeats or run.started_s > reader.silent_since_s:
            return False
        # The signal may be the allocation's stop, and not a template's.
        if not self._work.must_run_on(run.allocation_id):
            return False
        # The agent counts from its first answer, which comes before the node is ready.
        end_s = reader.returned_s + FOLLOW_S - REJOIN_S_MAX
        return reader.is_silent or self._fleet.now_s() < end_s

    # Names

    def look(self) -> None:
        fleet = self._fleet
        if fleet.is_restored:
            return
        for node in fleet.nodes.values():
            for answer in node.answers():
                self._check_names(node, answer)
        if fleet.has_sound_leader:
            self._check_answers()
        for run, listed in self._listed.items():
            if run.exit is None:
                nodes = (fleet.nodes[self._registered[x][1].node_id] for x in listed)
                if any(one.is_suspected and not one.is_silent for one in nodes):
                    self._judge.count("templates judged beside a suspect")

    def _check_names(self, asker: Presence, answer: Sequence[FoundInstance]) -> None:
        """Check that lookups by an unreachable instance's tags and datacenter get an answer."""
        answered = self._answered[asker]
        answered.update((one.id, one) for one in answer if one.is_healthy)
        names = {one.service_name for one in answer}
        for one in answered.values():
            if one.service_name not in names or asker.struck_by:
                continue
            is_suspected = self._fleet.nodes[one.node_id].is_suspected
            if not (is_suspected and self._is_suspected_at_most(one)):
                continue
            self._judge.count("names of suspects judged")
            asked = zone.Question(rcode.NXDOMAIN, service=one.service_name)
            questions = [asked._replace(tag=tag) for tag in one.tags]
            questions.append(asked._replace(datacenter=one.datacenter))
            for question in questions:
                code, _ = zone.look_up(question, answer)
                if code != rcode.NOERROR:
                    part = question.tag or question.datacenter
                    asker.host.blame(NAMED, f"{one.service_name} has none for {part}")

    def _check_answers(self) -> None:
        """Check that nodes with working links drop a dead machine's instances from their answers.

        An answer without any instance that serves is exempt: a service keeps its last instances.
        """
        avoidable = self._avoidable
        self._avoidable = set()
        for asker in filter(self._fleet.is_heard, self._fleet.nodes.values()):
            for answer in asker.answers() if asker.reached_since_s else ():
                healthy = [one for one in answer if one.is_healthy]
                if not any(map(self._is_serving, healthy)):
                    continue
                self._avoidable.update((asker, one.id) for one in answer)
                for one in answer:
                    if self._overdue_s(self._fleet.nodes[one.node_id], asker) <= 0:
                        continue
                    self._judge.count("answers judged after a death")
                    if one.is_healthy and (asker, one.id) in avoidable:
                        text = (
                            f"{one.alloc_id[:8]} is answered, and its machine is gone"
                        )
                        asker.host.blame(NOTICED, text)

    def _is_serving(self, one: ServiceInstance) -> bool:
        known = self._fleet.state.services.get(one.id)
        if known is None or not known.is_healthy:
            return False
        return self._fleet.is_heard(self._fleet.nodes[one.node_id])

    def _overdue_s(self, node: Presence, asker: Presence) -> float:
        fleet = self._fleet
        gone = node.absence
        if gone is None or not (gone.lasts and gone.was_heard):
            return -math.inf
        # An asker that was itself cut off at the time gives the absent node time to return too.
        back_s = asker.hindered_until_s + BACK_OFF_S_MAX
        if gone.began_s < back_s and fleet.now_s() < back_s + FOLLOW_S:
            return -math.inf
        if fleet.troubled_s < gone.began_s - NOTICE_AMID_FAULTS_S_MAX:
            return fleet.now_s() - gone.began_s - NOTICE_S_MAX
        # So does an asker whose server had failed when the node was marked as unreachable, as the
        # manual says: its agent cannot tell that failure from being cut off.
        answered_s = asker.moved_s + NEWS_S_MAX
        was_moving = gone.began_s < node.suspected_s < answered_s
        if was_moving and fleet.now_s() < answered_s + FOLLOW_S:
            return -math.inf
        since_s = max(gone.began_s, fleet.changed_s)
        return fleet.now_s() - since_s - NOTICE_AMID_FAULTS_S_MAX


def _listed_for(run: SimulatedRun) -> set[str] | None:
    """Return the instances' ids in the file of a task's template, `None` without such a file."""
    path = Path(run.launch["directory"], LIST_FILE)
    return set(path.read_text(encoding="ascii").split()) if path.exists() else None
