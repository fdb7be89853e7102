"""System jobs get their room first, and count as healthy only on nodes that are alive."""

import asyncio

import pytest
from msgspec.structs import replace

from nodestate.config.settings import ServerConfig
from nodestate.model.command import ApplyPlan
from nodestate.model.job import JobType
from tests.planning.clusters import roomy
from tests.planning.test_system_rollouts import system, versions
from tests.server.leader.test_queue import batch, names, register_in_order
from tests.server.leader.worlds import Clients, World, ask, heartbeat_of

ARRIVALS = {
    "joins": lambda office: office.add(roomy(2, cpu=200)),
    "opens": lambda office: office.set_eligibility(1, "eligible"),
}


async def queue_up(office, kind=JobType.BATCH, priority=50):
    office.add(roomy(1, cpu=200)).set_eligibility(1, "ineligible")
    daemons = (batch(name, kind=JobType.SYSTEM) for name in "xy")
    waiting = (batch(name, kind=kind, priority=priority) for name in "abc")
    await register_in_order(office, *waiting, *daemons)


@pytest.mark.sweep
@pytest.mark.parametrize("how", ARRIVALS)
@pytest.mark.parametrize("kind", [JobType.BATCH, JobType.SERVICE])
async def test_system_jobs_get_a_nodes_room_before_queued_work(office, how, kind):
    office.world.ids.jitter_value = 0.0
    await queue_up(office, kind)
    ARRIVALS[how](office)
    await office.run(1)
    assert names(office) == ["x", "y"]


async def test_work_of_a_higher_priority_does_not_wait_for_system_jobs(office):
    await queue_up(office, priority=51)
    ARRIVALS["opens"](office)
    await office.run(1)
    assert names(office) == ["a", "b"]


async def test_a_plan_waits_for_system_jobs_that_the_broker_has_yet_to_get(
    office, monkeypatch
):
    await queue_up(office)
    dequeue = office.scheduler._broker.dequeue

    def open_meanwhile(*queues):
        if delivery := dequeue(*queues):
            ARRIVALS["opens"](office)
        return delivery

    monkeypatch.setattr(office.scheduler._broker, "dequeue", open_meanwhile)
    office.register(batch("d"))
    await office.run(1)
    assert names(office) == ["x", "y"]


async def test_a_system_job_that_hangs_holds_other_work_up_only_for_a_while(
    office, monkeypatch
):
    proposer = office.world.proposer
    propose = proposer.propose_as_leader

    async def hang(command, **options):
        if isinstance(command, ApplyPlan) and command.plan.job_key[1] == "x":
            await asyncio.Event().wait()
        return await propose(command, **options)

    monkeypatch.setattr(proposer, "propose_as_leader", hang)
    daemon = batch("x", kind=JobType.SYSTEM)
    await register_in_order(office.add(roomy(1)), daemon, *map(batch, "abcdefgh"))
    assert names(office) == []
    await office.run(2)
    assert names(office) == [*"abcdefgh"], "the wait is not paid for each plan"

    await office.run(2)
    await register_in_order(office, batch("i"))
    assert "i" not in names(office)


NOMAD_AGENT = {"nomad.revision": "1"}


async def beat(services, cluster):
    await ask(services, replace(heartbeat_of(0), key=cluster.key(0)))


async def deployed(world, attributes):
    nodes = (roomy(number, attributes=attributes) for number in (0, 1))
    cluster = Clients(world).add(*nodes).register(system("old"))
    await cluster.step(1)
    await cluster.obey().step(1)
    return cluster


async def run_new_version(cluster):
    """Have it run on the first node for `min_healthy_time`, without a verdict."""
    await cluster.register(system("new")).step(1)
    await cluster.report(*cluster.unjudged(), client_status="running").step(12)


@pytest.mark.parametrize("has_beaten", [False, True], ids=["Nomad's", "third party"])
async def test_a_system_allocation_is_presumed_healthy_only_after_its_nodes_next_heartbeat(
    world, services, has_beaten
):
    cluster = await deployed(world, {} if has_beaten else NOMAD_AGENT)
    if has_beaten:
        await beat(services, cluster)
    await run_new_version(cluster)
    assert versions(cluster) == [1, 0]

    await beat(services, cluster)
    await cluster.step(2)
    assert versions(cluster) == [1, 1]


async def test_presumed_health_needs_no_heartbeat_from_a_script_node_that_never_sent_one(
    world, services
):
    cluster = await deployed(world, {})
    await run_new_version(cluster)
    assert versions(cluster) == [1, 1]


@pytest.mark.parametrize(
    "world",
    [
        World(ServerConfig(heartbeat_grace_s=41)),
        World(ServerConfig(heartbeat_ttl_s_min=26)),
    ],
    ids=["grace", "TTL"],
)
async def test_presumed_health_needs_no_heartbeat_if_the_ttl_or_grace_is_long(
    world, services
):
    cluster = await deployed(world, NOMAD_AGENT)
    await run_new_version(cluster)
    assert versions(cluster) == [1, 1]


async def test_an_update_in_place_waits_for_no_heartbeat(world, services):
    cluster = await deployed(world, NOMAD_AGENT)
    await cluster.register(replace(system("old"), priority=60)).step(13)
    assert (cluster.job.version, cluster.job.stable) == (1, True)
