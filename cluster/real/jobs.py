"""The simulated agents and operators that keep real servers busy with jobs.

Like all clients, they reach the servers through the relays that inject network faults.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from typing import Final, override

from msgspec.structs import replace

from cluster.checkers.jobs import unfinished_in
from cluster.checkers.launches import SILENT_S_MAX
from cluster.history import Part, Span
from cluster.real.stage import RealStage
from cluster.scenarios.generator import JOBS, WorkDraw, with_services
from cluster.workload import operations as ops
from cluster.workload.agents import MS
from cluster.workload.clients import is_set
from cluster.workload.jobs import LOOK_S, SPARES, Jobs, identity_of, job_of
from nodestate.agents.assignments import Assignment
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink, Link
from nodestate.agents.rpc import RpcLink
from nodestate.client import ONCE, Client
from nodestate.client.operator import SchedulerConfiguration
from nodestate.clock import SystemClock
from nodestate.config.settings import split_address
from nodestate.errors import NodestateError, ResponseError
from nodestate.model.node import ELIGIBLE, INELIGIBLE
from nodestate.model.settings import SPREAD
from nodestate.model.text import DEADLINE_NS_MIN
from nodestate.testing.proxy import close_listener
from nodestate.wire.nodes import DrainSpec

NODES: Final = ("n1", "n2", "n3", "n4")
"""The nodes that operators drain. They are larger than the others, so that new work goes there."""
LARGE_CPU: Final = 50_000
SMALL_CPU: Final = 5000
PINNED: Final = "pinned"
"""The name of a node, and of a job that can run only there. The job keeps the node's drain from
ending through all faults."""
PAUSE_S: Final = (0.1, 0.6)
"""The range of the pause between two operator requests."""
PERIODIC: Final = {"ticks": (3, False), "rounds": (2, True)}
"""The `every_s` and `prohibit_overlap` of each periodic job. A launched job runs for up to 4 s."""
REST_S_MAX: Final = 60.0
WEIGHTS: Final[Mapping[type[ops.WorkStep], float]] = {
    ops.DrainNode: 4,
    ops.OpenNode: 6,
    ops.RunJob: 2,
    ops.UndrainNode: 2,
    ops.StopJob: 1,
}
"""The relative frequency of each operator request. `OpenNode` is more frequent than in the
simulation, or soon all nodes would be ineligible."""


class RealJobs(Jobs):
    """The job workload for real servers: operators who send random requests, and agents.

    Half of the simulated agents speak Nomad's RPC, and the others HTTP.
    """

    def __init__(self, stage: RealStage, seed: int, parts: Collection[Part]) -> None:
        super().__init__(stage, SystemClock(), seed)
        self.has_begun = asyncio.Event()
        self.waited_for_rest: Span | None = None
        """The period in which the lab waited for the work to finish; set only if it gave up."""
        self._real = stage
        self._periodic = PERIODIC if Part.LAUNCHES in parts else {}
        self._has_services = Part.SERVICES in parts
        self._services_rng = random.Random(f"{seed}/services")  # noqa: S311  no secrets
        rng = random.Random(f"{seed}/work")  # noqa: S311  no secrets
        self._draw = WorkDraw(rng, stage.names, NODES, sorted(JOBS))
        self._operator = Client(list(stage.urls.values()))
        self._is_calm = asyncio.Event()
        self._cutter = Cutter(seed, self._is_calm)
        self._http: list[Link] = []
        self._rpc: list[Link] = []

    async def run(self) -> None:
        """Send requests until `calm_down`, then wait for all work to finish."""
        draw, cutter = self._draw, self._cutter
        async with self._operator, AsyncExitStack() as stack:
            enter = stack.enter_async_context
            for member in self._real.members.values():
                client = await enter(Client(member.files.url, retries=ONCE))
                self._http.append(HttpLink(client))
                self._rpc.append(await enter(cutter.link_to(member.rpc)))
            stack.push_async_callback(self.finish)
            await self._set_up()
            self.has_begun.set()
            while not await is_set(self._is_calm, draw.rng.uniform(*PAUSE_S)):
                self.take(draw.step(WEIGHTS))
            await asyncio.gather(*self._orders)
            await self.order(ops.StopJob(**draw.request(), job=PINNED))
            if self._has_services:
                # The operators may have stopped both service jobs, which would leave no service
                # instances to compare.
                await self.order(draw.run_job("api"))
            await self._stop_launches()
            # The log's checker reports whatever is left unfinished.
            since_ns = self._real.now()
            if await self.come_to_rest(REST_S_MAX):
                self.waited_for_rest = (since_ns, self._real.now())
        print(
            f"agents: {self.counts['tasks dropped']} tasks dropped;"
            f" {cutter.cut_count} RPC messages cut,"
            f" {cutter.leaderless_count} reads refused for lack of a leader"
        )

    def calm_down(self) -> None:
        self._is_calm.set()

    async def _set_up(self) -> None:
        draw, agents = self._draw, self.agents.values()
        for node in (*NODES, *SPARES, PINNED):
            cpu = LARGE_CPU if node in NODES else SMALL_CPU
            self.take(ops.Enlist(at_ms=0, node=node, cpu=cpu))
        await self._real.allow(lambda: all(agent.has_read for agent in agents))
        # Spread work over all nodes, so that every drain finds some.
        spread = SchedulerConfiguration(scheduler_algorithm=SPREAD)
        await self._operator.operator.set_scheduler_configuration(spread)
        pinned = replace(draw.run_job("api"), job=PINNED, only_on=PINNED, count=4)
        await self.send(pinned)
        await self._real.allow(lambda: any(agent.machines for agent in agents))
        for job in JOBS:
            await self.send(draw.run_job(job))
        for job, (every_s, prohibit_overlap) in self._periodic.items():
            batch = replace(draw.run_job("sums"), job=job, count=1, cpu=10)
            await self.send(
                replace(batch, every_s=every_s, prohibit_overlap=prohibit_overlap)
            )
        await self.order(ops.DrainNode(**draw.request(), node=PINNED, deadline_ms=0))

    async def _stop_launches(self) -> None:
        """Wait for one more launch of a periodic job, then stop the periodic jobs.

        The wait also ends once the lack of a launch has lasted long enough to be a violation.
        """
        if not self._periodic:
            return
        seen: set[str] | None = None
        with suppress(TimeoutError):
            async with asyncio.timeout(SILENT_S_MAX + REST_S_MAX / 2):
                while True:
                    with suppress(NodestateError):
                        listed = await self._operator.jobs.list()
                        children = {one.id for one in listed if one.parent_id}
                        seen = children if seen is None else seen
                        if children - seen:
                            break
                    await asyncio.sleep(LOOK_S)
        for job in self._periodic:
            await self.order(ops.StopJob(**self._draw.request(), job=job))

    @override
    def links(self, number: int, *, is_nomad: bool) -> Sequence[Link]:
        return self._rpc if is_nomad or number % 2 == 0 else self._http

    @override
    async def send(self, step: ops.OrderStep) -> None:
        """Send the request to whichever server answers, with the client's usual retries."""
        jobs, nodes = self._operator.jobs, self._operator.nodes
        node = identity_of(getattr(step, "node", "")).node_id
        match step:
            case ops.RunJob():
                if self._has_services:
                    step = with_services(self._services_rng, step)
                await jobs.register(job_of(step))
            case ops.StopJob():
                await jobs.stop(step.job, purge=step.is_purge)
            case ops.DrainNode(deadline_ms=deadline_ms, ignore_system_jobs=ignores):
                # The simulation proposes a shorter deadline, which the API would refuse.
                least_ns = DEADLINE_NS_MIN if deadline_ms > 0 else -1
                deadline_ns = max(deadline_ms * MS, least_ns)
                spec = DrainSpec(deadline=deadline_ns, ignore_system_jobs=ignores)
                await nodes.drain(node, spec)
            case ops.UndrainNode():
                await nodes.drain(node, None, mark_eligible=step.mark_eligible)
            case ops.OpenNode(is_open=is_open):
                await nodes.set_eligibility(node, ELIGIBLE if is_open else INELIGIBLE)
            case _:
                raise AssertionError(f"no storm draws {step}")

    @override
    async def unfinished(self) -> list[str]:
        name = self._real.leader() or self._real.names[0]
        saved = await self._real.request(name, "GET", "/v1/operator/snapshot")
        return unfinished_in(saved, self.agents) if saved else ["no leader"]


# Faults for agents that speak RPC


CUT_AFTER_BYTES_MAX: Final = 24 << 10
CUT_AFTER_S: Final = (0.5, 4.0)
RESTART_SHARE: Final = 0.5


class Cutter:
    """A TCP proxy that cuts the agents' RPC connections at random points, until `is_calm` is set.

    Each connection is cut after a random number of bytes in either direction, or after a random
    time. `cut_count` counts the cuts of the first kind. `leaderless_count` counts the reads that a
    server refused for lack of a leader.
    """

    def __init__(self, seed: int, is_calm: asyncio.Event) -> None:
        self.draw = random.Random(f"{seed}/cuts")  # noqa: S311  no secrets
        self.cut_count = 0
        self.leaderless_count = 0
        self._is_calm = is_calm

    @asynccontextmanager
    async def link_to(self, address: str) -> AsyncIterator[RpcLink]:
        """Yield an RPC link to `address` whose connections go through this proxy."""
        relays: set[asyncio.Task[None]] = set()

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            relay = asyncio.create_task(self._relay(address, reader, writer))
            relays.add(relay)
            relay.add_done_callback(relays.discard)
            relay.add_done_callback(lambda _: writer.close())

        server = await asyncio.start_server(accept, "127.0.0.1", 0)
        link = _RestartingLink(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", self)
        try:
            yield link
        finally:
            await link.close()
            await close_listener(server)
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
    """An RPC link that often reads its allocations without an index, like a restarted Nomad agent.

    Such a read can expose a stale answer. Given an index, a lagging server would just wait.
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
