"""Tests the deployment watcher and the scheduler together, through changes of the leader."""

import pytest

from nodestate.config.settings import ServerConfig
from nodestate.model.command import EvaluateNode, RegisterJob
from nodestate.model.deployment import FAILED_DEADLINE
from nodestate.server.leader.term import IDLE_S_MAX
from tests.fakes import settle
from tests.planning.clusters import roomy
from tests.planning.rolling import home, service
from tests.planning.test_rollouts import system
from tests.planning.works import SECOND_NS
from tests.server.leader.worlds import Clients, World

pytestmark = pytest.mark.usefixtures("services")


@pytest.fixture
def world():
    return World(
        ServerConfig(heartbeat_ttl_s_min=86_400, failover_heartbeat_ttl_s=86_400)
    )


class Led(Clients):
    async def start(self, first):
        self.add(*map(roomy, range(5))).register(first)
        await self.step(1)
        await self.obey().step(1)
        return self

    async def change_leader(self):
        self.world.leadership.lose()
        await settle()
        self.world.leadership.gain()
        await settle()


@pytest.mark.parametrize("leader_changes", [0, 2])
async def test_each_deployment_step_has_one_evaluation_however_often_the_leader_changes(
    world, leader_changes
):
    cluster = await Led(world).start(service())
    before = len(cluster.evaluations())
    cluster.register(service("new", canary=1, auto_promote=True))

    for _ in range(5):
        for _ in range(leader_changes):
            await cluster.change_leader()
        await cluster.step(1)
        assert cluster.serving() >= 3
        cluster.obey()

    assert (cluster.deployment.status, cluster.versions()) == ("successful", [1] * 4)
    assert len(cluster.evaluations()) == before + 5


async def test_a_new_leader_keeps_the_deadline_and_reverts_once(world):
    cluster = await Led(world).start(service())
    cluster.register(service("new", auto_revert=True, progress_deadline=20 * SECOND_NS))
    await cluster.step(10)
    id_ = cluster.deployment.id

    await cluster.change_leader()
    await cluster.step(9)
    assert cluster.job.version == 1
    await cluster.step(2)
    await cluster.change_leader()
    await cluster.step(1)

    assert cluster.state.deployments[id_].status_description.startswith(FAILED_DEADLINE)
    assert cluster.versions() == [2] * 4


async def test_nothing_is_written_while_a_deployment_waits(world):
    cluster = await Led(world).start(service())
    cluster.register(service("new", canary=1))
    await cluster.step(1)
    await cluster.obey().step(1)
    written = world.replica.applied_index()

    await cluster.step(2 * IDLE_S_MAX)

    assert (cluster.waits(), world.replica.applied_index()) == ("promotion", written)


async def test_a_system_job_takes_a_step_after_each_stagger(world):
    cluster = await Led(world).start(system("old"))
    cluster.register(system("new"))
    counts = []

    for _ in range(3):
        await cluster.step(3)
        counts.append(sum(cluster.versions()))

    assert counts == [2, 4, 5]


async def test_a_job_register_evaluation_between_node_evaluations_has_the_deployment_id(
    world,
):
    cluster = await Led(world).start(service())
    busy = home(cluster.live()[0])

    cluster.ask(EvaluateNode, key=cluster.key(busy))
    (id_,) = cluster.ask(RegisterJob, job=service("new")).eval_ids
    cluster.ask(EvaluateNode, key=cluster.key(busy))
    await cluster.step(1)

    assert cluster.state.evaluations[id_].deployment_id == cluster.deployment.id


async def test_each_of_many_job_register_evaluations_completes_with_the_deployment_id(
    world,
):
    cluster = await Led(world).start(service())
    ids = [cluster.ask(RegisterJob, job=service(one)).eval_ids[0] for one in "abcd"]
    cluster.ask(EvaluateNode, key=cluster.key(home(cluster.live()[0])))

    await cluster.step(1)

    ended = [cluster.state.evaluations[id_] for id_ in ids]
    assert {(one.status, one.deployment_id) for one in ended} == {
        ("complete", cluster.deployment.id)
    }


@pytest.mark.slow
async def test_a_clock_that_jumps_ahead_fails_no_deployment_and_collects_nothing(world):
    cluster = await Led(world).start(service())
    cluster.register(service("new", auto_revert=True))
    await cluster.step(1)
    cluster.obey()
    known = set(cluster.state.allocations)

    world.clock.set_ahead(86_400)
    await cluster.step(world.config.gc_interval_s + 1)

    assert (cluster.deployment.status, cluster.job.version) == ("running", 1)
    assert known <= set(cluster.state.allocations)
