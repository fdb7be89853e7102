"""Tests that the leader collects garbage on time or on request, and writes nothing
if there is none.
"""

import asyncio

import pytest
from msgspec.structs import replace

from nodestate.config.settings import ServerConfig
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.model.command import CollectGarbage, DeregisterJob, RegisterJob, SeenNode
from nodestate.model.job import Job
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import CollectedAnswer, CollectNow, NotAnswered
from nodestate.planning import garbage
from nodestate.planning.garbage import RECORDS_PER_COMMAND_MAX
from nodestate.server.leader import housekeeping
from nodestate.server.leader.housekeeping import ANSWER_S_MAX, DEMANDS_MAX
from tests.fakes import settle
from tests.server.leader.worlds import World, ask, beat, key_of

PASSES = "nodestate_leader_garbage_passes_total"
COLLECTED = "nodestate_leader_garbage_collected_total"
ASKED = CollectNow("somebody", "tidy")

# An hour is ten seconds long: nobody waits for a day of the timers of heartbeats.
HOUR_S = 10.0
SHORT = ServerConfig(
    gc_interval_s=1,
    gc_evaluations_after_s=HOUR_S,
    gc_batch_evaluations_after_s=24 * HOUR_S,
    gc_jobs_after_s=4 * HOUR_S,
    gc_nodes_after_s=24 * HOUR_S,
)


@pytest.fixture
def world():
    return World(config=SHORT)


async def told(world, services):
    """Ask, and let the time pass that a small pass takes."""
    asked = asyncio.create_task(ask(services, ASKED))
    await world.clock.step(0.1)
    return await asked


def stopped_job(world, id_="job"):
    """Register a job and stop it; each makes an evaluation."""
    wanted = Job(id=id_, name=id_, datacenters=("dc1",))
    at = {"at_ns": world.clock.now_ns()}
    world.replica.apply(RegisterJob(job=wanted, seed=b"r" * 16, **at))
    world.replica.apply(DeregisterJob(key=wanted.key, seed=b"d" * 16, **at))


async def test_a_stopped_job_and_its_evaluations_are_collected_after_four_hours(
    world, services
):
    world.register(1)
    stopped_job(world)
    await world.clock.step(3.9 * HOUR_S)
    assert world.replica.state().jobs

    await world.clock.step(0.2 * HOUR_S)

    state = world.replica.state()
    assert (state.jobs, state.evaluations) == ({}, {})
    assert world.metrics.count(COLLECTED, "jobs") == 1
    assert world.metrics.count(COLLECTED, "evaluations") == 2


@pytest.mark.slow
async def test_a_down_node_is_collected_after_a_day(world, services):
    world.register(1, status=NodeStatus.DOWN)
    await world.clock.step(23.9 * HOUR_S)
    assert 1 in world.down()

    await world.clock.step(0.2 * HOUR_S)

    assert world.replica.state().nodes == {}
    assert world.metrics.count(COLLECTED, "nodes") == 1


@pytest.mark.slow
async def test_the_gc_interval_is_configurable():
    world = World(config=replace(SHORT, gc_interval_s=300, gc_nodes_after_s=0))
    task = asyncio.create_task(world.services().run())
    world.register(1, status=NodeStatus.DOWN)
    await world.clock.step(299)
    assert 1 in world.down()

    await world.clock.step(2)
    task.cancel()

    assert world.replica.state().nodes == {}


async def test_a_quiet_cluster_writes_nothing(world, services):
    """Passes come and go; what they find to keep is no reason for an entry."""
    world.register(1)
    stopped_job(world)
    await beat(services, 1)
    await world.clock.step(15)
    await beat(services, 1)
    written = world.replica.applied_index()

    for _ in range(4):
        await world.clock.step(5)
        await beat(services, 1)

    assert world.replica.applied_index() == written


@pytest.mark.slow
async def test_garbage_is_collected_in_batches_with_pauses_between(
    world, services, monkeypatch
):
    monkeypatch.setattr(housekeeping, "REST_S_MIN", 1.0)
    count = 2 * RECORDS_PER_COMMAND_MAX + 1
    world.register(*range(count), status=NodeStatus.DOWN)
    await world.clock.step(1)

    asked = asyncio.create_task(ask(services, ASKED))
    await settle()
    assert len(world.proposed(CollectGarbage)) == 1
    await world.clock.step(1.5)
    assert len(world.proposed(CollectGarbage)) == 2
    await world.clock.step(1)

    assert [len(one.nodes) for one in world.proposed(CollectGarbage)] == [512, 512, 1]
    assert world.replica.state().nodes == {}
    assert await asked == CollectedAnswer(is_whole=False)


@pytest.mark.slow
async def test_live_jobs_are_not_scanned_again_for_each_batch(
    world, services, monkeypatch
):
    staying, count = 20, 3 * RECORDS_PER_COMMAND_MAX
    world.register(*range(count), status=NodeStatus.DOWN)
    for number in range(staying):
        wanted = Job(id=f"j{number}", datacenters=("dc1",))
        world.replica.apply(RegisterJob(job=wanted, seed=b"r" * 16, at_ns=1))
    looks = []
    monkeypatch.setattr(garbage, "is_job_over", lambda _, job: looks.append(job.id))

    asked = asyncio.create_task(ask(services, ASKED))
    await world.clock.step(0.5)

    assert await asked == CollectedAnswer(is_whole=True)
    assert world.replica.state().nodes == {}
    assert len(looks) == 2 * staying


async def test_a_pass_without_garbage_scans_each_job_once(world, services, monkeypatch):
    wanted = Job(id="job", datacenters=("dc1",))
    world.replica.apply(RegisterJob(job=wanted, seed=b"r" * 16, at_ns=1))
    looks = []
    monkeypatch.setattr(garbage, "is_job_over", lambda _, job: looks.append(job.id))

    await told(world, services)

    assert looks == ["job"]


async def test_a_pass_ends_though_garbage_keeps_coming(world, services):
    world.register(0, status=NodeStatus.DOWN)
    asked = asyncio.create_task(ask(services, ASKED))

    for number in range(1, 20):
        await world.clock.step(housekeeping.REST_S_MIN / 2)
        world.register(number, status=NodeStatus.DOWN)

    assert asked.done()
    assert len(world.proposed(CollectGarbage)) == 2


async def test_forced_gc_ignores_age(world, services):
    world.register(1, status=NodeStatus.DOWN)
    stopped_job(world)
    await world.clock.step(1)

    assert await told(world, services) == CollectedAnswer(is_whole=True)
    state = world.replica.state()
    assert (state.nodes, state.jobs, state.evaluations) == ({}, {}, {})
    (command,) = world.proposed(CollectGarbage)
    assert (command.asked_by, command.note) == ("somebody", "tidy")


async def test_forced_gc_collects_a_node_whose_down_time_is_in_the_future(
    world, services
):
    """The clock of the server that wrote it is ahead of the leader's."""
    world.register(1, status=NodeStatus.DOWN)
    world.clock.set_back(HOUR_S)

    assert await told(world, services) == CollectedAnswer(is_whole=True)
    assert world.replica.state().nodes == {}


async def test_forced_gc_without_garbage_writes_nothing(world, services):
    world.register(1)
    written = world.replica.applied_index()

    answer = await told(world, services)

    assert answer == CollectedAnswer(is_whole=True)
    assert world.replica.applied_index() == written


async def test_forced_gc_does_not_postpone_periodic_passes(world, services):
    world.register(1)
    await beat(services, 1)
    for _ in range(10):
        await told(world, services)
        await world.clock.step(0.4)
    passes = world.metrics.count(PASSES)

    assert passes == 10 + 5


async def test_a_slow_forced_gc_answers_as_incomplete_and_continues(world, services):
    world.register(1, status=NodeStatus.DOWN)
    world.proposer.gate.clear()

    asked = asyncio.create_task(ask(services, ASKED))
    await world.clock.step(ANSWER_S_MAX - 0.1)
    assert not asked.done()
    await world.clock.step(0.1)
    assert await asked == CollectedAnswer(is_whole=False)

    world.proposer.gate.set()
    await settle()
    assert world.replica.state().nodes == {}


@pytest.mark.parametrize(
    ("error", "may_apply"), [(NoLeaderError, False), (OutcomeUnknownError, True)]
)
async def test_a_failed_forced_gc_reports_its_error_and_the_next_one_collects(
    world, services, error, may_apply
):
    world.register(1, status=NodeStatus.DOWN)
    world.proposer.errors = [error("so it goes")]

    answer = await told(world, services)
    assert answer == NotAnswered("so it goes", may_apply=may_apply)

    assert await told(world, services) == CollectedAnswer(is_whole=True)
    assert world.replica.state().nodes == {}


async def test_a_gc_entry_that_removes_nothing_ends_the_gc_pass(
    world, services, monkeypatch
):
    """What is of use again by then must not be proposed for ever."""
    (key,) = world.register(1)
    command = CollectGarbage(at_ns=1, nodes=(SeenNode(key, 10),))

    def planned(*args, **__):
        yield
        return command

    monkeypatch.setattr(housekeeping, "plan_garbage", planned)

    assert await told(world, services) == CollectedAnswer(is_whole=True)
    assert world.node(1).status is NodeStatus.READY
    assert len(world.proposed(CollectGarbage)) == 1
    assert world.metrics.count(COLLECTED, "nodes") == 0


async def test_concurrent_forced_gcs_share_a_pass_up_to_a_limit(world, services):
    world.register(1, status=NodeStatus.DOWN)
    world.proposer.gate.clear()
    first = asyncio.create_task(ask(services, ASKED))
    await settle()

    asked = [asyncio.create_task(ask(services, ASKED)) for _ in range(DEMANDS_MAX)]
    await settle()
    refused = await ask(services, ASKED)
    world.proposer.gate.set()
    await world.clock.step(1)

    assert refused == NotAnswered(housekeeping.TOO_MANY, may_apply=False)
    assert {await one for one in (first, *asked)} == {CollectedAnswer(is_whole=True)}
    assert len(world.proposed(CollectGarbage)) == 1


async def test_waiting_forced_gcs_fail_when_leadership_is_lost(world, services):
    world.register(1, status=NodeStatus.DOWN)
    world.proposer.gate.clear()
    asked = [asyncio.create_task(ask(services, ASKED))]
    await settle()  # the first has its pass, which hangs; the second waits for one
    asked.append(asyncio.create_task(ask(services, ASKED)))
    await settle()

    world.leadership.lose()
    await settle()

    told = [await one for one in asked]
    assert [one.may_apply for one in told if isinstance(one, NotAnswered)] == [
        True,
        False,
    ]
    assert world.node(1).id == key_of(1)
