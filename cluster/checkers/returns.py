"""Checks that the return of a silent node does no harm; the promises are in `liveness`.

Data, addresses and processes are taken from the machines. The servers' state only says when a
node was back, and when work was placed. Each exception to a promise is named at its check.
"""

from collections import defaultdict
from dataclasses import dataclass
from typing import Final

from cluster.checkers.instances import instance_of
from cluster.checkers.liveness import DEAD_PORTS, FINISHED, SERVES_ON, WITH_ITS_DATA
from cluster.checkers.presence import Fleet, Presence
from cluster.checkers.raft import Judge
from cluster.simulation.machine import SimulatedRun
from nodestate.fsm.disconnects import restore_index
from nodestate.model.allocation import FAILED, LOST, Allocation
from nodestate.model.job import JobType

_ENDS_OF_AGENTS: Final = {"kill", "stop", "power_cut", "new_address"}
"""The faults that may hit a node without giving its work a reason to move elsewhere."""


@dataclass(eq=False)
class _Copy:
    """What the checker knows of one allocation; kept even after its garbage collection."""

    record: Allocation
    node: Presence
    is_dropped: bool = False
    """Whether the allocation was garbage collected, or its job was stopped or scaled down, so that
    nothing replaces it."""
    is_away: bool = False
    """Whether its node is silent, and the allocation is `lost`, or is `unknown` only because the
    servers suspect a network failure."""
    has_dead_ports: bool = False
    """Whether its machine got another address while the allocation `is_away`."""
    needed_by_version: int | None = None
    """The job's version, if the service needed this allocation when a lost allocation came back."""
    objection: tuple[str, str] | None = None
    """The promise that the allocation would break by starting, and a description."""

    @property
    def runs(self) -> list[SimulatedRun]:
        return self.node.host.runs(self.record.id)


class ReturnJudge:
    """Checks that a node's return costs no data, stops no needed instance and repeats no work.

    Call `see` after `Fleet.see`.
    """

    def __init__(self, judge: Judge, fleet: Fleet) -> None:
        self._judge = judge
        self._fleet = fleet
        self._restore_index = 0
        self._copies: dict[str, _Copy] = {}
        self._instances: dict[tuple[str, str], list[_Copy]] = defaultdict(list)
        """The allocations of each instance, in the order of their placement."""

    def add(self, node: Presence) -> None:
        node.host.on_start.append(self._on_start)
        node.host.on_signal.append(self._on_signal)

    # What the servers say

    def see(self) -> None:
        state = self._fleet.state
        if not self._fleet.has_default_ttls:
            return  # scenarios with shorter TTLs also fill machines and damage agents' records
        is_restored = restore_index(state) != self._restore_index
        self._restore_index = restore_index(state)
        if is_restored:  # the checks begin anew, with the snapshot's allocations
            self._copies.clear()
            self._instances.clear()
        away = [one for one in self._copies.values() if one.is_away]
        for copy in self._copies.values():
            self._follow(copy)
        for copy in away:
            if not (copy.is_away or copy.record.is_terminal):
                self._note_who_serves(copy)
        placed = [x for x in state.allocations.values() if x.id not in self._copies]
        for record in sorted(placed, key=lambda one: one.create_index):
            copy = _Copy(record, self._fleet.nodes[record.node_id])
            earlier = self._instances[instance_of(record)]
            if earlier and not is_restored:
                copy.objection = self._objection(copy, earlier)
            earlier.append(copy)
            self._copies[record.id] = copy

    def _follow(self, copy: _Copy) -> None:
        state = self._fleet.state
        host = copy.node.host
        if copy.is_away and not copy.has_dead_ports:
            self._note_dead_ports(copy)
        record = state.allocations.get(copy.record.id)
        job = state.job(copy.record.job_key)
        copy.record = record or copy.record
        if record is None or job is None or job.stop:
            copy.is_dropped = True
            copy.is_away = False
            copy.needed_by_version = None
            return
        (group,) = job.task_groups
        is_doubted = record.is_unknown and not group.has_disconnect
        copy.is_away = copy.node.is_silent and (
            record.client_status == LOST or is_doubted
        )
        copy.is_dropped |= record.index >= group.count
        if copy.node.is_silent or job.version != copy.needed_by_version:
            copy.needed_by_version = None
        # Batch work that the servers stop is `failed` too, but uses up no reschedule attempt.
        has_failed = record.client_status == FAILED and not record.is_server_terminal
        if copy.has_dead_ports and has_failed:
            host.blame(
                DEAD_PORTS, f"{record.name} is back on its old address, and fails"
            )
            copy.has_dead_ports = False

    def _note_dead_ports(self, lost: _Copy) -> None:
        if any(map(lost.node.host.machine.has_dead_ports, lost.runs)):
            lost.has_dead_ports = True
            self._judge.count("lost work judged at a new address")

    def _note_who_serves(self, returned: _Copy) -> None:
        """Note the instances that a service needs just when a lost instance comes back."""
        job = self._fleet.state.job(returned.record.job_key)
        if job is None or job.stop or job.type is not JobType.SERVICE:
            return
        live = [
            one
            for one in self._copies.values()
            if one.record.job_key == job.key and not one.record.is_terminal
        ]
        others = [x for x in live if x.node is not returned.node and not x.is_away]
        # The scheduler has yet to scale down, or to choose between two copies.
        has_rivals = len({one.record.name for one in live}) < len(live)
        if has_rivals or len(others) > job.task_groups[0].count:
            return
        version = job.task_groups[0].tasks[0].env
        for one in others:
            own_job = self._fleet.state.job_of(one.record)
            if own_job and own_job.task_groups[0].tasks[0].env == version:
                one.needed_by_version = job.version
                self._judge.count("serving instances judged at a take-back")

    def _objection(self, new: _Copy, earlier: list[_Copy]) -> tuple[str, str] | None:
        """Return the promise that placing `new` now would break, with a description, or `None`."""
        old = next((one for one in reversed(earlier) if one.runs), None)
        if old is None or old.node.is_silent or old.node.struck_by - _ENDS_OF_AGENTS:
            return None
        # Work that has left while its node was silent does not come back.
        since = earlier[earlier.index(old) :]
        if any(one.is_dropped or one.node is not old.node for one in since):
            return None
        if old.node.host.has_finished(old.record.id):
            return self._objection_to_repeat(new, old)
        # If the instance also ran on another node, the servers may keep either allocation, each
        # with its own data.
        if any(one.node is not old.node and _outlives(one, old) for one in earlier):
            return None
        job = self._fleet.state.jobs[new.record.job_key]
        if not (job.task_groups[0].ephemeral_disk.sticky and old.node.is_open):
            return None
        self._judge.count("sticky replacements judged")
        if new.node is old.node:
            return None
        home = old.node.host.machine.name
        return WITH_ITS_DATA, f"{new.record.name} leaves its data on {home}"

    def _objection_to_repeat(self, new: _Copy, done: _Copy) -> tuple[str, str] | None:
        # As in Nomad, a new version runs finished batch work again. A restore forgets its end.
        if new.record.version_key != done.record.version_key or self._restore_index:
            return None
        if not done.node.host.must_know_end(done.runs[-1]):
            return None
        return FINISHED, f"{new.record.name} has finished, and starts again"

    # What the machines do

    def _on_start(self, run: SimulatedRun) -> None:
        copy = self._copies.get(run.allocation_id)
        if copy and copy.objection:
            copy.node.host.blame(*copy.objection)

    def _on_signal(self, run: SimulatedRun) -> None:
        copy = self._copies.get(run.allocation_id)
        if copy is None or copy.needed_by_version is None or copy.node.struck_by:
            return
        # A template restarts its task without the servers, and operators may move work.
        if copy.record.is_server_terminal and not copy.record.is_migrating:
            text = f"{copy.record.name} is stopped for work that was away"
            copy.node.host.blame(SERVES_ON, text)


def _outlives(one: _Copy, other: _Copy) -> bool:
    return bool(one.runs) and one.runs[-1].ended_s >= other.runs[-1].ended_s
