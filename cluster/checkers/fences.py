"""Checks that an agent that is cut off stops its tasks in time, as `stop_on_client_after` asks.

Such a stop is called a fence. Only a running agent can stop tasks, so the check applies once an
agent was seen running after the time limit. Later restarts of that agent must not delay the stop.
`instances` checks the servers' part, which is to make the replacement wait.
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
"""How long a new agent may try to reach the servers before it stops the overdue tasks."""
_HINDRANCES: Final = {one.__name__ for one in (ops.BreakDisk, ops.DamageFile, ops.Hang)}
"""The faults that may hold up a stop, or erase its record."""


class FenceJudge:
    """Checks that a task with `stop_on_client_after` has ended before its replacement starts."""

    def __init__(self, judge: Judge, fleet: Fleet) -> None:
        self._judge = judge
        self._fleet = fleet
        self._begun_s: dict[SimulatedRun, float] = {}
        """For each overdue task process, the time by which an agent must have begun to stop it, and
        have saved that fact."""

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
        """Say whether a process is past its `stop_on_client_after`; poststop tasks are exempt."""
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
            # A stop waits for the service registry only once. But a restarted agent may begin the
            # rest of the stop anew.
            usable_s = min(
                stopping_s - REGISTRY_S_MAX, host.serving_for_s() - SAVE_S_MAX
            )
            if usable_s < host.stop_s(old.id):
                continue
            if host.serving_for_s() < stopping_s:
                self._judge.count("fences judged after a restart")
            if run.exit is None:
                host.blame(FENCED, f"{old.name} runs beside its replacement")
