"""The fakes that a leader's services run on in tests, and helpers that ask those services."""

import asyncio
import hashlib
from dataclasses import dataclass, field

import structlog

from nodestate.config.settings import ServerConfig
from nodestate.model.command import (
    PurgeNodes,
    RegisterNodes,
    Registration,
    UpdateNodeStatus,
)
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.node import Node, NodeStatus
from nodestate.model.outcome import (
    Accepted,
    Answer,
    Heartbeat,
    HeartbeatAnswer,
    StartTimers,
    TimersAnswer,
)
from nodestate.replication.keyring import Keyring, Members
from nodestate.server.leader.services import LeaderServices
from nodestate.server.leader.term import LeaderTerm
from nodestate.testing.simulated.disk import MemoryDisk
from tests.build import key as key_of
from tests.fakes import (
    FakeClock,
    FakeCounter,
    FakeLeadership,
    FakeMetrics,
    FakeProposer,
    FakeReplica,
    SequentialIds,
    lone_watched_time,
    no_leader,
    settle,
)
from tests.planning.rolling import Rolling

SECRET = hashlib.sha256(b"secret").digest()


@dataclass
class World:
    """Everything that `server.py` would hand to the leader's services."""

    config: ServerConfig = field(default_factory=ServerConfig)
    clock: FakeClock = field(default_factory=FakeClock)
    ids: SequentialIds = field(default_factory=SequentialIds)
    metrics: FakeMetrics = field(default_factory=FakeMetrics)
    replica: FakeReplica = field(default_factory=FakeReplica)
    leadership: FakeLeadership = field(default_factory=FakeLeadership)

    known_version: int = 0

    def __post_init__(self):
        self.proposer = FakeProposer(self.replica, self.leadership)

    def services(self):
        return LeaderServices(
            config=self.config,
            proposer=self.proposer,
            view=self.replica,
            leadership=self.leadership,
            watch=self.replica.watch,
            clock=self.clock,
            ids=self.ids,
            metrics=self.metrics,
            logger=structlog.get_logger(),
            keyring=Keyring(
                "server1",
                disk=MemoryDisk(),
                view=self.replica,
                members=Members,
                ask_peer=None,
                ask_leader=no_leader,
                clock=self.clock,
                logger=structlog.get_logger(),
            ),
            watched_time=lone_watched_time(self.clock, self.replica),
            known_version=lambda: self.known_version,
        )

    def term(self):
        """Return a term for a single service, in which nobody logs the steps of the time."""

        async def log_step():
            pass

        return LeaderTerm(
            log_step=log_step,
            number=self.leadership.term,
            is_on=self.leadership.is_ready_to_lead,
            config=self.config,
            proposer=self.proposer,
            view=self.replica,
            watch=self.replica.watch,
            clock=self.clock,
            ids=self.ids,
            logger=structlog.get_logger(),
            failures=FakeCounter(),
        )

    def register(self, *numbers, status=NodeStatus.READY):
        """Register nodes, as an entry that came through any server."""
        keys = [key_of(number) for number in numbers]
        registrations = tuple(
            Registration(key, Node(id=key, name=key, status=status), SECRET)
            for key in keys
        )
        outcome = self.replica.apply(
            RegisterNodes(
                at_ns=self.clock.now_ns(), registrations=registrations, seed=bytes(16)
            )
        )
        assert isinstance(outcome, Accepted)
        return keys

    def purge(self, *numbers):
        keys = tuple(key_of(number) for number in numbers)
        self.replica.apply(
            PurgeNodes(at_ns=self.clock.now_ns(), keys=keys, seed=bytes(16))
        )

    def set_status(self, number, status):
        command = UpdateNodeStatus(
            at_ns=self.clock.now_ns(),
            key=key_of(number),
            status=status,
            secret_sha256=SECRET,
            seed=bytes(16),
        )
        self.replica.apply(command)

    def node(self, number):
        node = self.replica.state().node(key_of(number))
        assert node is not None
        return node

    def proposed(self, kind):
        return [one for one in self.proposer.commands if isinstance(one, kind)]

    def down(self):
        """Return the numbers of the nodes that are down."""
        nodes = self.replica.state().nodes
        return {
            int(key, 16)
            for key, node in nodes.items()
            if node.status is NodeStatus.DOWN
        }


class Clients(Rolling):
    """Plays operators and agents, whose commands are applied to a `World`'s replica."""

    def __init__(self, world):
        super().__init__(world.replica.state(), now_ns=world.clock.now_ns())
        self.world = world

    def apply(self, command):
        self.index += 1
        return self.world.replica.apply(command)

    async def step(self, seconds):
        await self.world.clock.step(seconds)
        self.now_ns = self.world.clock.now_ns()


def heartbeat_of(number, *, status=NodeStatus.READY, secret_sha256=SECRET):
    return Heartbeat(
        key=key_of(number),
        status=status,
        secret_sha256=secret_sha256,
        asked_by="anonymous",
        seed=bytes(16),
    )


_ANSWER = msgpack_decoder(Answer)


async def ask(services, question):
    """Ask the leader's services as another server would: the question and answer are encoded."""
    encoded = MSGPACK.encode(question)
    quick = services.answer_at_once(encoded)
    return _ANSWER.decode(await services.answer(encoded) if quick is None else quick)


async def beat(services, number):
    answer = await ask(services, heartbeat_of(number))
    assert isinstance(answer, HeartbeatAnswer)
    return answer


async def start_timers(services, *numbers):
    question = StartTimers(tuple(key_of(number) for number in numbers), index=0)
    answer = await ask(services, question)
    assert isinstance(answer, TimersAnswer)
    return answer


async def started(world):
    """Run the services of `world`; return them and their task."""
    services = world.services()
    task = asyncio.create_task(services.run())
    await settle()
    return services, task
