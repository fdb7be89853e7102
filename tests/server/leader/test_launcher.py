"""Tests that the leader launches periodic jobs on time and exactly once, and is idle
when none is due.
"""

import time
from itertools import pairwise

import pytest
import structlog
from msgspec.structs import replace

from nodestate.client import SyncClient
from nodestate.config.settings import ServerConfig
from nodestate.errors import NoLeaderError
from nodestate.model.batch import Periodic
from nodestate.model.command import LaunchJobs
from nodestate.model.job import JobType
from nodestate.planning.guard import UNGUARDED
from nodestate.server.leader import launcher
from nodestate.testing import simulated_cluster
from tests.build import job_body
from tests.fakes import settle
from tests.fsm.saving import restoring
from tests.planning.works import SECOND_NS, group, job
from tests.server.leader.worlds import Clients, World

MINUTELY = "* * * * *"


@pytest.fixture
def world():
    return World(ServerConfig(failover_heartbeat_ttl_s=86_400))


class Clocked(Clients):
    async def start(self):
        """Go to a whole minute, which is second 0 of `launches`."""
        await self.step(60 - self.now_ns / SECOND_NS % 60)
        self.zero_s = self.now_ns // SECOND_NS
        return self

    async def every(self, spec, id_="job"):
        parent = job(
            group(count=0), kind=JobType.BATCH, periodic=Periodic(specs=(spec,))
        )
        self.register(replace(parent, id=id_))
        await settle()

    async def pass_time(self, seconds):
        for _ in range(seconds // 10):
            await self.step(10)

    def launches(self):
        ids = (id_ for _, id_ in self.state.job_keys if "/" in id_)
        return sorted(int(id_.rpartition("-")[2]) - self.zero_s for id_ in ids)


@pytest.fixture
async def clocked(world, services):
    return await Clocked(world).start()


async def test_children_launch_on_time_and_a_new_schedule_applies_at_once(clocked):
    await clocked.every(MINUTELY)
    await clocked.step(59.5)
    assert clocked.launches() == []
    await clocked.step(0.5)
    assert clocked.launches() == [60]

    await clocked.every("*/20 * * * * * *")
    await clocked.pass_time(40)
    await clocked.deregister().pass_time(120)

    assert clocked.launches() == [60, 80, 100]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("away_s", "launches"),
    [(50, [60, 120]), (70, [60, 120]), (120, [120, 180]), (190, [190, 240, 300])],
)
async def test_a_new_leader_launches_one_child_for_all_missed_launches(
    world, clocked, away_s, launches
):
    await clocked.every(MINUTELY)
    world.leadership.lose()
    await settle()
    await clocked.step(away_s)

    world.leadership.gain()
    await settle()
    await clocked.pass_time(launches[-1] - away_s)

    assert clocked.launches() == launches


async def test_a_launch_that_could_not_be_written_is_made_after_a_pause(world, clocked):
    await clocked.every(MINUTELY)
    await clocked.step(59)
    world.proposer.errors = [NoLeaderError("gone")]
    with structlog.testing.capture_logs() as logs:
        await clocked.step(1)
    assert (world.proposer.errors, clocked.launches()) == ([], [])
    assert [one["event"] for one in logs] == ["periodic jobs not launched"]

    await clocked.step(5)

    assert clocked.launches() == [60]


@pytest.mark.slow
async def test_a_launch_costs_nothing_for_the_jobs_that_are_not_due(
    world, clocked, monkeypatch
):
    for number in range(50):
        await clocked.every("0 0 1 1 * 2099", f"idle-{number}")
    asked, next_launch = [], launcher.next_launch
    monkeypatch.setattr(
        launcher,
        "next_launch",
        lambda one, at: asked.append(one.periodic.specs) or next_launch(one, at),
    )
    await clocked.pass_time(120)
    assert (asked, world.proposed(LaunchJobs)) == ([], [])

    await clocked.every(MINUTELY)
    await clocked.pass_time(120)

    assert ({*asked}, clocked.launches()) == ({(MINUTELY,)}, [180, 240])


@pytest.mark.slow
async def test_many_launches_of_one_second_share_entries(world, clocked):
    count = launcher.LAUNCHES_PER_COMMAND_MAX + 1
    for number in range(count):
        await clocked.every(MINUTELY, f"job-{number}")

    await clocked.pass_time(70)

    assert (clocked.launches(), len(world.proposed(LaunchJobs))) == ([60] * count, 2)


@pytest.mark.slow
async def test_launches_go_on_when_a_clock_that_was_far_ahead_is_set_back(
    world, clocked
):
    await clocked.every(MINUTELY)
    world.clock.set_ahead(86_400)
    await clocked.step(60)
    world.clock.set_ahead(-86_400)

    await clocked.pass_time(180)

    assert clocked.launches() == [180, 240, 86_460]


async def test_a_clock_that_was_behind_for_a_moment_adds_no_launch(world, clocked):
    await clocked.every(MINUTELY)
    await clocked.pass_time(60)
    world.clock.set_ahead(-3600)
    world.replica.watch.wake_all()
    await clocked.step(10)
    world.clock.set_ahead(3600)
    world.replica.watch.wake_all()

    await clocked.pass_time(60)

    assert clocked.launches() == [60, 120]


@pytest.mark.parametrize(
    ("ahead_s", "is_waited_for"),
    [(launcher.CURSOR_AHEAD_S_MAX, True), (launcher.CURSOR_AHEAD_S_MAX + 1, False)],
)
async def test_a_launch_cursor_in_the_future_is_waited_for_up_to_a_limit(
    clocked, ahead_s, is_waited_for
):
    await clocked.every(MINUTELY)
    timetable = launcher.Timetable(UNGUARDED)

    list(timetable.follow(clocked.state, clocked.zero_s - ahead_s, ()))

    assert (timetable.first_due_s > clocked.zero_s) is is_waited_for


async def test_a_restore_replaces_a_jobs_periodic_schedule(world, clocked):
    await clocked.every(MINUTELY)
    saved = clocked.state.shallow_copy()
    await clocked.every("0 0 1 1 * 2099")

    for step in restoring(saved):
        world.replica.apply(step)
    await clocked.pass_time(60)

    assert clocked.launches() == [60]


EVERY_S = 20


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(2))
def test_each_launch_has_one_child_whenever_its_leader_fails(seed):
    periodic = {"Specs": [f"*/{EVERY_S} * * * * * *"]}
    with simulated_cluster(seed=seed) as cluster:
        client = SyncClient(cluster.urls)
        client.jobs.register(job_body("tick", Type="batch", Periodic=periodic))
        for fault, late_s in (
            (cluster.kill, -0.001),
            (cluster.kill, 0.002),
            (cluster.pause, 0.001),
            (cluster.isolate, -0.1),
        ):
            time.sleep((late_s - time.time()) % EVERY_S)
            with fault():
                time.sleep(5)
        cluster.leader()
        children = client.jobs.list(prefix="tick/")
        counts = client.jobs.summary("tick").children
        evaluations = client.evaluations.list()

    seconds = [int(one.id.rpartition("-")[2]) for one in children]
    assert [b - a for a, b in pairwise(seconds)] == [EVERY_S] * 3
    assert (seconds[0] % EVERY_S, counts.pending) == (0, 4)
    assert [one.triggered_by for one in evaluations].count("periodic-job") == 4
