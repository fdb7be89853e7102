"""One scenario played: steps as they come, then a calm, then the verdict."""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from hashlib import blake2b
from typing import Any, Final

import msgspec

from cluster.checkers.raft import (
    NO_SURPRISE,
    PROGRESS,
    STATE_MACHINE_SAFETY,
    WATCHERS,
    Trace,
    Violation,
)
from cluster.checkers.watches import CUT_OFF, told_nothing, waits_on_cut_off
from cluster.scenario import Scenario, Step, Surroundings
from cluster.simulation import checkers
from cluster.simulation.consumers import Consumers
from cluster.simulation.draw import operations_of
from cluster.simulation.history import History, to_watch
from cluster.simulation.injector import Injector
from cluster.simulation.operations import Follow, Operation, Read, Write
from cluster.simulation.scene import Scene
from cluster.simulation.servers import SimulatedCluster
from cluster.simulation.supervisor import Supervisor
from cluster.simulation.work import Work
from cluster.simulation.workload import Workload, registration as _registration
from nodestate.errors import NodestateError
from nodestate.fsm.snapshot import encode_state
from nodestate.model.command import Command
from nodestate.model.node import NodeKey
from nodestate.replication import snapshot_transfer
from nodestate.testing.simulated import loop
from nodestate.testing.simulated.surroundings import Delay

DEADLINE_S: Final = 1.5
SETTLE_S_MAX: Final = 20.0
LOOK_S: Final = 0.05
SEGMENT_BYTES: Final = 64 << 10
"""A new file of the journal is as large as that, which costs more than what is in it."""
SETTINGS: Final = {
    "election_timeout_s_min": 0.5,
    "election_timeout_s_max": 1.0,
    "segment_bytes": SEGMENT_BYTES,
}


class Verdict(msgspec.Struct, frozen=True):
    """What became of one scenario; `violations` is empty if all promises were kept.

    `counts` says what happened in it. `fingerprint` is the same wherever it is played
    again, and hardly ever if a single message was another or came at another time.
    """

    seed: int
    violations: tuple[Violation, ...]
    counts: dict[str, int]
    entry_count: int
    callback_count: int
    fingerprint: str = ""


class Storm:
    """A cluster, its clients, and what a scenario does to them."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self.cluster = SimulatedCluster(
            scenario.seed,
            scenario.servers,
            {"segment_bytes": SEGMENT_BYTES, **scenario.settings},
            has_work=scenario.has_jobs,
        )
        self._judge = self.cluster.judge
        self._surround(scenario.surroundings)
        self.workload = Workload(self.cluster, deadline_s=DEADLINE_S)
        quiet_s = scenario.quiet_ms / 1000
        self.work = Work(self.cluster, self.workload, quiet_s=quiet_s)
        self._consumers = Consumers(self.cluster, scenario.seed)
        self._supervisor = Supervisor(self.cluster)
        scene = Scene(self.cluster, self._supervisor, self.workload)
        self.injector = Injector(scene)

    def _surround(self, surroundings: Surroundings) -> None:
        self.cluster.network.delay_s_max = surroundings.delay_ms_max / 1000
        offset_ms = surroundings.clock_offset_ms_max
        for name, delay in self.cluster.delays.items():
            delay.s_max = surroundings.sync_ms_max / 1000
            self.cluster.clock_offsets_ns[name] = (
                self.cluster.rng.randint(-offset_ms, offset_ms) * 1_000_000
            )

    async def play(self) -> Verdict:
        """Live it through and judge it."""
        await self._supervisor.start_all()
        self._consumers.start()
        for step in _in_order(self._scenario):
            await self._sleep_until(step.at_ms / 1000)
            if isinstance(step, Step):
                await self.injector.inject(step)
            elif isinstance(step, Write | Read | Follow):
                self.workload.start(step)
            else:
                self.work.take(step)
        await self._sleep_until(self._scenario.duration_ms / 1000)
        await self._calm_down()
        if self._scenario.has_jobs and not self._judge.violations:
            await self.work.come_to_rest()
        await self.work.finish()
        await self.workload.finish()
        await self._consumers.finish()
        self._judge_states()
        return self._verdict()

    async def _sleep_until(self, at_s: float) -> None:
        remaining_s = at_s - self.cluster.loop.time()
        if remaining_s > 0:
            await asyncio.sleep(remaining_s)

    # The calm after it

    async def _calm_down(self) -> None:
        """Take every fault away, and demand that the cluster goes on."""
        self.injector.end_all()
        self.cluster.network.heal()
        for delay in self._delays():
            delay.on_wait = None
        await self._supervisor.calm_down()
        # What was begun on a slow disk or link takes as long as it takes.
        await self._sleep_until(max(d.busy_until_s for d in self._delays()))
        await self._sleep_until(self.cluster.network.settles_at_s())
        if not await self._comes_true(lambda: self.cluster.leader() is not None):
            self._judge.blame(PROGRESS, "no leader after healing")
            return
        await self._become_level()
        await self._write_everywhere()
        await self._become_level()

    def _delays(self) -> Iterable[Delay]:
        return self.cluster.delays.values()

    async def _become_level(self) -> None:
        if not await self._comes_true(self._is_level):
            self._judge.blame(PROGRESS, "a member does not catch up")

    def _members(self) -> list[str]:
        """Return who has to be able to go on: those that are up and not removed."""
        leader = self.cluster.leader()
        assert leader is not None
        engine = leader.replica.engine
        assert engine is not None
        return [
            name
            for name in engine.configuration().ids()
            if name in self.cluster.servers
        ]

    async def _write_everywhere(self) -> None:
        writes = []
        for number, name in enumerate(self._members()):
            writing = (
                self._commit_at_last(name)
                if self._scenario.has_jobs
                else self._write_at_last(2000 + number, name)
            )
            writes.append(asyncio.create_task(writing))
        for write in writes:
            await write

    async def _write_at_last(self, op: int, name: str) -> None:
        step = Write(at_ms=0, op=op, server=name, verb="register", node="n0")
        server = self.cluster.servers[name]
        command = registration(NodeKey(step.node), asked_by=f"op{step.op}")
        call = await self.workload.write(command, step, server)
        if call.outcome is None:
            self._judge.blame(
                PROGRESS, f"no progress on {step.server} after healing: {call.status}"
            )

    async def _commit_at_last(self, name: str) -> None:
        """Write nothing that there is work to be done about."""
        server = self.cluster.servers[name]
        proposing = server.proposer.barrier(deadline_s=DEADLINE_S)
        try:
            await self.workload.ask_once("barrier", server, proposing)
        except NodestateError as error:
            self._judge.blame(PROGRESS, f"no progress on {name} after healing: {error}")

    async def _comes_true(self, condition: Callable[[], bool]) -> bool:
        give_up_at_s = self.cluster.loop.time() + SETTLE_S_MAX
        while not condition():
            if self.cluster.loop.time() > give_up_at_s:
                return False
            await asyncio.sleep(LOOK_S)
        return True

    def _is_level(self) -> bool:
        if self.cluster.leader() is None:
            return False
        replicas = [self.cluster.servers[name].replica for name in self._members()]
        indexes = {replica.applied_index() for replica in replicas}
        return len(indexes) == 1 and all(one.is_caught_up() for one in replicas)

    # Judging

    def _judge_states(self) -> None:
        """Compare every state with what the log makes, and every answer with that."""
        judge = self._judge
        for name, server in sorted(self.cluster.servers.items()):
            if server.services.waiting_count:
                count = server.services.waiting_count
                judge.blame(WATCHERS, f"{name} keeps {count} whose clients have gone")
        for error in self.cluster.loop.errors:
            judge.blame(NO_SURPRISE, f"a callback raised {error!r}")
        bodies = {index: judge.body_at(index) for index in judge.entries}
        observer = self.work.judge if self._scenario.has_jobs else None
        reference = checkers.Reference(bodies, observer)
        expected = encode_state(reference.state)
        last_index = max(judge.entries, default=0)
        for name, server in sorted(self.cluster.servers.items()):
            replica = server.replica
            is_level = replica.applied_index() == last_index
            if is_level and encode_state(replica.state()) != expected:
                judge.blame(
                    STATE_MACHINE_SAFETY, f"{name} is not in the state of its log"
                )
        history = self.workload.history
        judge.violations += checkers.judge_history(history, reference)
        judge.violations += self._judge_cut_off(history)
        judge.violations += self._consumers.violations(reference.events)
        violations, undecided_count = checkers.judge_orders(history)
        judge.violations += violations
        judge.counts["searches undecided"] = undecided_count
        judge.violations += self.work.violations()
        judge.counts.update(self.work.judge.counts)

    def _judge_cut_off(self, history: History) -> Iterator[Violation]:
        """Hold servers to what the lab's judge expects of any that are cut off."""
        watches = [to_watch(one) for one in history.watched]
        waits = list(waits_on_cut_off(watches, self.injector.faults()))
        self._judge.counts["watchers cut off"] = len(waits)
        for wrong in told_nothing(waits):
            yield Violation(CUT_OFF, wrong.what)

    def _verdict(self) -> Verdict:
        judge = self._judge
        unique = dict.fromkeys(judge.violations)
        return Verdict(
            seed=self._scenario.seed,
            violations=tuple(unique),
            counts=dict(sorted(judge.counts.items())),
            entry_count=len(judge.entries),
            callback_count=self.cluster.loop.callback_count,
            fingerprint=self._fingerprint(),
        )

    def _fingerprint(self) -> str:
        """Hash the log, with the times that are in it, and how much has happened until when."""
        loop = self.cluster.loop
        digest = blake2b(
            f"{loop.callback_count} {loop.time()!r}".encode(), digest_size=8
        )
        for index, entry in sorted(self._judge.entries.items()):
            digest.update(b"%d %d " % (index, entry.term) + entry.body)
        return digest.hexdigest()


def _in_order(scenario: Scenario) -> list[Step | Operation]:
    """Return faults and operations as they come, faults first."""
    together = [*scenario.steps, *operations_of(scenario)]
    return sorted(together, key=lambda one: one.at_ms)


def play(
    scenario: Scenario,
    trace: Trace | None = None,
    look: Callable[["Storm"], None] = lambda _: None,
) -> Verdict:
    """Play a scenario in virtual time; every message and entry goes into `trace`.

    `look` is shown the storm before it begins.
    """
    with _chunks_of(scenario.surroundings.chunk_bytes):
        return loop.run(_play(scenario, trace, look))


@contextmanager
def _chunks_of(byte_count: int) -> Iterator[None]:
    """Send snapshots in pieces that are small enough for there to be several."""
    module: Any = snapshot_transfer
    usual = module.CHUNK_BYTES_MAX
    module.CHUNK_BYTES_MAX = byte_count
    try:
        yield
    finally:
        module.CHUNK_BYTES_MAX = usual


async def _play(
    scenario: Scenario, trace: Trace | None, look: Callable[[Storm], None]
) -> Verdict:
    storm = Storm(scenario)
    look(storm)
    if trace is not None:
        storm.cluster.judge.trace_into(trace, storm.cluster.loop.time)
    return await storm.play()


def registration(key: NodeKey, *, asked_by: str = "anonymous") -> Command:
    """Return a command that registers a node of that id."""
    return _registration(key, at_ns=loop.START_NS, asked_by=asked_by)
