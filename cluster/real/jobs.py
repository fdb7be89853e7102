"""Work on real servers: nodes with agents, jobs that come and change, and drains.

Operators ask for what the seed draws, and agents do as agents do, through the same relays as
all clients. Nobody writes down what they are told: what came of it is in the log, where
`cluster.checkers.jobs` judges it.
"""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from typing import Any, Final

from msgspec.structs import replace
from typing_extensions import override

from cluster.generator import JOBS
from cluster.real.stage import RealStage
from nodestate.agents.assignments import Assignment
from nodestate.agents.fates import Behaviour, Span
from nodestate.agents.fleet import AgentFleet
from nodestate.agents.identities import FleetSpec, Identity
from nodestate.agents.rpc import RpcLink
from nodestate.client import ONCE, Client, Query
from nodestate.client.operator import SchedulerConfiguration
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.errors import NodestateError, ResponseError
from nodestate.model.allocation import RUNNING
from nodestate.model.evaluation import EVAL_PENDING
from nodestate.model.node import ELIGIBLE
from nodestate.model.settings import SPREAD
from nodestate.settings import split_address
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
ERRANDS: Final = {"drain": 4, "open": 5, "run job": 2, "undrain": 1, "stop job": 1}
"""What operators ask for, by weight."""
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
            # Work on all nodes, so that every drain finds some.
            spread = SchedulerConfiguration(scheduler_algorithm=SPREAD)
            await self._ask(self._operator.operator.set_scheduler_configuration(spread))
            for job in JOBS:
                await self._ask(self._run_job(job))
            await self._ask(self._pin())
            self.has_begun.set()
            while not self._is_calm.is_set():
                await self._ask(self._errand())
                await asyncio.sleep(self._draw.uniform(*PAUSE_S))
            await done.wait()
        # An agent kills what a server's list leaves out. Nothing in the lab removes a live
        # allocation, so each such kill is a server that answered from an old state.
        dropped = [(agent.identity, one) for agent in agents for one in agent.dropped]
        for node, one in dropped:
            text = f"{node.name} was sent a list without {one.name} ({one.id})"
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
        """Send a request and ignore its failure: the log says what came of it."""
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
        draw, nodes = self._draw, self._operator.nodes
        (errand,) = draw.choices(list(ERRANDS), list(ERRANDS.values()))
        if errand == "run job":
            return self._run_job(draw.choice(sorted(JOBS)))
        if errand == "stop job":
            return self._operator.jobs.stop(draw.choice(sorted(JOBS)))
        spec = None
        if errand == "drain":
            deadline = draw.choice(DEADLINES_MS) * MS
            spec = DrainSpec(deadline=deadline, ignore_system_jobs=draw.random() < 0.3)
        node = draw.choice(self._nodes[SPARES:-1])
        if errand == "open":
            return nodes.set_eligibility(node, ELIGIBLE)
        return nodes.drain(node, spec, mark_eligible=errand == "undrain")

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

    def _run_job(self, name: str) -> Awaitable[object]:
        count = 1 if name == "logs" else self._draw.randint(1, COUNT_MAX)
        return self._operator.jobs.register(make_job(name, count=count))


def _has_settled(allocation: Allocation) -> bool:
    """Say whether its agent has nothing left to do."""
    if allocation.client_status in _OVER:
        return True
    kind, health = JOBS.get(allocation.job_id, "service"), allocation.deployment_status
    is_well = kind != "service" or (health is not None and health.healthy is True)
    is_wanted = allocation.desired_status == "run" and kind != "batch"
    return allocation.client_status == RUNNING and is_wanted and is_well


def make_job(name: str, *, count: int) -> dict[str, Any]:
    """Return a job of one group that runs so many times, two of them moved at once."""
    kind = JOBS.get(name, "service")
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


# Faults for agents that speak RPC


NO_TASK_DROPPED: Final = "no running task is dropped wrongly"
CUT_AFTER_BYTES_MAX: Final = 24 << 10
CUT_AFTER_S: Final = (0.5, 4.0)
RESTART_SHARE: Final = 0.5


class Cutter:
    """Cuts each connection at a drawn byte of either direction, or at a drawn time.

    `cut_count` counts the former, `leaderless_count` the reads that a server refused.
    """

    def __init__(self, seed: int, is_calm: asyncio.Event) -> None:
        self.draw = random.Random(f"{seed}/cuts")  # noqa: S311  no secrets
        self.cut_count = 0
        self.leaderless_count = 0
        self._is_calm = is_calm

    @asynccontextmanager
    async def link_to(self, address: str) -> AsyncIterator[RpcLink]:
        """Give a link whose connections go through the cutter."""
        relays: set[asyncio.Task[None]] = set()

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            relay = asyncio.create_task(self._relay(address, reader, writer))
            relays.add(relay)
            relay.add_done_callback(relays.discard)
            relay.add_done_callback(lambda _: writer.close())

        server = await asyncio.start_server(accept, "127.0.0.1", 0)
        try:
            yield _RestartingLink(
                f"127.0.0.1:{server.sockets[0].getsockname()[1]}", self
            )
        finally:
            server.close()
            for relay in relays:
                relay.cancel()
            await asyncio.gather(*relays, return_exceptions=True)

    async def _relay(
        self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        life_s = None if self._is_calm.is_set() else self.draw.uniform(*CUT_AFTER_S)
        with suppress(OSError):
            replies, calls = await asyncio.open_connection(*split_address(address))
            with closing(calls):
                async with asyncio.timeout(life_s):
                    await asyncio.gather(
                        self._copy(reader, calls), self._copy(replies, writer)
                    )

    async def _copy(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter
    ) -> None:
        left = self.draw.randrange(CUT_AFTER_BYTES_MAX)
        with closing(sink), suppress(OSError):
            while data := await source.read(CUT_AFTER_BYTES_MAX):
                if len(data) > left and not self._is_calm.is_set():
                    sink.write(data[:left])
                    self.cut_count += 1
                    return
                left -= len(data)
                sink.write(data)
                await sink.drain()


class _RestartingLink(RpcLink):
    """Often asks without an index, as Nomad's agent does after a restart with its tasks.

    With an index, a server that is behind would only wait.
    """

    def __init__(self, address: str, cutter: Cutter) -> None:
        super().__init__(address)
        self._cutter = cutter

    @override
    async def assignments(
        self, node: Identity, index: int, known: Mapping[str, Assignment]
    ) -> tuple[int, list[Assignment]]:
        is_restarted = self._cutter.draw.random() < RESTART_SHARE
        try:
            return await super().assignments(node, 0 if is_restarted else index, known)
        except ResponseError as error:
            self._cutter.leaderless_count += "No cluster leader" in error.text
            raise
