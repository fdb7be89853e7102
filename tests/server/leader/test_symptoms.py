"""Tests that the leader writes the node conditions that follow from the state, and
nothing when idle.
"""

import pytest
from msgspec.structs import replace

from nodestate.config.settings import ServerConfig
from nodestate.errors import OutcomeUnknownError
from nodestate.fsm.state import ALLOCATIONS, State
from nodestate.model.allocation import TaskState
from nodestate.model.command import (
    RegisterNodes,
    Registration,
    SetConditions,
)
from nodestate.model.node import Driver, NodeStatus
from nodestate.planning.symptoms import diagnose
from nodestate.server.leader import symptoms
from nodestate.watches.watch import table_key
from tests.build import allocation, key, node
from tests.fsm.ruling import report
from tests.server.leader.worlds import SECRET, World


@pytest.fixture
def world():
    return World(config=ServerConfig(failover_heartbeat_ttl_s=9000))


def register(world, *, healthy, number=1):
    drivers = {"docker": Driver(detected=True, healthy=healthy)}
    sent = Registration(key(number), node(number, drivers=drivers), SECRET)
    world.replica.apply(RegisterNodes(at_ns=1, registrations=(sent,), seed=bytes(16)))


def status(world, name="driver", number=1):
    condition = world.node(number).condition(name)
    return condition and condition.status


async def test_a_fault_and_its_recovery_are_written_once_each(world, services):
    register(world, healthy=True)
    await world.clock.step(1)
    for healthy, word in (False, "unhealthy"), (True, "healthy"):
        register(world, healthy=healthy)
        await world.clock.step(1)
        assert status(world) == word

    assert len(world.proposed(SetConditions)) == 2


@pytest.fixture
def examined(monkeypatch):
    """The nodes of each pass."""
    passes = []

    def counted(state, keys, *rest):
        passes.append(keys)
        return diagnose(state, keys, *rest)

    monkeypatch.setattr(symptoms, "diagnose", counted)
    return passes


async def test_no_node_is_examined_at_rest(world, services, examined):
    register(world, healthy=False)
    await world.clock.step(2)
    examined.clear()

    await world.clock.step(61)

    assert examined == [[]]


async def test_no_condition_is_written_for_a_driver_that_recovers_during_another_write(
    world, services
):
    world.proposer.gate.clear()
    register(world, healthy=False)
    register(world, healthy=False, number=2)
    await world.clock.step(1)
    register(world, healthy=True, number=2)

    world.proposer.gate.set()
    await world.clock.step(2)

    assert (status(world), status(world, number=2)) == ("unhealthy", None)


async def test_a_new_leader_writes_a_fault_that_began_while_there_was_no_leader(
    world, services
):
    world.leadership.lose(None)
    await world.clock.step(1)
    register(world, healthy=False)
    assert len(world.replica.state().on_change) == 1  # the replica's own

    world.leadership.gain()
    await world.clock.step(1)

    assert status(world) == "unhealthy"


async def test_writes_that_were_lost_are_proposed_again(world, services):
    world.proposer.errors.append(OutcomeUnknownError("lost"))
    register(world, healthy=False)
    register(world, healthy=False, number=2)

    await world.clock.step(2)

    assert (status(world), status(world, number=2)) == ("unhealthy", "unhealthy")


async def test_the_leader_keeps_a_condition_that_another_source_wrote_first(
    world, services
):
    world.proposer.gate.clear()
    register(world, healthy=False)
    await world.clock.step(1)
    world.replica.apply(report(1, True, name="driver", source="operator"))

    world.proposer.gate.set()
    await world.clock.step(2)

    assert len(world.proposed(SetConditions)) == 1
    assert status(world) == "healthy"


@pytest.mark.parametrize(
    "world", [World(ServerConfig(failover_heartbeat_ttl_s=1, heartbeat_grace_s=1))]
)
async def test_a_node_that_keeps_missing_heartbeats_gets_the_flapping_condition(
    world, services
):
    world.register(1)
    for _ in range(3):
        assert status(world, "flapping") is None
        await world.clock.step(25)
        assert world.down() == {1}
        world.set_status(1, NodeStatus.READY)
    await world.clock.step(1)

    assert status(world, "flapping") == "unhealthy"


async def test_the_failing_starts_condition_is_set_once_the_jobs_start_elsewhere_and_later_clears(
    world, services, examined
):
    world.register(1, 2)
    await world.clock.step(1)
    state, tasks = world.replica.state(), {"t": TaskState(failed=True)}
    failed = [
        allocation(x, job_id=x, client_status="failed", task_states=tasks)
        for x in "abc"
    ]
    for one in failed:
        state.put(State.allocations, replace(one, create_time=world.clock.now_ns()))
    world.replica.watch.wake((table_key(ALLOCATIONS),))
    await world.clock.step(1)
    for x in "abc":
        running = allocation(x * 2, 2, job_id=x, client_status="running")
        state.put(State.allocations, running)

    await world.clock.step(symptoms.REVIEW_S + 1)
    assert status(world, "failing-starts") == "unhealthy"

    world.clock.set_ahead(1800)
    await world.clock.step(symptoms.REVIEW_S + 1)
    assert status(world, "failing-starts") == "healthy"
    examined.clear()
    await world.clock.step(61)
    assert not any(examined[1:])
