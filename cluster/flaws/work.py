"""Flaws of work: drains, plans, evaluations and heartbeats."""

import dataclasses
from typing import Any

from msgspec.structs import replace

from cluster.checkers.jobs import DRAINS, ONCE, PACING, PLACEMENT
from cluster.checkers.settled import REST
from cluster.flaws.catalogue import Patches, WallClock, flaw
from cluster.generator import WORK
from cluster.simulation.agents import BEATS
from cluster.simulation.work import QUIET
from nodestate.clock import in_slices
from nodestate.fsm import allocations as fsm_allocations, plans
from nodestate.fsm.snapshot import StateLoader
from nodestate.leader.drainer import Drainer
from nodestate.leader.heartbeats import Heartbeats
from nodestate.leader.scheduler import BlockedEvaluations, EvaluationBroker
from nodestate.model.job import JobType
from nodestate.planning import drains


@flaw(PACING, WORK, 40)
def drains_without_pacing(patch: Patches) -> None:
    """A group lets go whatever is on a node that drains."""
    for module in (fsm_allocations, drains):
        patch.put(module, "movable", lambda *arguments: arguments[-1])


@flaw(PACING, WORK, 0)
def forces_by_a_deadline_that_was_put_off(patch: Patches) -> None:
    """Marks of a forced drain hold though it was given more time meanwhile."""
    patch.put(fsm_allocations, "is_forced", lambda *_: True)


@flaw(DRAINS, WORK, 40)
def ends_drains_before_agents_report(patch: Patches) -> None:
    """A drain is complete when everything has been told to stop."""

    def mutant(allocation: Any) -> bool:
        return allocation.job_type is not JobType.SYSTEM and not allocation.is_terminal

    patch.put(drains, "is_unfinished", mutant)


@flaw(REST, WORK, 40)
def forgets_drains_of_earlier_leaders(patch: Patches) -> None:
    """A leader looks after drains that began in its own term."""
    begin = Drainer.__init__
    known: dict[int, frozenset[Any]] = {}

    def mutant(self: Any, term: Any, *counters: Any) -> None:
        begin(self, term, *counters)
        known[id(self)] = frozenset(term.view.state().draining_keys)

    async def plan(self: Any) -> Any:
        state = self._term.view.state().shallow_copy()
        for key in known[id(self)]:
            state.draining_keys.pop(key, None)
        work = drains.plan_drains(state, self._term.clock.now_ns())
        return await in_slices(work, self._term.clock)

    patch.put(Drainer, "__init__", mutant)
    patch.put(Drainer, "_plan", plan)


@flaw(ONCE, WORK, 0)
def carries_out_old_plans(patch: Patches) -> None:
    """A plan counts though its evaluation has been planned for since."""
    decide = plans.decide_apply_plan

    def mutant(state: Any, command: Any, index: int) -> Any:
        evaluation = state.evaluations.get(command.plan.eval_id)
        if evaluation is not None:
            plan = replace(command.plan, eval_modify_index=evaluation.modify_index)
            command = replace(command, plan=plan)
        return decide(state, command, index)

    patch.put(plans, "decide_apply_plan", mutant)


@flaw(PLACEMENT, WORK, 50)
def places_on_any_node(patch: Patches) -> None:
    """Whether a node may take what a plan has for it is not asked when it is applied."""
    patch.put(plans._Check, "_shortcoming", lambda *_: "")


@flaw(ONCE, WORK, 50)
def looks_at_one_job_twice_at_a_time(patch: Patches) -> None:
    """Evaluations of one job are given out without waiting for each other."""

    def mutant(self: Any, evaluation: Any) -> None:
        self._make_ready(str(evaluation.type), evaluation)

    patch.put(EvaluationBroker, "_admit", mutant)


@flaw(REST, WORK, 50)
def never_looks_for_room_again(patch: Patches) -> None:
    """Evaluations that wait for room wait for ever."""
    patch.put(BlockedEvaluations, "unblock", lambda *_: [])


@flaw(REST, WORK, 50)
def never_misses_a_heartbeat(patch: Patches) -> None:
    """Nobody is marked down."""
    patch.put(Heartbeats, "_take_batch", lambda *_: [])


@flaw(BEATS, WORK, 50)
def expects_everybody_at_once_after_an_election(patch: Patches) -> None:
    """A new leader gives no time to nodes that have last spoken to another."""
    patch.put(Heartbeats, "_fresh_period_s", lambda _: 0.0)


@flaw(REST, WORK, 0)
def misses_heartbeats_by_the_wall_clock(patch: Patches) -> None:
    """A node's time is over when the wall clock says so, which may go back.

    Where it goes forward nobody is marked down: that looks as if the server had stood
    still, and every node has a fresh period.
    """
    begin = Heartbeats.__init__

    def mutant(self: Any, term: Any, metrics: Any) -> None:
        begin(self, dataclasses.replace(term, clock=WallClock(term.clock)), metrics)

    patch.put(Heartbeats, "__init__", mutant)


@flaw(QUIET, WORK, 20)
def writes_every_heartbeat(patch: Patches) -> None:
    """A heartbeat is an entry of the log, though it changes nothing."""
    # Nothing is answered at once, and so all of them are proposed.
    patch.put(Heartbeats, "renew", lambda *_: None)


@flaw(REST, WORK, 0)
def forgets_who_drains_in_a_snapshot(patch: Patches) -> None:
    """A state out of a snapshot does not know which nodes drain."""
    finish = StateLoader.finish

    def mutant(self: Any) -> Any:
        state = finish(self)
        state.draining_keys.clear()
        return state

    patch.put(StateLoader, "finish", mutant)
