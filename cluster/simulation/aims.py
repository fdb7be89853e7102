"""Provokes races: holds back a log entry of the leader while the entry's nodes or jobs change.

The leader decides on the basis of the state that it has applied. But the resulting entry is applied
to a later state, which includes all entries that were still being committed. On an idle machine
that gap is too short for random timing to hit. An `Aim` widens the gap for one entry, as a slow
disk would.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextvars import copy_context
from dataclasses import dataclass
from typing import Final, NamedTuple

from cluster.workload.operations import Aim, Decision
from nodestate.fsm.state import State
from nodestate.interfaces import Proposer, StateView
from nodestate.model import command as commands
from nodestate.model.command import Command
from nodestate.model.job import JobKey
from nodestate.model.node import NodeKey
from nodestate.model.outcome import Outcome

DECISIONS: Final[Mapping[type, Decision]] = {
    commands.ApplyPlan: "plan",
    commands.UpdateEvaluations: "evaluation",
    commands.MarkAllocations: "drain",
    commands.CompleteDrains: "drain_end",
    commands.AdvanceDeployments: "deployment",
    commands.TakeRuleStep: "rule",
    commands.SuspectNodes: "suspicion",
    commands.MissHeartbeats: "verdict",
    commands.EndDoubt: "verdict",
    commands.CollectGarbage: "collection",
}


class Named(NamedTuple):
    """The nodes (by name), and the jobs and allocations (by id), that a log entry concerns."""

    nodes: list[str]
    jobs: list[str]
    allocation_ids: list[str]

    def node(self, place: int) -> str:
        return self.nodes[place % len(self.nodes)]

    def job(self, place: int) -> str:
        return self.jobs[place % len(self.jobs)]


@dataclass(eq=False)
class _Waiting:
    aim: Aim
    skips_left: int


class Aims:
    """The scenario's aims, each waiting to hold back one of the leader's log entries.

    When an aim's entry comes, the callback `strike` makes the aim's change to a node or job.
    """

    def __init__(self) -> None:
        self.strike: Callable[[Aim, Named], None] = lambda *_: None
        self.missed: list[Aim] = []
        """The aims whose entry had not come by the end."""
        self._waiting: list[_Waiting] = []
        self._held_until_s = 0.0
        # Changes run in this context, not in that of the proposing leader. Otherwise operators and
        # machines would be paused or killed along with the leader.
        self._context = copy_context()

    def add(self, aim: Aim) -> None:
        self._waiting.append(_Waiting(aim, aim.skip))

    def meet(self, command: Command, state: State) -> float:
        """Trigger the aims that wait for this command; return how many seconds to hold it back."""
        decision = DECISIONS.get(type(command))
        met = [one for one in self._waiting if one.aim.entry == decision]
        if not met:
            return 0.0
        named = named_in(command, state)
        if not (named.nodes and named.jobs):
            return 0.0
        loop = asyncio.get_running_loop()
        hold_s = 0.0
        for one in met:
            if one.skips_left:
                one.skips_left -= 1
                continue
            self._waiting.remove(one)
            loop.call_later(hold_s, self.strike, one.aim, named, context=self._context)
            hold_s += one.aim.hold_ms / 1000
        self._held_until_s = max(self._held_until_s, loop.time() + hold_s)
        return hold_s

    async def end(self) -> None:
        """Count the aims that still wait as missed, and wait for the triggered aims to finish."""
        self.missed += [one.aim for one in self._waiting]
        self._waiting.clear()
        left_s = self._held_until_s - asyncio.get_running_loop().time()
        if left_s > 0:
            await asyncio.sleep(left_s)


class HeldProposer:
    """A wrapper around a simulated leader's proposer, which delays the entries that aims target."""

    def __init__(self, proposer: Proposer, view: StateView, aims: Aims) -> None:
        self.propose = proposer.propose
        self._proposer = proposer
        self._view = view
        self._aims = aims
        self._turn = asyncio.Lock()

    async def propose_as_leader(
        self, command: Command, *, term: int, deadline_s: float
    ) -> Outcome:
        """Propose the command, after any delay that an aim asks for.

        Later commands wait behind a delayed command, so the leader's entries keep their order, as
        in a real log. Only a plan may be overtaken, since a large plan really is computed over many
        turns of the event loop.
        """
        hold_s = self._aims.meet(command, self._view.state())
        if hold_s and isinstance(command, commands.ApplyPlan):
            await asyncio.sleep(hold_s)
            hold_s = 0.0
        async with self._turn:
            if hold_s:
                await asyncio.sleep(hold_s)
        return await self._proposer.propose_as_leader(
            command, term=term, deadline_s=deadline_s
        )


def named_in(command: Command, state: State) -> Named:
    """Return the nodes, jobs and allocations that a command concerns.

    A command that names only nodes also concerns the work on those nodes. A command that names only
    jobs also concerns the nodes that run those jobs. If that finds no nodes, or no jobs, then all
    nodes, or all jobs, are returned.
    """
    node_keys, job_keys, ids = _keys_in(command, state)
    allocations = [state.allocations[id_] for id_ in ids if id_ in state.allocations]
    if not node_keys and not allocations:
        allocations = [one for key in job_keys for one in state.allocations_of(key)]
    if not job_keys and not allocations:
        allocations = [one for key in node_keys for one in state.allocations_on(key)]
    node_keys += [one.node_key for one in allocations]
    job_keys += [one.job_key for one in allocations]
    nodes = [state.nodes[key] for key in node_keys if key in state.nodes]
    return Named(
        nodes=_distinct(one.name for one in nodes or state.nodes.values()),
        jobs=_distinct(job_id for _, job_id in job_keys or state.jobs),
        allocation_ids=_distinct(one.id for one in allocations),
    )


def _keys_in(
    command: Command, state: State
) -> tuple[list[NodeKey], list[JobKey], list[str]]:
    """Return the nodes, jobs and allocations in the fields of a command of `DECISIONS`."""
    nodes: list[NodeKey] = []
    jobs: list[JobKey] = []
    ids: list[str] = []
    match command:
        case commands.ApplyPlan(plan=plan):
            jobs.append(plan.job_key)
            nodes += [one.node_key for one in plan.placements]
            ids += [one.previous_allocation for one in plan.placements]
            ids += [one.id for one in plan.stops + plan.updates + plan.annotations]
        case commands.UpdateEvaluations():
            jobs += [one.evaluation.job_key for one in command.changes]
        case commands.MarkAllocations():
            ids += command.ids
        case commands.CompleteDrains():
            nodes += [one.key for one in command.drains]
        case commands.AdvanceDeployments():
            deployments = filter(None, map(state.deployments.get, command.ids))
            jobs += [one.job_key for one in deployments]
        case commands.TakeRuleStep():
            nodes.append(command.key)
        case commands.SuspectNodes():
            nodes += command.keys + command.heard
        case commands.MissHeartbeats() | commands.EndDoubt():
            nodes += command.keys
        case commands.CollectGarbage():
            nodes += [one.key for one in command.nodes]
            jobs += [one.key for one in command.jobs]
            ids += command.allocation_ids
        case _:
            raise AssertionError(type(command))
    return nodes, jobs, ids


def _distinct(names: Iterable[str]) -> list[str]:
    return sorted(set(names))
