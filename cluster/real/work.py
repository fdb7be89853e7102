"""Work on real servers: nodes with agents, jobs that come and change, and drains.

Operators ask for what the seed draws, and agents do as agents do, through the same relays as
all clients. Nobody writes down what they are told: what came of it is in the log, where
`cluster.checkers.replay` judges it.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Sequence
from contextlib import AsyncExitStack, suppress
from typing import Any, Final

from msgspec.structs import replace

from cluster.real.agents import NO_TASK_DROPPED, Cutter, dropped_tasks
from cluster.real.stage import RealStage
from nodestate.agents.fates import Behaviour, Span
from nodestate.agents.fleet import AgentFleet
from nodestate.agents.identities import FleetSpec
from nodestate.agents.rpc import RpcLink
from nodestate.client import ONCE, Client, Query
from nodestate.client.operator import SchedulerConfiguration
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.errors import NodestateError
from nodestate.model.allocation import RUNNING
from nodestate.model.evaluation import EVAL_PENDING
from nodestate.model.node import ELIGIBLE
from nodestate.model.settings import SPREAD
from nodestate.wire.nodes import DrainSpec
from nodestate.wire.work import Allocation

DATACENTER: Final = "work"
"""No other node is there: what else clients do to nodes is none of this work's business."""
RPC_NODES: Final = 4
HTTP_NODES: Final = 3
PINNED: Final = "pinned"
"""A job that keeps the last node draining until the end, through every fault."""
SPARES: Final = 2
"""Nodes that are never drained nor closed, so that there is always room."""
NODE_CPU_MHZ: Final = 4000
TASK_CPU_MHZ: Final = 100
COUNT_MAX: Final = 8
PAUSE_S: Final = (0.1, 0.6)
"""How long operators wait before they ask for more."""
REST_S_MAX: Final = 60.0
LOOK_S: Final = 0.2
LOOKS: Final = 3
"""How often in a row all must be at rest: one look is several questions."""
MS: Final = 1_000_000
DEADLINES_MS: Final = (0, 0, 1_000, 60_000, -1)
"""Of a drain: none, soon, late, and at once."""
KINDS: Final = {"api": "service", "web": "service", "sums": "batch", "logs": "system"}
BEHAVIOUR: Final = Behaviour(
    start=Span(0, 300 * MS),
    run=Span(500 * MS, 2000 * MS),
    kill=Span(200 * MS, 1000 * MS),
    healthy_after_ns=100 * MS,
)
_OVER: Final = frozenset({"complete", "failed", "lost"})
_LATEST: Final = Query(consistent=True)


class Work:
    """What operators and agents do in one run."""

    def __init__(self, stage: RealStage, *, seed: int) -> None:
        self._stage = stage
        self._addresses = addresses = list(stage.urls.values())
        self._spec = FleetSpec(
            node_count=HTTP_NODES,
            seed=f"{seed}/work",
            name_prefix=DATACENTER,
            datacenters=(DATACENTER,),
            cpu_mhz=NODE_CPU_MHZ,
        )
        self._draw = random.Random(f"{seed}/work")  # noqa: S311  no secrets
        self._operator = Client(addresses)
        self.has_begun = asyncio.Event()
        self._is_calm = asyncio.Event()
        self._cutter = Cutter(seed, self._is_calm)
        self._nodes: Sequence[str] = ()

    async def run(self, done: asyncio.Event) -> None:
        """Work until told that all is done."""
        async with self._operator, AsyncExitStack() as stack:
            enter, cutter = stack.enter_async_context, self._cutter
            members = self._stage.members.values()
            links = [await enter(cutter.link_to(one.rpc)) for one in members]
            seed = f"{self._spec.seed}/rpc"
            spec = replace(
                self._spec, node_count=RPC_NODES, seed=seed, name_prefix="rpc"
            )
            fleets = [
                await enter(self._fleet(spec, links)),
                await enter(self._fleet(self._spec, ())),
            ]
            agents = [agent for fleet in fleets for agent in fleet.agents]
            self._nodes = [agent.node_id for agent in agents]
            await self._ask(self._spread())
            for job in KINDS:
                await self._ask(self._run_job(job))
            await self._ask(self._pin())
            self.has_begun.set()
            while not self._is_calm.is_set():
                await self._ask(self._errand())
                await asyncio.sleep(self._draw.uniform(*PAUSE_S))
            await done.wait()
        dropped = list(dropped_tasks(agents))
        for text in dropped:
            self._stage.remark(NO_TASK_DROPPED, text)
        print(
            f"agents: {len(dropped)} tasks dropped; {cutter.cut_count} RPC messages cut,"
            f" {cutter.leaderless_count} reads refused for lack of a leader"
        )

    def _fleet(self, spec: FleetSpec, rpc: Sequence[RpcLink]) -> AgentFleet:
        clients = [Client(address, retries=ONCE) for address in self._addresses]
        return AgentFleet(
            clients, spec, BEHAVIOUR, clock=SystemClock(), ids=SystemIdSource(), rpc=rpc
        )

    async def come_to_rest(self) -> None:
        """Ask for nothing more, and return when all is done, or has taken too long."""
        self._is_calm.set()
        give_up_at_s = time.monotonic() + REST_S_MAX
        rested = 0
        while rested < LOOKS and time.monotonic() < give_up_at_s:
            await asyncio.sleep(LOOK_S)
            try:
                rested = rested + 1 if await self._is_at_rest() else 0
            except NodestateError:
                rested = 0

    async def _ask(self, errand: Awaitable[object]) -> None:
        """Have a server do it, or not: that is for the judge to know."""
        with suppress(NodestateError):
            await errand

    async def _is_at_rest(self) -> bool:
        client = self._operator
        nodes = await client.nodes.list(_LATEST)
        evaluations = await client.evaluations.list(_LATEST)
        allocations = await client.allocations.list(_LATEST)
        if any(
            one.job_id == PINNED and one.desired_status == "run" for one in allocations
        ):
            await client.jobs.stop(PINNED)
            return False
        return (
            not any(node.drain for node in nodes if node.datacenter == DATACENTER)
            and all(one.status != EVAL_PENDING for one in evaluations)
            and all(_has_settled(one) for one in allocations)
        )

    # What operators ask for

    def _errand(self) -> Awaitable[object]:
        """Return one of them, drawn."""
        weights = {
            self._drain: 4,
            self._open: 5,
            self._change_job: 2,
            self._undrain: 1,
            self._stop_job: 1,
        }
        (errand,) = self._draw.choices(list(weights), list(weights.values()))
        return errand()

    def _spread(self) -> Awaitable[object]:
        """Have work on all nodes, so that every drain finds some."""
        settings = SchedulerConfiguration(scheduler_algorithm=SPREAD)
        return self._operator.operator.set_scheduler_configuration(settings)

    async def _pin(self) -> None:
        """Drain a node whose work may run nowhere else."""
        node, job = self._nodes[-1], make_job(PINNED, count=4)
        only_here = {"LTarget": "${node.unique.id}", "Operand": "=", "RTarget": node}
        await self._operator.jobs.register({**job, "Constraints": [only_here]})
        for _ in range(int(REST_S_MAX / LOOK_S)):
            if len(await self._operator.jobs.allocations(PINNED)):
                break
            await asyncio.sleep(LOOK_S)
        await self._operator.nodes.drain(node, DrainSpec(deadline=0))

    def _node(self) -> str:
        return self._draw.choice(self._nodes[SPARES:-1])

    def _run_job(self, name: str) -> Awaitable[object]:
        count = 1 if name == "logs" else self._draw.randint(1, COUNT_MAX)
        return self._operator.jobs.register(make_job(name, count=count))

    def _change_job(self) -> Awaitable[object]:
        return self._run_job(self._draw.choice(sorted(KINDS)))

    def _stop_job(self) -> Awaitable[object]:
        return self._operator.jobs.stop(self._draw.choice(sorted(KINDS)))

    def _drain(self) -> Awaitable[object]:
        spec = DrainSpec(
            deadline=self._draw.choice(DEADLINES_MS) * MS,
            ignore_system_jobs=self._draw.random() < 0.3,
        )
        return self._operator.nodes.drain(self._node(), spec)

    def _undrain(self) -> Awaitable[object]:
        return self._operator.nodes.drain(self._node(), None, mark_eligible=True)

    def _open(self) -> Awaitable[object]:
        return self._operator.nodes.set_eligibility(self._node(), ELIGIBLE)


def _has_settled(allocation: Allocation) -> bool:
    """Say whether its agent has nothing left to do."""
    if allocation.client_status in _OVER:
        return True
    kind, health = KINDS.get(allocation.job_id, "service"), allocation.deployment_status
    is_well = kind != "service" or (health is not None and health.healthy is True)
    is_wanted = allocation.desired_status == "run" and kind != "batch"
    return allocation.client_status == RUNNING and is_wanted and is_well


def make_job(name: str, *, count: int) -> dict[str, Any]:
    """Return a job of one group that runs so many times, two of them moved at once."""
    kind = KINDS.get(name, "service")
    group: dict[str, Any] = {
        "Name": name,
        "Count": count,
        "Tasks": [
            {
                "Name": name,
                "Driver": "exec",
                "Config": {"command": "/bin/true"},
                "Resources": {"CPU": TASK_CPU_MHZ, "MemoryMB": 16},
            }
        ],
    }
    if kind == "service":
        group["Migrate"] = {"MaxParallel": 2, "MinHealthyTime": 0}
    return {
        "ID": name,
        "Name": name,
        "Type": kind,
        "Datacenters": [DATACENTER],
        "TaskGroups": [group],
    }
