"""Moves work off nodes that drain, and ends drains that have nothing left to move."""

from collections.abc import Sequence
from functools import partial
from typing import Final, override

from msgspec.structs import replace

from nodestate.clock import in_slices
from nodestate.fsm.state import ALLOCATIONS, JOBS, NODES
from nodestate.model.command import CompleteDrains, MarkAllocations
from nodestate.model.outcome import Refused
from nodestate.planning.drains import (
    DrainPlan,
    WaitingDrains,
    drain_commands,
    plan_drains,
)
from nodestate.planning.guard import of_node, of_owner
from nodestate.ports import Metrics
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm

REST_S_MIN: Final = 0.02
REST_SHARE: Final = 20
"""The pause after a pass, as a multiple of its duration: short passes take 5 % of the time."""
REST_S_MAX: Final = 0.5
"""The longest pause between passes.

The pause grows with a pass's duration, and a pass may be long only because it shared the event
loop with the scheduler.
"""


class DrainMetrics:
    """The drainer's counters, kept across terms."""

    def __init__(self, metrics: Metrics) -> None:
        self.marked = metrics.counter(
            "nodestate_leader_drain_marks_total",
            "Allocations that drains have marked to be moved.",
        )
        self.completed = metrics.counter(
            "nodestate_leader_drains_completed_total", "Drains that have completed."
        )


class Drainer(LeaderService):
    """Marks the allocations of draining nodes for migration, and completes finished drains."""

    name = "drainer"
    tables: tuple[str, ...] = (NODES, ALLOCATIONS, JOBS)

    def __init__(self, term: LeaderTerm, metrics: DrainMetrics) -> None:
        super().__init__(term)
        self._metrics = metrics
        self._waiting = WaitingDrains(self._guard)
        self._fleet = term.new_fleet(self._guard)

    @override
    def clean_up(self) -> None:
        self._waiting.close()

    @override
    async def look(self) -> float | None:
        clock = self._term.clock
        began_s = clock.monotonic_s()
        plan = await self._plan()
        took_s = clock.monotonic_s() - began_s
        blame_count = self._guard.blame_count
        for command in drain_commands(plan, clock.now_ns(), self._term.ids.new_seed):
            if isinstance(command, MarkAllocations):
                is_written = await self._mark(command)
            elif self._guard.blame_count == blame_count:
                is_written = await self._complete(command)
            else:
                # Marking has raised for some record. Plan again: a forced drain must not
                # complete while allocations on its node are still unmarked.
                break
            if not is_written:
                return None
        else:
            self._guard.end_retries()
        # Batch the changes that arrive meanwhile into the next pass.
        await clock.sleep(min(max(REST_S_MIN, REST_SHARE * took_s), REST_S_MAX))
        if not plan.is_empty:
            return 0.0
        if plan.next_deadline_ns is None:
            return IDLE_S_MAX
        left_ns = max(0, plan.next_deadline_ns - clock.now_ns())
        return min(IDLE_S_MAX, left_ns / 1e9)

    async def _plan(self) -> DrainPlan:
        state = self._term.view.state()
        clock = self._term.clock
        if not state.draining_keys:
            # Stop observing the state, because an observer slows every write a little.
            self._waiting.close()
            return DrainPlan()
        work = plan_drains(
            state, clock.now_ns(), self._waiting, self._guard, self._fleet
        )
        return await in_slices(work, clock)

    async def _mark(self, command: MarkAllocations) -> bool:
        """Propose the marks, leaving out the jobs that raise.

        Return false if a proposal failed, was refused or changed nothing. Otherwise return true,
        even if every job was left out.
        """

        async def attempt(ids: Sequence[str]) -> bool:
            # Evaluation ids are derived from the seed. If the guard splits the batch, each part
            # needs its own seed.
            seed = command.seed if ids == command.ids else self._term.ids.new_seed()
            return await self._propose(replace(command, ids=tuple(ids), seed=seed))

        subject_of = partial(of_owner, self._term.view.state(), ALLOCATIONS)
        return await self._guard.each(command.ids, subject_of, attempt)

    async def _complete(self, command: CompleteDrains) -> bool:
        return await self._guard.each(
            command.drains,
            lambda one: of_node(one.key),
            lambda drains: self._propose(replace(command, drains=tuple(drains))),
        )

    async def _propose(self, command: MarkAllocations | CompleteDrains) -> bool:
        """Propose the command; say whether it marked an allocation or completed a drain."""
        outcome = await self.try_to_propose(command, "drains not written")
        if outcome is None:
            return False
        if isinstance(outcome, Refused):
            self._logger.error("drains refused", reason=outcome.reason)
            return False
        if outcome.index == 0:
            # The whole command was stale: plan again.
            return False
        if isinstance(command, MarkAllocations):
            self._metrics.marked.add(len(command.ids))
            return True
        node_count = len(command.drains)
        self._metrics.completed.add(node_count)
        self._logger.info("drains ended", index=outcome.index, node_count=node_count)
        return True
