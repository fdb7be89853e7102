"""Jobs and drains in a simulation, and the demand that all of it comes to rest."""

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final

from cluster import operations as ops
from cluster.checkers.jobs import DRAINS, REST, WorkJudge, left_behind, unfinished
from cluster.checkers.raft import OP, Violation
from cluster.simulation.agents import Agent
from cluster.simulation.sender import DATACENTER, DEADLINE_S
from cluster.simulation.stage import SimulatedStage
from nodestate.errors import NodestateError
from nodestate.model import command as commands, job as jobs
from nodestate.model.command import Command
from nodestate.model.event import Event, NodeStatusUpdated
from nodestate.model.job import JobType
from nodestate.model.node import ELIGIBLE, INELIGIBLE, DrainStrategy, NodeKey
from nodestate.model.outcome import IdempotencyKey

BEATS: Final = "nobody is marked down who beats"
QUIET: Final = "a quiet cluster writes nothing"

SPARES: Final = ("spare1", "spare2")
SPARE_CPU: Final = 50_000
REST_S_MAX: Final = 450.0
"""Long enough for an evaluation that was given up, and is looked at again later."""
LOOK_S: Final = 0.5
BREATH_S: Final = 2.0
NS_PER_MS: Final = 1_000_000
RESCHEDULE_DELAY_NS: Final = 2_000 * NS_PER_MS
PROGRESS_DEADLINE_NS: Final = 365 * 86_400_000 * NS_PER_MS
"""Beyond any jump of a clock: every deployment has to succeed."""


class SimulatedWork:
    """The agents and operators of one scenario."""

    def __init__(self, stage: SimulatedStage) -> None:
        self.judge = WorkJudge()
        self._stage = stage
        self._cluster = stage.cluster
        self._agents: dict[str, Agent] = {}
        self._orders: list[asyncio.Task[None]] = []
        self._missed_index = 0
        stage.cluster.judge.on_change = self._check_ttls

    def take(self, step: ops.WorkStep) -> None:
        """Begin a step; one for an agent that does not exist does nothing."""
        if isinstance(step, ops.OrderStep):
            self._orders.append(self._cluster.spawn(self._order(step)))
        elif step.node in self._agents:
            self._agents[step.node].take(step)
        elif isinstance(step, ops.Enlist):
            self._agents[step.node] = Agent(self._stage, NodeKey(step.node), step.cpu)

    async def _order(self, step: ops.OrderStep) -> None:
        names = self._stage.find(step.server)
        server = self._cluster.running(names[0]) if names else None
        if server is None:
            return
        kind, op = step.__struct_config__.tag, f"{OP}{step.op}"
        proposing = server.proposer.propose(
            _command_of(step, server.clock.now_ns()),
            deadline_s=DEADLINE_S,
            idempotency=IdempotencyKey(op, op.encode()),
        )
        try:
            await self._stage.sender.ask_once(op, server, proposing)
        except NodestateError:
            self._cluster.judge.count(f"{kind} in vain")
        else:
            self._cluster.judge.count(f"{kind} done")

    def _check_ttls(self, index: int, events: Sequence[Event]) -> None:
        """Hold the leader to the TTLs that it gave, when a node is first marked down."""
        judge, now_s = self._cluster.judge, self._cluster.loop.time()
        command = getattr(judge.body_at(index), "command", None)
        if type(command) is not commands.MissHeartbeats or index <= self._missed_index:
            return
        self._missed_index = index
        for key in (one.key for one in events if isinstance(one, NodeStatusUpdated)):
            agent = self._agents.get(key)
            if agent and (left_s := agent.heard_until_s - now_s) > 0:
                judge.blame(BEATS, f"{key} is down at {index}, {left_s:.1f} s early")

    def _is_served(self, key: NodeKey) -> bool:
        return key in self._agents and not self._agents[key].is_gone

    async def come_to_rest(self, quiet_s: float) -> None:
        """Add room for all work, wait until it is done, and demand no further writes."""
        for agent in self._agents.values():
            agent.silent_until_s = 0.0
        for name in SPARES:
            self.take(ops.Enlist(at_ms=0, node=name, cpu=SPARE_CPU))
        loop, judge = self._cluster.loop, self._cluster.judge
        give_up_at_s, rested = loop.time() + REST_S_MAX, 0
        while rested < BREATH_S / LOOK_S:
            await asyncio.sleep(LOOK_S)
            left = self._unfinished()
            rested = 0 if left else rested + 1
            if left and loop.time() > give_up_at_s:
                judge.blame(REST, "; ".join(left[:5]))
                return
        written, term = max(judge.entries), self._term()
        await asyncio.sleep(quiet_s)
        later = [judge.body_at(index) for index in judge.entries if index > written]
        if later and self._term() == term:
            kinds = Counter(
                type(getattr(one, "command", one)).__name__ for one in later
            )
            judge.blame(QUIET, f"behind {written} came {dict(kinds)}")

    def _unfinished(self) -> list[str]:
        leader = self._cluster.leader()
        if leader is None:
            return ["no leader"]
        state = leader.replica.state()
        missing = [name for name in SPARES if name not in state.nodes]
        return [*missing, *unfinished(state, self._is_served, state.nodes)]

    def _term(self) -> int:
        leader = self._cluster.leader()
        return 0 if leader is None else leader.replica.status().term

    async def finish(self) -> None:
        """Return when every agent and order has ended."""
        for agent in self._agents.values():
            agent.is_stopping = True
        for task in [agent.task for agent in self._agents.values()] + self._orders:
            await task

    def violations(self) -> Iterator[Violation]:
        """Yield what was wrong; call it after the log was replayed for `judge`."""
        yield from self.judge.violations
        if leader := self._cluster.leader():
            state = leader.replica.state()
            for text in left_behind(state, self.judge.drained, self._is_served):
                yield Violation(DRAINS, text)


def _command_of(step: ops.OrderStep, at_ns: int) -> Command:
    """Return what a step asks for: the same bytes for the same step and time."""
    asked_by, seed = f"{OP}{step.op}", step.op.to_bytes(16, "big")
    common: dict[str, Any] = {"at_ns": at_ns, "asked_by": asked_by, "seed": seed}
    if isinstance(step, ops.RunJob):
        return commands.RegisterJob(**common, job=_job(step))
    if isinstance(step, ops.StopJob):
        job = jobs.JobKey((jobs.DEFAULT_NAMESPACE, step.job))
        return commands.DeregisterJob(**common, key=job, is_purge=step.is_purge)
    key = NodeKey(step.node)
    match step:
        case ops.DrainNode():
            strategy = DrainStrategy(
                deadline=max(step.deadline_ms * NS_PER_MS, -1),
                ignore_system_jobs=step.ignore_system_jobs,
            )
            return commands.SetDrain(**common, key=key, strategy=strategy)
        case ops.UndrainNode():
            return commands.SetDrain(
                **common, key=key, strategy=None, mark_eligible=step.mark_eligible
            )
        case ops.OpenNode():
            eligibility = ELIGIBLE if step.is_open else INELIGIBLE
            return commands.SetEligibility(**common, key=key, eligibility=eligibility)
        case ops.EvaluateNode():
            return commands.EvaluateNode(**common, key=key)
        case ops.PurgeNode():
            return commands.PurgeNodes(**common, keys=(key,))


def _job(step: ops.RunJob) -> jobs.Job:
    """Return a job of one group; what fails is replaced after a while, for ever."""
    kind = JobType(step.kind)
    resources = jobs.Resources(cpu=step.cpu, memory_mb=64)
    migrate = jobs.MigrateStrategy(max_parallel=step.max_parallel)
    reschedule = jobs.ReschedulePolicy(
        unlimited=True, delay=RESCHEDULE_DELAY_NS, delay_function="constant"
    )
    update = jobs.UpdateStrategy(
        max_parallel=step.update_parallel,
        canary=step.canary,
        auto_promote=step.canary > 0,
        progress_deadline=PROGRESS_DEADLINE_NS,
    )
    group = jobs.TaskGroup(
        name="group",
        count=step.count,
        tasks=(jobs.Task(name="task", driver="exec", resources=resources),),
        update=update if step.update_parallel else None,
        migrate=migrate if kind is JobType.SERVICE else None,
        reschedule_policy=None if kind is JobType.SYSTEM else reschedule,
    )
    return jobs.Job(
        id=step.job,
        name=step.job,
        type=kind,
        datacenters=(DATACENTER,),
        task_groups=(group,),
    )
