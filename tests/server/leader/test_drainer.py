"""Tests that the drainer moves work off draining nodes, and ends each drain once,
under any leader.
"""

import asyncio

import pytest
from msgspec.structs import replace

from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm import registry
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation, DeploymentStatus
from nodestate.model.command import (
    BeginRestore,
    CompleteDrains,
    MarkAllocations,
    SetDrain,
)
from nodestate.model.job import Job, MigrateStrategy, TaskGroup
from nodestate.model.node import DrainStrategy, NodeStatus
from nodestate.model.outcome import RefusalCode, Refused
from nodestate.planning.drains import plan_drains
from nodestate.server.leader.drainer import REST_S_MIN, Drainer, DrainMetrics
from nodestate.server.leader.term import IDLE_S_MAX
from tests.fakes import FakeMetrics, settle
from tests.server.leader.worlds import Clients, key_of

HOUR_NS = 3_600_000_000_000
COMPLETED = "nodestate_leader_drains_completed_total"


def drain(world, number, deadline=HOUR_NS):
    strategy = DrainStrategy(deadline=deadline)
    Clients(world).do(SetDrain, key=key_of(number), strategy=strategy)


@pytest.mark.sweep
@pytest.mark.parametrize("status", [NodeStatus.READY, NodeStatus.DOWN])
@pytest.mark.parametrize("deadline", [HOUR_NS, 0, -1, 1])
async def test_a_drain_with_nothing_to_move_is_over_at_once(
    world, services, deadline, status
):
    world.register(1, status=status)

    drain(world, 1, deadline)
    await world.clock.step(REST_S_MIN)

    node = world.node(1)
    assert (node.drain, node.drain_strategy) == (False, None)
    assert node.scheduling_eligibility == "ineligible"
    assert node.modify_index == world.replica.applied_index()
    await world.clock.step(2 * IDLE_S_MAX)
    assert world.metrics.count(COMPLETED) == len(world.proposed(CompleteDrains)) == 1


async def test_many_drains_end_in_one_entry(world, services):
    world.register(1, 2, 3)
    world.proposer.gate.clear()
    drain(world, 1)
    await world.clock.step(1)
    drain(world, 2)
    drain(world, 3)

    world.proposer.gate.set()
    await world.clock.step(1)

    sizes = [len(one.drains) for one in world.proposed(CompleteDrains)]
    assert sizes == [1, 2]


@pytest.mark.parametrize("error", [NoLeaderError("gone"), OutcomeUnknownError("lost")])
async def test_a_failed_drain_completion_is_retried_with_backoff(
    world, services, error
):
    world.register(1)
    await world.clock.step(1)
    world.proposer.errors = [error] * 5
    drain(world, 1)

    await settle()
    assert len(world.proposer.errors) == 4, "no pause after a failure"
    await world.clock.step(10)

    assert not world.node(1).drain


async def test_drain_changes_right_after_a_pass_wait_for_the_minimum_interval(
    world, services
):
    """A change ends the wait at once; the next ones wait for the rest to be over."""
    world.register(1, 2)
    await world.clock.step(1)

    drain(world, 1)
    await settle()
    assert not world.node(1).drain

    drain(world, 2)
    await settle()
    assert world.node(2).drain
    await world.clock.step(REST_S_MIN)
    assert not world.node(2).drain


async def test_the_drainers_rest_after_a_slow_pass_is_at_most_half_a_second(
    world, monkeypatch
):
    def slow(*arguments):
        world.clock.pause(1)
        return plan_drains(*arguments)

    monkeypatch.setattr("nodestate.server.leader.drainer.plan_drains", slow)
    world.register(1, 2)
    drain(world, 1)
    task = asyncio.create_task(drainer_of(world).run())
    await settle()
    assert not world.node(1).drain

    drain(world, 2)
    await world.clock.step(0.4)
    assert world.node(2).drain
    await world.clock.step(0.1)

    assert not world.node(2).drain
    task.cancel()


# Work


def place(world, count, number=1, **fields):
    """Put healthy allocations of a service that runs `count` times on a node."""
    group = TaskGroup(name="g", count=count, migrate=MigrateStrategy(max_parallel=1))
    job = Job(id="job", name="job", datacenters=("dc1",), task_groups=(group,))
    state = world.replica.state()
    state.put(State.jobs, job)
    known = {
        "job_id": "job",
        "node_key": key_of(number),
        "task_group": "g",
        "client_status": "running",
        "deployment_status": DeploymentStatus(healthy=True),
    }
    made = [Allocation(id=f"a{one}", **(known | fields)) for one in range(count)]
    for one in made:
        state.put(State.allocations, one)
    return made


def drainer_of(world):
    """The drainer alone: nothing stops what it marks."""
    return Drainer(world.term(), DrainMetrics(FakeMetrics()))


@pytest.fixture
async def drainer(world):
    task = asyncio.create_task(drainer_of(world).run())
    await settle()
    yield
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert task.cancelled(), "the drainer failed"


def marked(world):
    allocations = world.replica.state().allocations.values()
    return sorted(one.id for one in allocations if one.is_migrating)


async def test_a_migration_mark_and_its_evaluation_share_one_entry(world, drainer):
    world.register(1)
    place(world, 3)
    drain(world, 1)

    await world.clock.step(REST_S_MIN)

    assert marked(world) == ["a0"]
    (evaluation,) = world.replica.state().evaluations.values()
    assert evaluation.triggered_by == "node-drain"
    assert evaluation.create_index == world.replica.applied_index()
    assert world.node(1).drain


async def test_a_restore_that_stalls_holds_up_no_drain(world, drainer):
    world.register(1)
    begin = BeginRestore(at_ns=0, restore_id="r", byte_count=1, sha256=bytes(32))
    Clients(world).accept(begin)
    drain(world, 1)

    await world.clock.step(REST_S_MIN)

    assert not world.node(1).drain


async def test_a_drain_ends_when_its_last_allocation_is_reported_complete(
    world, drainer
):
    world.register(1)
    placed = place(world, 2)
    idle_callbacks = list(world.replica.state().on_change)
    drain(world, 1)
    await world.clock.step(1)
    assert world.replica.state().on_change != idle_callbacks

    Clients(world).report(*placed, client_status="complete")
    await world.clock.step(REST_S_MIN)

    node = world.node(1)
    assert not node.drain
    assert node.events[-1].details is None
    await world.clock.step(REST_S_MIN)
    # No write pays for an idle drainer.
    assert world.replica.state().on_change == idle_callbacks


async def test_a_waiting_drain_continues_when_max_parallel_is_raised(world, drainer):
    world.register(1)
    place(world, 3)
    drain(world, 1)
    await world.clock.step(1)
    (job,) = world.replica.state().jobs.values()
    faster = replace(job.task_groups[0], migrate=MigrateStrategy(max_parallel=2))

    Clients(world).register(replace(job, task_groups=(faster,)))
    await settle()

    assert marked(world) == ["a0", "a1"]


@pytest.mark.parametrize(
    "failure", [NoLeaderError("gone"), Refused(RefusalCode.CONFLICT, "no"), []]
)
async def test_a_forced_drain_does_not_end_before_its_migration_marks_are_written(
    world, drainer, monkeypatch, failure
):
    world.register(1)
    place(world, 2)
    await world.clock.step(1)
    if isinstance(failure, Exception):
        world.proposer.errors = [failure]
    else:
        monkeypatch.setitem(registry.DECIDE, MarkAllocations, lambda *_: failure)

    drain(world, 1, -1)
    await settle()
    assert (marked(world), world.node(1).drain) == ([], True)

    monkeypatch.undo()
    await world.clock.step(1)
    assert (marked(world), world.node(1).drain) == (["a0", "a1"], False)


@pytest.mark.parametrize("is_first", [True, False], ids=["same", "other"])
async def test_allocations_left_at_the_drain_deadline_are_forced_to_migrate(
    world, is_first
):
    """The leader of that moment forces the work, and none does so earlier."""
    world.register(1)
    place(world, 3)
    drain(world, 1, HOUR_NS)
    task = asyncio.create_task(drainer_of(world).run())
    if not is_first:
        await world.clock.step(1800)
        task.cancel()
        world.clock.pause(1800)
        task = asyncio.create_task(drainer_of(world).run())
    else:
        await world.clock.step(3599)
        assert len(marked(world)) == 1
        await world.clock.step(1)
    await world.clock.step(2 * REST_S_MIN)

    assert marked(world) == ["a0", "a1", "a2"]
    node = world.node(1)
    assert not node.drain
    assert node.events[-1].details == {"deadline_reached": "true"}
    task.cancel()


async def test_a_drain_that_waits_writes_nothing(world, drainer):
    world.register(1, status=NodeStatus.DOWN)
    place(world, 3, deployment_status=None)
    drain(world, 1, 0)
    await world.clock.step(1)
    written = world.replica.applied_index()

    await world.clock.step(10 * IDLE_S_MAX)

    assert world.replica.applied_index() == written
    assert marked(world) == []
