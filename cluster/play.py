"""Plays the steps of a scenario on a stage, simulated or real.

Faults start at their times, and may overlap. On real servers an `is_lonely` fault waits until other
faults have ended and the cluster is healthy, and delays all later steps. A drawn storm, which is
generated from a seed, still ends on time, unless too few kinds of fault have taken effect. Any
other scenario is extended by the delay, and each of its steps is played or reported as skipped.
"""

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from cluster.faults.catalogue import CATALOGUE, Act
from cluster.history import Coverage, Fault, Part
from cluster.mistakes import mistakes_in
from cluster.scenario import Scenario, Step
from cluster.stage import LEADER, NO_MACHINE, NOBODY, Engine, Stage
from cluster.workload.clients import is_set
from cluster.workload.operations import (
    AddMachine,
    ClientStep,
    Contend,
    Enlist,
    Follow,
    Operation,
    OrderStep,
    RunJob,
    RunTasks,
    StopJob,
    VariableStep,
    WorkStep,
)

AGAIN_MS: Final = 3000
"""The minimum duration of a fault that is repeated because it had no effect."""
UNTIL_S: Final = 30.0
"""How long a fault waits for its condition if it has no `for_ms`."""
OVERTIME_SHARE: Final = 0.5
"""The share of its duration for which a drawn storm may go on starting delayed faults, if too few
kinds of fault have taken effect. Even on an idle machine, one `is_lonely` fault can take half of a
one-minute storm."""
TARGET_S: Final = 10.0
TOO_FEW: Final = "there are too few servers for it"
NOT_WHOLE: Final = "the cluster is not whole"
NOT_REACHED: Final = "the run ended before"
NO_TIME: Final = "the scenario ended as the fault began: raise duration_ms"
NO_EFFECT: Final = "the fault showed no effect"
NO_JOB: Final = "the scenario runs no such job"
NO_JOBS: Final = "agents and operators need has_jobs = true"


class Player:
    """Plays one scenario; `skipped` maps unavailable kinds of fault to the reason."""

    def __init__(
        self,
        stage: Stage,
        scenario: Scenario,
        skipped: Mapping[str, str],
        *,
        is_drawn: bool = False,
    ) -> None:
        self._stage = stage
        self._scenario = scenario
        self._skipped = skipped
        self.is_stopped = False
        self._over = asyncio.Event()
        self._act_count = 0
        self._faults: list[tuple[Step, asyncio.Task[None]]] = []
        self._clients: list[tuple[ClientStep, asyncio.Task[None]]] = []
        self._shown_kinds: set[str] = set()
        self._unplayable_kinds: set[str] = set()
        self._is_drawn = is_drawn
        self._late_s = 0.0
        self._listed: list[Step | Operation] = [*scenario.steps, *scenario.operations]
        self._end_ms = max([scenario.duration_ms, *(one.at_ms for one in self._listed)])
        # Steps are keyed by identity: a file may have two equal steps, of which only one is played.
        self._unplayed = {id(one): NOT_REACHED for one in self._listed}
        self._listed_ids = frozenset(self._unplayed)
        self._machines = {
            one.node for one in self._listed if isinstance(one, Enlist | AddMachine)
        }
        self._jobs = {
            one.job for one in self._listed if isinstance(one, RunJob | RunTasks)
        }
        self._mistakes = {id(one): what for one, what in mistakes_in(scenario)}
        self._unplayed |= self._mistakes
        self._strikes: list[tuple[Operation, Operation]] = []
        stage.on_skip = self._note_unplayed
        stage.on_strike = lambda aim, change: self._strikes.append((aim, change))

    def stop(self) -> None:
        """End the scenario early."""
        self.is_stopped = True
        self._over.set()

    async def play(
        self,
        operations: Sequence[Operation],
        take_work: Callable[[WorkStep], None] = lambda _: None,
        take_contender: Callable[[Contend], None] = lambda _: None,
    ) -> None:
        """Run all steps and operations, and return when every fault is undone."""
        stage, scenario, loop = self._stage, self._scenario, asyncio.get_running_loop()
        steps: list[Step | Operation] = [*scenario.steps, *operations]
        steps.sort(key=lambda one: one.at_ms)
        began_s = loop.time()
        end_s = max([scenario.duration_ms, *(one.at_ms for one in steps)]) / 1000
        for step in steps:
            at_s = step.at_ms / 1000 + self._late_s
            if self._is_drawn and at_s > end_s + self._overtime_s():
                break
            wait_s = began_s + at_s - loop.time()
            # A plain sleep is cheaper, and most steps of a simulation are close together.
            await (asyncio.sleep(wait_s) if wait_s < 1 else is_set(self._over, wait_s))
            if self.is_stopped:
                break
            if id(step) in self._mistakes:
                continue
            self._unplayed.pop(id(step), None)
            if isinstance(step, ClientStep):
                self._ask(step)
            elif isinstance(step, Contend):
                take_contender(step)
            elif not isinstance(step, Step):
                take_work(step)
                self._note_if_futile(step)
            elif self._is_lonely(step):
                await self.perform_alone(step)
                self._late_s = loop.time() - began_s - step.at_ms / 1000
            else:
                self._faults.append((step, stage.begin(self._perform(step))))
        if not self._is_drawn:
            end_s += self._late_s
        elif loop.time() > began_s + end_s:
            # The storm has run over its time. Without this wait, its last fault would end as soon
            # as it begins.
            await self._timed_faults_ended()
        await is_set(self._over, began_s + end_s - loop.time())
        self._over.set()
        await _ended([task for _, task in self._faults])

    def _overtime_s(self) -> float:
        if len(self._shown_kinds) >= self._scenario.fault_kinds_min:
            return 0.0
        return self._end_ms / 1000 * OVERTIME_SHARE

    def _ask(self, step: ClientStep) -> None:
        stage = self._stage
        servers = stage.find(step.server)
        if not servers:
            self._note_unplayed(step, NOBODY)
            return
        asking = (
            stage.variables.take(step, servers[0])
            if isinstance(step, VariableStep)
            else stage.clients.take(step, servers[0])
        )
        self._clients.append((step, stage.begin(asking)))

    def _note_if_futile(self, step: WorkStep) -> None:
        """Count an operation as skipped if the scenario lacks what it would act on."""
        node = getattr(step, "node", None)
        if not self._scenario.has_jobs:
            self._note_unplayed(step, NO_JOBS)
        elif isinstance(step, OrderStep) and node and node not in self._machines:
            self._note_unplayed(step, NO_MACHINE)
        elif isinstance(step, StopJob) and step.job not in self._jobs:
            self._note_unplayed(step, NO_JOB)

    def _note_unplayed(self, step: Step | Operation, reason: str) -> None:
        # If the step is the change that an `Aim` makes, report the aim itself as skipped.
        step = next((aim for aim, change in self._strikes if change is step), step)
        # Report only what the scenario lists, not the steps that workloads and repeats generate.
        if id(step) in self._listed_ids:
            self._unplayed[id(step)] = reason

    def coverage(self) -> Coverage:
        """Return how much of the scenario was played, and what was skipped.

        A storm that was drawn from a seed needs no particular step, so none is listed as skipped.
        """
        scenario, unplayed = self._scenario, self._unplayed
        skipped = [
            f"{_name_of(one)} at {one.at_ms} ms: {unplayed[id(one)]}"
            for one in self._listed
            if id(one) in unplayed and not self._is_drawn
        ]
        has_clients = any(id(one) not in unplayed for one in scenario.operations)
        if self._stage.engine is Engine.REAL:
            has_clients |= scenario.has_jobs
        else:
            has_clients |= (
                scenario.has_jobs and scenario.environment.inventory_tools > 0
            )
            skipped += [
                f"the part {one}: only real servers have it"
                for one in scenario.parts
                if one is not Part.FOLLOWERS
            ]
        return Coverage(
            played_count=len(self._listed) - len(unplayed),
            skipped=tuple(skipped),
            has_clients=has_clients,
        )

    def as_played(self) -> Scenario:
        """Return the generated scenario with only the steps that were played, for a replay."""
        scenario = self._scenario
        steps = [one for one in scenario.steps if id(one) not in self._unplayed]
        # Subtract the delays, because a replay of the file adds its own delays to the duration.
        ends_ms = [0, scenario.duration_ms - round(self._late_s * 1000)]
        ends_ms += [one.at_ms + one.for_ms for one in steps]
        return replace(scenario, steps=tuple(steps), duration_ms=max(ends_ms))

    async def repeat_unseen(self) -> None:
        """Repeat, one at a time, the kinds of fault that had no observed effect."""
        self._over.clear()
        for kind, step in {step.fault: step for step, _ in self._faults}.items():
            if kind in self._shown_kinds or kind in self._unplayable_kinds:
                continue
            if CATALOGUE[kind].number and not self.is_stopped:
                for_ms = max(step.for_ms, AGAIN_MS)
                await self.perform_alone(replace(step, for_ms=for_ms))

    async def end_clients(self) -> None:
        """Wait for all reads and writes to end, then cancel the watchers."""
        await _ended([task for one, task in self._clients if type(one) is not Follow])
        for _, task in self._clients:
            task.cancel()
        await _ended([task for _, task in self._clients])

    def _is_lonely(self, step: Step) -> bool:
        is_real = self._stage.engine is Engine.REAL
        return is_real and CATALOGUE[step.fault].is_lonely and not _is_open(step)

    async def _timed_faults_ended(self) -> None:
        await _ended([task for one, task in self._faults if not _is_open(one)])

    async def perform_alone(self, step: Step) -> None:
        """Inject a fault once the other timed faults have ended and the cluster is healthy."""
        stage = self._stage
        await self._timed_faults_ended()
        if not await stage.allow(stage.is_whole):
            self._skip(step, NOT_WHOLE)
            return
        await _ended([stage.begin(self._perform(step))])
        await stage.allow(stage.is_whole)

    async def _perform(self, step: Step) -> None:
        """Inject one fault, undo it, and record its observed effect."""
        stage, kind = self._stage, CATALOGUE[step.fault]
        if kind.do is None or step.fault in self._skipped:
            self._skip(step, self._skipped.get(step.fault, kind.absent))
            return
        if len(stage.names) < kind.servers_min:
            self._skip(step, TOO_FEW)
            return
        if step.target == LEADER:
            await stage.allow(stage.leader, TARGET_S)
        targets = stage.find(step.target)
        if targets and kind.number and step.fault != "wipe":
            await stage.allow(lambda: any(map(stage.is_running, targets)), TARGET_S)
            targets = [name for name in targets if stage.is_running(name)]
        if not targets:
            self._skip(step, NOBODY)
            return
        self._act_count += 1
        name = f"{step.fault}-{self._scenario.seed}-{self._act_count}"
        act = Act(stage, name, targets, is_timed=not _is_open(step))
        began_ns, leader = stage.now(), stage.leader()
        try:
            async with act, kind.do(act, **step.parameters):
                await self._last(step, targets, leader)
        finally:
            stage.note(
                Fault(
                    kind=step.fault,
                    targets=tuple(targets),
                    began_ns=began_ns,
                    ended_ns=stage.now(),
                    details=step.describe_parameters(),
                    observed=act.evidence(),
                )
            )
        if act.evidence():
            self._shown_kinds.add(step.fault)
        elif kind.number and not self._is_drawn:
            # The remedies `start` and `heal` have no number, and need no effect. A drawn storm is
            # exempt, so that its saved scenario keeps every fault that was injected.
            is_late = step.at_ms >= self._end_ms and not kind.is_brief
            self._note_unplayed(step, NO_TIME if is_late else NO_EFFECT)

    def _skip(self, step: Step, reason: str) -> None:
        self._note_unplayed(step, reason)
        now_ns = self._stage.now()
        self._unplayable_kinds.add(step.fault)
        self._stage.note(Fault(kind=step.fault, began_ns=now_ns, skipped=reason))

    async def _last(self, step: Step, targets: list[str], led: str | None) -> None:
        """Wait for a fault's `for_ms` or its `until` condition."""
        stage, for_s = self._stage, step.for_ms / 1000
        until = step.until or CATALOGUE[step.fault].until
        if not until:
            await is_set(self._over, None if _is_open(step) else for_s)
            return

        def has_caught_up(name: str) -> bool:
            leader = stage.leader()
            goal = math.inf if leader is None else stage.log_range(leader).applied
            return stage.log_range(name).applied >= goal

        conditions: dict[str, Callable[[], bool]] = {
            "leader_changed": lambda: stage.leader() not in {None, led},
            "caught_up": lambda: all(map(has_caught_up, targets)),
            "snapshot_needed": lambda: all(map(stage.needs_snapshot, targets)),
        }
        await stage.wait_until(
            lambda: self._over.is_set() or conditions[until](), for_s or UNTIL_S
        )


def _name_of(step: Step | Operation) -> str:
    return step.fault if isinstance(step, Step) else str(step.__struct_config__.tag)


async def _ended(tasks: Sequence[asyncio.Task[None]]) -> None:
    if tasks:
        await asyncio.wait(tasks)


def _is_open(step: Step) -> bool:
    """Say whether a fault lasts until the scenario ends."""
    kind = CATALOGUE[step.fault]
    return not (step.for_ms or step.until or kind.until or kind.is_brief)
