"""The agents of nodes, in virtual time: they register, beat, run what is placed, report.

An agent lives outside of every server and talks to whichever answers it. It looks at its
allocations where it happens to be connected, never at an older state than it has seen,
and reports whatever the state does not show yet, so that nothing hangs on one report.
"""

import asyncio
import math
import random
from typing import Any, Final

import msgspec

from cluster.operations import AgentStep, FailTask, Hush, Perish
from cluster.simulation.sender import SECRET, registration
from cluster.simulation.servers import SimulatedCluster, SimulatedServer
from cluster.simulation.stage import SimulatedStage
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.model import node as nodes
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    LOST,
    PENDING,
    RUNNING,
    Allocation,
    DeploymentStatus,
    ReportedAllocation,
    TaskState,
)
from nodestate.model.command import AgentReport, Command, ReportAllocations
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.job import JobType
from nodestate.model.node import NodeKey, NodeStatus
from nodestate.model.outcome import (
    Accepted,
    Answer,
    Heartbeat,
    HeartbeatAnswer,
    Outcome,
    Refused,
)
from nodestate.model.text import Timestamp
from nodestate.testing.simulated.loop import START_NS

PASS_S: Final = 0.25
DEADLINE_S: Final = 1.0
START_S_MAX: Final = 0.3
HEALTHY_S_MAX: Final = 0.5
STOP_S_MAX: Final = 0.6
BATCH_S_MAX: Final = 4.0
PLENTY: Final = 100_000

# mypy knows no type of which a union is a value.
_ANSWER: Final[msgspec.msgpack.Decoder[Answer]] = msgpack_decoder(Answer)  # type: ignore[arg-type]


class TaskRun(msgspec.Struct, gc=False, kw_only=True):
    """What an agent runs of an allocation, by the virtual time in seconds.

    It ends by itself at `ends_s` if nothing stops it before. One that does not `may_fail`
    is started again where it is, as agents do as a rule: nobody replaces a system job's.
    """

    begins_s: float
    healthy_s: float
    ends_s: float
    is_failing: bool = False
    may_fail: bool = True

    def status(self, now_s: float) -> str:
        if now_s >= self.ends_s:
            return FAILED if self.is_failing else COMPLETE
        return RUNNING if now_s >= self.begins_s else PENDING

    def is_healthy(self, now_s: float) -> bool:
        return self.healthy_s <= now_s < self.ends_s

    def stop(self, at_s: float) -> None:
        if at_s < self.ends_s:
            self.ends_s, self.is_failing = at_s, False


class Agent:
    """One node's agent, which starts at once.

    `heard_until_s` is when the last TTL that it was given ends.
    """

    def __init__(self, stage: SimulatedStage, key: NodeKey, cpu: int) -> None:
        self.is_gone = False
        self.is_stopping = False
        self.silent_until_s = 0.0
        self.heard_until_s = 0.0
        self._key = key
        self._cpu = cpu
        self._rng = random.Random(stage.rng.random())  # noqa: S311  it has to be repeatable
        self._ask = stage.sender.ask_once
        self._now_s = stage.cluster.loop.time
        self._is_registered = False
        self._runs: dict[str, TaskRun] = {}
        self._stopping: set[str] = set()
        self._beats_at_s = 0.0
        self._seen_index = 0
        self.task = stage.cluster.spawn(self._live(stage.cluster))

    def take(self, step: AgentStep) -> None:
        now_s = self._now_s()
        if isinstance(step, Hush):
            self.silent_until_s = now_s + step.for_ms / 1000
        elif isinstance(step, Perish):
            self.is_gone = True
        elif isinstance(step, FailTask):
            for run in self._runs.values():
                if run.may_fail and run.status(now_s) == RUNNING:
                    run.ends_s, run.is_failing = now_s, True
                    break

    async def _live(self, cluster: SimulatedCluster) -> None:
        """Send one request a pass, to the same server until that fails."""
        name = ""
        while not (self.is_stopping or self.is_gone):
            await asyncio.sleep(PASS_S * (0.5 + self._rng.random()))
            running = cluster.running_servers()
            if self._now_s() < self.silent_until_s or not running or self.is_gone:
                continue
            server = cluster.running(name) or self._rng.choice(running)
            name = server.server_id
            try:
                if not self._is_registered:
                    await self._register(server)
                elif self._now_s() >= self._beats_at_s:
                    await self._beat(server)
                elif server.replica.applied_index() >= self._seen_index:
                    await self._report(server)
            except (NoLeaderError, OutcomeUnknownError):
                name = ""

    def _origin(self, server: SimulatedServer) -> dict[str, Any]:
        seed = self._rng.randbytes(16)
        return {"at_ns": server.clock.now_ns(), "asked_by": "agent", "seed": seed}

    async def _propose(self, server: SimulatedServer, command: Command) -> Outcome:
        proposing = server.proposer.propose(command, deadline_s=DEADLINE_S)
        return await self._ask("agent's write", server, proposing)

    async def _register(self, server: SimulatedServer) -> None:
        command = registration(
            self._key,
            **self._origin(server),
            drivers={"exec": nodes.Driver(detected=True, healthy=True)},
            node_resources=nodes.NodeResources(
                cpu=nodes.CpuResources(cpu_shares=self._cpu),
                memory=nodes.MemoryResources(memory_mb=PLENTY),
                disk=nodes.DiskResources(disk_mb=PLENTY),
            ),
        )
        self._is_registered = isinstance(await self._propose(server, command), Accepted)
        self._beats_at_s = 0.0

    async def _beat(self, server: SimulatedServer) -> None:
        asked_at_s, origin = self._now_s(), self._origin(server)
        question = Heartbeat(
            key=self._key, status=NodeStatus.READY, secret_sha256=SECRET, **origin
        )
        asking = server.replica.questions.ask_leader(
            MSGPACK.encode(question), deadline_s=DEADLINE_S
        )
        answer = _ANSWER.decode(await self._ask("heartbeat", server, asking))
        if not isinstance(answer, HeartbeatAnswer):
            raise NoLeaderError("not answered")
        if isinstance(answer.outcome, Refused):
            # The node was purged: what it runs belongs to nobody.
            self._is_registered = False
            self._runs.clear()
            return
        self._beats_at_s = self._now_s() + answer.ttl_ns / 2e9
        self.heard_until_s = asked_at_s + answer.ttl_ns / 1e9

    async def _report(self, server: SimulatedServer) -> None:
        self._seen_index = server.replica.applied_index()
        allocations = server.replica.state().allocations_on(self._key)
        if news := tuple(filter(None, map(self._advance, allocations))):
            reports = (AgentReport(self._key, SECRET, news),)
            command = ReportAllocations(**self._origin(server), reports=reports)
            outcome = await self._propose(server, command)
            if isinstance(outcome, Accepted):
                self._seen_index = max(self._seen_index, outcome.index)

    def _advance(self, allocation: Allocation) -> ReportedAllocation | None:
        """Start or stop an allocation as wanted; return what the state does not show yet."""
        now_s, draw, known = self._now_s(), self._rng.random, allocation.client_status
        is_batch = allocation.job_type is JobType.BATCH
        run = self._runs.get(allocation.id)
        if run is None:
            if known in (COMPLETE, FAILED, LOST):
                return None
            begins_s = now_s + draw() * START_S_MAX
            run = self._runs[allocation.id] = TaskRun(
                begins_s=begins_s,
                ends_s=begins_s + draw() * BATCH_S_MAX if is_batch else math.inf,
                healthy_s=begins_s + draw() * HEALTHY_S_MAX,
                may_fail=allocation.job_type is not JobType.SYSTEM,
            )
        if allocation.is_server_terminal and allocation.id not in self._stopping:
            self._stopping.add(allocation.id)
            run.stop(now_s + draw() * STOP_S_MAX)
        status, is_healthy = run.status(now_s), run.is_healthy(now_s) and not is_batch
        is_over = status in (COMPLETE, FAILED)
        if known in (COMPLETE, FAILED) or (known == LOST and not is_over):
            return None
        if status == known and (allocation.is_healthy or not is_healthy):
            return None
        finished_at = Timestamp(START_NS + round(min(run.ends_s, now_s) * 1e9))
        dead = TaskState(state="dead", failed=status == FAILED, finished_at=finished_at)
        return ReportedAllocation(
            id=allocation.id,
            client_status=status,
            task_states={"task": dead} if is_over else None,
            deployment_status=DeploymentStatus(healthy=True) if is_healthy else None,
        )
