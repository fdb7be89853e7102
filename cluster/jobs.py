"""Agents and operators, for simulated and real servers.

The agents are the product's own (`nodestate.agents`). Answers to agents and operators
are not in the history: their effects are in the log, which `cluster.checkers.jobs`
checks.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from cluster import operations as ops
from cluster.stage import Stage
from nodestate.agents.agent import NodeAgent, Tally
from nodestate.agents.assignments import Assignment
from nodestate.agents.fates import Behaviour, Span
from nodestate.agents.identities import FleetSpec, Identity, identities
from nodestate.agents.links import Link
from nodestate.agents.servers import Servers
from nodestate.agents.simulated import Phase, TaskMachine
from nodestate.clock import Clock
from nodestate.errors import NodestateError
from nodestate.model.node import NodeKey, NodeStatus
from nodestate.model.node_id import node_key
from nodestate.testing.simulated.ports import SeededIds

NO_TASK_DROPPED: Final = "no running task is dropped wrongly"
DATACENTER: Final = "work"
"""The agents' own datacenter, so that the clients' nodes do not disturb the jobs."""
SPARES: Final = ("spare1", "spare2")
SPARE_CPU: Final = 50_000
LOOK_S: Final = 0.5
LOOKS_AT_REST: Final = 4
MS: Final = 1_000_000
PROGRESS_DEADLINE_NS: Final = 365 * 86_400_000 * MS
"""Longer than any clock jump, so that every deployment has to succeed."""
BEHAVIOUR: Final = Behaviour(
    start=Span(0, 200 * MS),
    run=Span(0, 4000 * MS),
    kill=Span(0, 1000 * MS),
    healthy_after_ns=100 * MS,
)


class Jobs(ABC):
    """The agents and operators of one run; a subclass connects them to its servers.

    `agents` has the live agents; `counts` has the outcomes of the operators' requests.
    """

    def __init__(self, stage: Stage, clock: Clock, seed: int) -> None:
        self.agents: dict[NodeKey, NodeAgent] = {}
        self.counts: Counter[str] = Counter()
        self._stage = stage
        self._clock = clock
        self._seed = f"{seed}/agents"
        self._ids = SeededIds(Random(self._seed))  # noqa: S311  it has to be repeatable
        self._lives: dict[NodeKey, asyncio.Task[None]] = {}
        self._orders: list[asyncio.Task[None]] = []

    @abstractmethod
    def links(self, number: int) -> Sequence[Link]:
        """Return a link to each server for the agent with that number."""

    @abstractmethod
    async def send(self, step: ops.OrderStep) -> None:
        """Send an operator's request; raises `NodestateError`."""

    @abstractmethod
    async def unfinished(self) -> list[str]:
        """Return the work that is still pending in the leader's state."""

    def take(self, step: ops.WorkStep) -> None:
        """Start a step; a step for an agent that does not exist is ignored."""
        if isinstance(step, ops.OrderStep):
            self._orders.append(self._stage.begin(self.order(step)))
            return
        key = node_key(identity_of(step.node).node_id)
        match step, self.agents.get(key):
            case ops.Enlist(cpu=cpu), None if key not in self._lives:
                self.agents[key] = self._new_agent(identity_of(step.node, cpu))
                self._lives[key] = self._stage.begin(_live(self.agents[key]))
            case ops.Hush(for_ms=for_ms), NodeAgent() as agent:
                agent.fall_silent()
                self._clock.call_later(for_ms / 1000, agent.come_back)
            case ops.Perish(), NodeAgent():
                self._end_agent(key)
            case ops.FailTask(), NodeAgent() as agent:
                for task in agent.machines.values():
                    if isinstance(task, _Task) and task.fail(self._clock.now_ns()):
                        break
            case _:
                pass

    async def order(self, step: ops.OrderStep) -> None:
        outcome = "in vain"
        with suppress(NodestateError):
            await self.send(step)
            outcome = "done"
        self.counts[f"{step.__struct_config__.tag} {outcome}"] += 1

    def _new_agent(self, identity: Identity) -> NodeAgent:
        clock, ids, number = self._clock, self._ids, len(self._lives)
        return NodeAgent(
            replace(identity, number=number),
            Servers(self.links(number), clock=clock, ids=ids),
            lambda one, changed: _Task(one, changed, self._seed, clock.now_ns()),
            Tally(),
            clock=clock,
            ids=ids,
        )

    def _end_agent(self, key: NodeKey) -> None:
        self._lives[key].cancel()
        agent = self.agents.pop(key)
        # An agent kills tasks that are missing from a server's list. The lab never
        # removes a live allocation, so each such kill means that a server answered from
        # a stale state.
        for one in agent.dropped:
            self.counts["tasks dropped"] += 1
            text = f"was sent a list without {one.name} ({one.id})"
            self._stage.remark(NO_TASK_DROPPED, f"{agent.identity.name} {text}")

    async def come_to_rest(self, within_s: float) -> list[str]:
        """Add spare nodes, wait for all work to finish, and return what is unfinished."""
        for name in SPARES:
            self.take(ops.Enlist(at_ms=0, node=name, cpu=SPARE_CPU))
        for agent in self.agents.values():
            agent.come_back()
        give_up_at_s, rested = self._clock.monotonic_s() + within_s, 0
        while rested < LOOKS_AT_REST:
            await asyncio.sleep(LOOK_S)
            left = await self.unfinished() + [
                f"the agent of {agent.identity.name} has something to tell"
                for agent in self.agents.values()
                if agent.overdue_s > 0
                or any(one.is_unreported for one in agent.machines.values())
            ]
            if left and self._clock.monotonic_s() > give_up_at_s:
                return left
            rested = 0 if left else rested + 1
        return []

    async def finish(self) -> None:
        """Stop the agents, and wait for the operators' pending requests."""
        for key in list(self.agents):
            self._end_agent(key)
        tasks = [*self._lives.values(), *self._orders]
        await asyncio.gather(*tasks, return_exceptions=True)


async def _live(agent: NodeAgent) -> None:
    while True:
        with suppress(NodestateError):
            await agent.register(NodeStatus.READY)
            break
        await asyncio.sleep(LOOK_S)
    await agent.run()


class _Task(TaskMachine):
    """A simulated allocation that a scenario can make fail."""

    def __init__(
        self, assigned: Assignment, changed: Callable[[], None], seed: str, now_ns: int
    ) -> None:
        super().__init__(assigned, BEHAVIOUR, seed, now_ns)
        self._changed = changed

    def fail(self, now_ns: int) -> bool:
        """Fail the task if it is running; skip system jobs, which are not rescheduled."""
        job = self.assignment.job
        if self.phase is not Phase.RUNNING or job is None or job.type == "system":
            return False
        self._fail(now_ns, self.assignment.task_names[0])
        self._revision += 1
        self._changed()
        return True


def identity_of(name: str, cpu: int = 0) -> Identity:
    """Return the identity of a scenario's node; its id depends on the name alone."""
    spec = FleetSpec(
        node_count=1,
        seed=name,
        datacenters=(DATACENTER,),
        cpu_mhz=cpu,
        drivers=("exec",),
    )
    (identity,) = identities(spec)
    return replace(identity, name=name, node={**identity.node, "Name": name})


def job_of(step: ops.RunJob) -> dict[str, Any]:
    """Return a job of one group; failed allocations are rescheduled without limit."""
    task = {
        "Name": "task",
        "Driver": "exec",
        "Config": {"command": "/bin/true"},
        "Resources": {"CPU": step.cpu, "MemoryMB": 16},
    }
    group: dict[str, Any] = {"Name": "group", "Count": step.count, "Tasks": [task]}
    if step.kind == "service":
        group["Migrate"] = {"MaxParallel": step.max_parallel, "MinHealthyTime": 0}
    if step.kind != "system":
        group["ReschedulePolicy"] = {
            "Unlimited": True,
            "Attempts": 0,
            "Delay": 5000 * MS,
            "DelayFunction": "constant",
        }
    if step.update_parallel:
        group["Update"] = {
            "MaxParallel": step.update_parallel,
            "MinHealthyTime": 0,
            "Canary": step.canary,
            "AutoPromote": step.canary > 0,
            "ProgressDeadline": PROGRESS_DEADLINE_NS,
        }
    if step.only_on:
        group["Constraints"] = [
            {"LTarget": "${node.unique.name}", "Operand": "=", "RTarget": step.only_on}
        ]
    return {
        "ID": step.job,
        "Type": step.kind,
        "Datacenters": [DATACENTER],
        "TaskGroups": [group],
    }
