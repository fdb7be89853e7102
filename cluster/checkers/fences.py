"""Judges fences: with `stop_on_client_after`, an agent that is cut off stops its tasks in time.

Only a running agent stops tasks, so the judge first has to see an agent run as the time is up.
Later restarts of that agent must not put the stop off. `instances` judges the servers' part, which
is to let the replacement wait.
"""

from typing import Final

from cluster.checkers.hosts import REGISTRY_S_MAX, SAVE_S_MAX
from cluster.checkers.presence import Fleet, Presence
from cluster.checkers.raft import Judge
from cluster.simulation.machine import SimulatedRun
from cluster.workload import operations as ops
from nodestate.model.job import POSTSTOP

FENCED: Final = (
    "a fenced task ends before its replacement starts, also if its agent restarts"
)

CONTACT_S_MAX: Final = 3.0
"""How long a new agent may try the servers before it begins a fenced stop."""
_HINDRANCES: Final = {one.__name__ for one in (ops.BreakDisk, ops.DamageFile, ops.Hang)}
"""The faults that may hold up a stop, or erase its record."""


class FenceJudge:
    """The promise about `stop_on_client_after`."""

    def __init__(self, judge: Judge, fleet: Fleet) -> None:
        self._judge = judge
        self._fleet = fleet
        self._begun_s: dict[SimulatedRun, float] = {}
        """By when an agent must have begun and saved the fenced stop of each run."""

    def add(self, node: Presence) -> None:
        node.host.on_start.append(self._on_start)

    def look(self) -> None:
        for node in self._fleet.nodes.values():
            for run in node.host.machine.alive():
                if not self._is_overdue(node, run):
                    self._begun_s.pop(run, None)
                elif node.host.serving_for_s() > CONTACT_S_MAX + SAVE_S_MAX:
                    self._begun_s.setdefault(run, self._fleet.now_s())

    def _is_overdue(self, node: Presence, run: SimulatedRun) -> bool:
        """Say whether the run's `stop_on_client_after` is over. Poststop tasks may go on."""
        state = self._fleet.state
        allocation = state.allocations.get(run.allocation_id)
        job = state.job_of(allocation) if allocation else None
        if job is None:
            return False
        (group,) = job.task_groups
        after_ns = group.on_disconnect.stop_on_client_after
        hooks = {one.name: one.lifecycle.hook for one in group.tasks if one.lifecycle}
        if not after_ns or hooks.get(run.task) == POSTSTOP:
            return False
        ttl_end_s = max(node.ttl_began_s + node.ttl_s, run.started_s)
        return self._fleet.now_s() > ttl_end_s + after_ns / 1e9 + SAVE_S_MAX

    def _on_start(self, new_run: SimulatedRun) -> None:
        allocations = self._fleet.state.allocations
        new = allocations.get(new_run.allocation_id)
        old = allocations.get(new.previous_allocation) if new else None
        if old is None:
            return
        node = self._fleet.nodes[old.node_id]
        if node.struck_by & _HINDRANCES:
            return
        host = node.host
        for run in filter(self._begun_s.__contains__, host.runs(old.id)):
            stopping_s = self._fleet.now_s() - self._begun_s[run]
            # The registry is waited for once. A new agent may begin the rest of the stop anew.
            usable_s = min(
                stopping_s - REGISTRY_S_MAX, host.serving_for_s() - SAVE_S_MAX
            )
            if usable_s < host.stop_s(old.id):
                continue
            if host.serving_for_s() < stopping_s:
                self._judge.count("fences judged after a restart")
            if run.exit is None:
                host.blame(FENCED, f"{old.name} runs beside its replacement")
