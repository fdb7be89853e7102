"""Builds node commands with defaults for every field, and has a `Log` that applies them."""

from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.command import (
    CompleteDrains,
    EmitNodeEvents,
    EvaluateNode,
    MissHeartbeats,
    PurgeNodes,
    RegisterNodes,
    Registration,
    SetDrain,
    SetEligibility,
    UpdateNodeStatus,
)
from nodestate.model.job import Job, JobType
from nodestate.model.node import DrainStrategy, NodeEvent
from nodestate.model.outcome import Accepted, Refused
from nodestate.model.versions import LATEST_VERSION
from tests.build import (
    SECOND_NS,
    key,
    new_state,
    node,
)
from tests.fsm.images import encode_state
from tests.fsm.promises import apply_checked

START_NS = 1_700_000_000_123_456_789
SECRET = b"s" * 32
OTHER_SECRET = b"o" * 32
SEED = bytes(range(16))
FIRST_INDEX = 1000


N1, N2, N3 = key(1), key(2), key(3)


def registration(node_key=N1, *, secret=SECRET, **fields):
    return Registration(node_key, node(node_key, **fields), secret)


def register(*registrations, at_ns=START_NS):
    return RegisterNodes(
        at_ns=at_ns, registrations=registrations or (registration(),), seed=SEED
    )


def status(word, node_key=N1, *, secret=SECRET, at_ns=START_NS):
    return UpdateNodeStatus(
        at_ns=at_ns, key=node_key, status=word, secret_sha256=secret, seed=SEED
    )


def miss(*keys, at_ns=START_NS):
    return MissHeartbeats(at_ns=at_ns, keys=keys or (N1,), seed=SEED)


def emit(*messages, node_key=N1, secret=SECRET):
    events = tuple(NodeEvent(message=message) for message in messages)
    return EmitNodeEvents(
        at_ns=START_NS, key=node_key, secret_sha256=secret, events=events
    )


def drain(
    deadline=3600 * SECOND_NS,
    *,
    node_key=N1,
    at_ns=START_NS,
    is_system_ignored=False,
    **fields,
):
    strategy = DrainStrategy(deadline=deadline, ignore_system_jobs=is_system_ignored)
    return SetDrain(at_ns=at_ns, key=node_key, strategy=strategy, seed=SEED, **fields)


def stop_drain(*, mark_eligible=False, node_key=N1, at_ns=START_NS, **fields):
    return SetDrain(
        at_ns=at_ns,
        key=node_key,
        strategy=None,
        mark_eligible=mark_eligible,
        seed=SEED,
        **fields,
    )


def complete(*drains, at_ns=START_NS):
    return CompleteDrains(at_ns=at_ns, drains=drains)


def eligibility(word, node_key=N1, *, at_ns=START_NS):
    return SetEligibility(at_ns=at_ns, key=node_key, eligibility=word, seed=SEED)


def evaluate(node_key=N1):
    return EvaluateNode(at_ns=START_NS, key=node_key, seed=SEED)


def purge(*keys):
    return PurgeNodes(at_ns=START_NS, keys=keys or (N1,), seed=SEED)


class Log:
    """A state to which a test applies commands as consecutive entries, with invariants checked."""

    def __init__(self, *commands, state=None, version=LATEST_VERSION):
        self.state = state or new_state(version=version)
        self.index = FIRST_INDEX - 1
        for command in commands:
            assert isinstance(self.apply(command).outcome, Accepted)

    def apply(self, command):
        """Apply a command as the next entry, with its seed replaced by one made of the index."""
        self.index += 1
        if "seed" in command.__struct_fields__:
            command = replace(command, seed=self.index.to_bytes(16, "big"))
        return apply_checked(self.state, self.index, command)

    def accept(self, command):
        outcome = self.apply(command).outcome
        assert isinstance(outcome, Accepted), outcome
        return outcome

    def refuse(self, command):
        """Apply a command that must be refused, and must leave every byte alone."""
        before = encode_state(self.state)
        applied = self.apply(command)
        assert isinstance(applied.outcome, Refused), applied.outcome
        assert applied.events == ()
        assert applied.keys == ()
        assert encode_state(self.state) == before
        return applied.outcome

    def node(self, node_key=N1):
        return self.state.nodes[node_key]

    def messages(self, node_key=N1):
        return [event.message for event in self.node(node_key).events]

    def put_system_job(self, job_id="logs", **fields):
        job = Job(id=job_id, type=JobType.SYSTEM, priority=70, datacenters=("dc1",))
        self.state.put(State.jobs, replace(job, **fields))

    def put_allocation(self, allocation_id="a1", **fields):
        allocation = Allocation(id=allocation_id, job_id="web", node_key=N1)
        self.state.put(State.allocations, replace(allocation, **fields))

    def evaluated_jobs(self, eval_ids):
        return [self.state.evaluations[eval_id].job_id for eval_id in eval_ids]
