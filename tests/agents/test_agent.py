"""Tests how a node's agent sends heartbeats, runs allocations and reports them,
also after failures.
"""

import asyncio
import contextlib
import itertools

import pytest
from msgspec.structs import replace

from nodestate.agents.agent import REPORTS_PER_CALL_MAX
from nodestate.agents.fates import Behaviour, Span
from nodestate.agents.fleet import AgentFleet
from nodestate.agents.identities import FleetSpec
from nodestate.agents.links import HttpLink
from nodestate.errors import ResponseError
from nodestate.model.encoding import encode_json
from nodestate.model.outcome import NODE_SECRET_MISMATCH
from tests.agents import cluster
from tests.agents.cluster import TTL_S, FakeClient, FakeCluster, unreachable
from tests.fakes import FakeClock, SequentialIds, settle

SECOND = 1_000_000_000
STEADY = Behaviour(
    start=Span(SECOND, SECOND),
    run=Span(20 * SECOND, 20 * SECOND),
    kill=Span(2 * SECOND, 2 * SECOND),
)


class World:
    """One node and its cluster."""

    def __init__(self):
        self.clock = FakeClock()
        self.cluster = FakeCluster(self.clock)
        self.client = FakeClient(self.cluster)
        self.fleet = self.make_fleet()
        self.node_id = self.agent.node_id

    def make_fleet(self):
        return AgentFleet(
            [self.client],
            FleetSpec(node_count=1),
            STEADY,
            clock=self.clock,
            ids=SequentialIds(),
        )

    @property
    def agent(self):
        return self.fleet.agents[0]

    def status(self, name="a"):
        return self.cluster.status_of(self.node_id, name)

    @contextlib.asynccontextmanager
    async def running(self):
        async with self.fleet:
            await settle()
            yield


@pytest.fixture
async def world():
    made = World()
    async with made.running():
        yield made


async def test_heartbeats_come_within_the_ttl(world):
    await world.clock.step(100)

    at_s = [0.0, *(at for at, _, _ in world.cluster.heartbeats)]
    gaps_s = [later - at for at, later in itertools.pairwise(at_s)]
    assert max(gaps_s) < TTL_S
    assert 10 <= len(gaps_s) <= 15
    assert world.fleet.counts().heartbeats_late == 0


async def test_a_node_registers_again_when_a_heartbeat_says_so(world):
    heartbeat, register, registered = world.client.heartbeat, world.client.register, []

    async def ask_for_it(*words, **flags):
        return replace(await heartbeat(*words, **flags), register_again=not registered)

    async def note(node, join_secret=""):
        registered.append(node["Status"])
        return await register(node, join_secret)

    world.client.heartbeat, world.client.register = ask_for_it, note
    await world.clock.step(100)

    assert registered == ["ready"]


async def test_an_allocation_is_run_and_every_step_is_reported(world):
    world.cluster.add(world.node_id)
    await world.clock.step(60)

    said = [report.client_status for (report,) in world.cluster.reports]
    assert said == ["pending", "running", "complete"]
    assert world.cluster.reports[0][0].node_id == world.node_id


@pytest.mark.parametrize(("delay_s", "is_started"), [(0.1, True), (3 * TTL_S, False)])
async def test_an_allocation_is_not_started_from_a_reply_delayed_beyond_the_ttl(
    monkeypatch, delay_s, is_started
):
    world = World()
    network = asyncio.Event()
    network.set()

    def held(call):
        async def answer_when_connected(*arguments):
            answer = await call(*arguments)
            await network.wait()
            return answer

        return answer_when_connected

    monkeypatch.setattr(HttpLink, "pull", held(HttpLink.pull))
    monkeypatch.setattr(HttpLink, "heartbeat", held(HttpLink.heartbeat))
    async with world.running():
        await world.clock.step(1)
        network.clear()
        world.cluster.add(world.node_id)
        await world.clock.step(delay_s)
        world.cluster.update(world.node_id, desired_status="stop", client_status="lost")
        network.set()
        await settle()

        assert world.agent.machines["a"].assignment.is_wanted is is_started


async def test_a_stop_is_obeyed_even_while_heartbeats_and_further_reads_hang(
    world, monkeypatch
):
    async def never(*_):
        await asyncio.Event().wait()

    world.cluster.add(world.node_id, kind="service")
    monkeypatch.setattr(HttpLink, "heartbeat", never)
    await world.clock.step(2.5 * TTL_S)
    monkeypatch.setattr(HttpLink, "pull", never)  # all but the one under way

    world.cluster.update(world.node_id, desired_status="stop")
    await settle()

    assert not world.agent.machines["a"].assignment.is_wanted


async def test_a_stopped_allocation_is_reported_complete(world):
    world.cluster.add(world.node_id, kind="service")
    await world.clock.step(30)
    assert world.status() == "running"
    world.cluster.update(world.node_id, desired_status="stop")
    await world.clock.step(1.5)
    assert world.status() == "running"
    await world.clock.step(1.5)

    assert world.status() == "complete"


async def test_a_service_is_reported_healthy(world):
    world.cluster.add(world.node_id, kind="service")
    await world.clock.step(30)

    health = world.cluster.last_report("a").deployment_status
    assert health.healthy is True


async def test_reports_of_several_allocations_are_batched_into_one_call(world):
    for number in range(10):
        world.cluster.add(world.node_id, f"a{number}")
    await world.clock.step(60)

    assert [len(batch) for batch in world.cluster.reports] == [10, 10, 10]


async def test_no_call_has_more_reports_than_its_limit(world):
    for number in range(REPORTS_PER_CALL_MAX + 1):
        world.cluster.add(world.node_id, f"a{number}")
    await world.clock.step(0.9)

    assert [len(batch) for batch in world.cluster.reports] == [REPORTS_PER_CALL_MAX, 1]


async def test_the_agent_drops_an_allocation_that_the_servers_no_longer_list(world):
    world.cluster.add(world.node_id)
    await world.clock.step(5)
    assert list(world.agent.machines) == ["a"]
    del world.cluster.allocations[world.node_id]["a"]
    world.cluster.change()
    await world.clock.step(1)

    assert world.agent.machines == {}


async def test_a_report_that_failed_is_made_again(world):
    await world.clock.step(1)
    world.cluster.add(world.node_id)
    await world.clock.step(0.1)
    world.client.error = unreachable()
    await world.clock.step(3)
    assert world.cluster.reports == []
    world.client.error = None
    await world.clock.step(20)

    assert world.status() == "complete"


async def test_heartbeats_go_on_while_allocation_reports_are_blocked(world):
    world.fleet._servers.reporting._value = 0
    world.cluster.add(world.node_id)
    await world.clock.step(60)

    assert world.cluster.reports == []
    assert len(world.cluster.heartbeats) >= 6


async def test_a_report_that_is_refused_is_counted_and_made_again_later(world):
    world.cluster.add(world.node_id)
    await world.clock.step(20)
    world.client.error = ResponseError(400, "no")
    await world.clock.step(3)
    assert world.agent.machines["a"].is_over
    assert world.status() == "running"
    assert "no" in world.fleet.counts().last_error
    world.client.error = None
    await world.clock.step(10)

    assert world.status() == "complete"


async def test_a_silent_node_sends_no_request_while_its_tasks_run_on(world):
    world.cluster.add(world.node_id)
    await world.clock.step(5)
    asked_count = world.client.asked_count
    world.agent.fall_silent()
    await world.clock.step(60)

    assert world.client.asked_count == asked_count
    assert world.status() == "running"
    assert world.agent.machines["a"].client_status == "complete"


async def test_a_node_stays_ready_through_a_short_silence(world):
    await world.clock.step(20)
    world.agent.fall_silent()
    await world.clock.step(1)
    world.agent.come_back()
    await world.clock.step(20)

    assert {status for _, _, status in world.cluster.heartbeats} == {"ready"}


async def test_a_task_start_during_a_short_silence_is_reported_afterwards(world):
    world.cluster.add(world.node_id)
    await world.clock.step(0.5)
    world.agent.fall_silent()
    await world.clock.step(2)
    assert world.status() == "pending"
    world.agent.come_back()
    await world.clock.step(1)

    assert world.status() == "running"


async def test_a_report_interrupted_by_a_silence_is_sent_again(world):
    world.cluster.add(world.node_id)
    await world.clock.step(20.5)
    world.fleet.set_latency(1.0)
    await world.clock.step(1)
    assert world.agent.machines["a"].is_over
    world.agent.fall_silent()
    world.fleet.set_latency(0.0)
    await world.clock.step(1)
    assert world.status() == "running"
    world.agent.come_back()
    await world.clock.step(1)

    assert world.status() == "complete"


async def test_a_lost_node_returns_as_initializing_then_ready_and_stops_its_lost_task(
    world,
):
    world.cluster.add(world.node_id, kind="service")
    await world.clock.step(5)
    world.agent.fall_silent()
    await world.clock.step(40)
    beats = len(world.cluster.heartbeats)
    world.cluster.update(world.node_id, desired_status="stop", client_status="lost")
    world.agent.come_back()
    await world.clock.step(0)
    assert [status for _, _, status in world.cluster.heartbeats[beats:]] == [
        "initializing",
        "ready",
    ]
    await world.clock.step(3)

    assert world.status() == "complete"


async def test_a_task_end_during_a_long_silence_is_reported_afterwards(world):
    world.cluster.add(world.node_id)
    await world.clock.step(5)
    world.agent.fall_silent()
    await world.clock.step(60)
    world.agent.come_back()
    await world.clock.step(1)

    assert world.status() == "complete"


async def test_a_node_silenced_right_after_registration_heartbeats_when_it_returns():
    world = World()

    async with world.fleet:
        world.agent.fall_silent()
        await world.clock.step(5)
        assert world.client.asked_count == 1  # the registration
        world.agent.come_back()
        await world.clock.step(20)

    assert world.cluster.heartbeats


async def test_a_purged_node_registers_again(world):
    await world.clock.step(20)
    world.cluster.secrets.clear()
    await world.clock.step(20)

    assert world.node_id in world.cluster.secrets


async def test_a_node_with_a_mismatched_secret_counts_errors_and_does_not_spin(world):
    world.cluster.secrets[world.node_id] = "another"
    await world.clock.step(30)

    counts = world.fleet.counts()
    assert "does not match" in counts.last_error
    assert 0 < counts.errors < 20


async def test_the_agent_obeys_a_list_whose_index_went_back_after_a_restore(world):
    """A snapshot was restored: what is there now is what counts."""
    world.cluster.add(world.node_id)
    await world.clock.step(5)
    world.cluster.index = 0
    world.cluster.update(world.node_id, desired_status="stop")
    await world.clock.step(70)

    assert world.status() == "complete"


async def test_a_simulator_that_was_started_again_goes_on_with_the_same_work():
    world = World()
    async with world.running():
        world.cluster.add(world.node_id)
        await world.clock.step(10)
    assert world.status() == "running"
    report_count = len(world.cluster.reports)

    world.fleet = world.make_fleet()
    async with world.running():
        await world.clock.step(5)
        assert len(world.cluster.reports) == report_count
        await world.clock.step(10)

        assert world.status() == "complete"


async def test_a_stale_list_from_a_lagging_server_stops_no_task():
    world = World()
    lagging = FakeClient(FakeCluster(world.clock)).allocations
    current = world.client.allocations

    async with world.running():
        world.cluster.add(world.node_id, kind="service")
        await world.clock.step(30)
        world.client.allocations = lambda *asked, **_: (
            current if asked[-1].consistent else lagging
        )(*asked)
        await world.clock.step(200)

        assert not world.agent.dropped
        assert world.agent.machines["a"].client_status == "running"


async def test_a_node_that_was_disconnected_reports_at_once_and_restarts_nothing(world):
    world.cluster.add(world.node_id, kind="service")
    await world.clock.step(30)
    world.agent.fall_silent()
    await world.clock.step(40)
    world.cluster.update(world.node_id, client_status="unknown")
    world.agent.come_back()
    await world.clock.step(0)

    assert world.status() == "running"
    events = world.cluster.last_report("a").task_states["web"].events
    assert [one.type for one in events] == ["Received", "Started", "Reconnected"]


async def test_health_that_a_restore_forgot_is_reported_again(world):
    world.cluster.add(world.node_id, kind="service")
    await world.clock.step(20)

    world.cluster.update(world.node_id, deployment_status=None)
    await world.clock.step(5)

    assert world.cluster.allocations[world.node_id]["a"].deployment_status.healthy


async def test_a_completion_that_a_restore_forgot_is_reported_again(world):
    world.cluster.add(world.node_id)
    await world.clock.step(5)
    saved = world.cluster.allocations[world.node_id]["a"]
    await world.clock.step(30)
    ended = world.cluster.allocations[world.node_id]["a"]

    world.cluster.put(world.node_id, saved)
    await world.clock.step(2)

    assert (saved.client_status, world.status()) == ("running", "complete")
    assert world.cluster.last_report("a").task_states == ended.task_states


async def running_service(world, name="a"):
    world.cluster.add(world.node_id, name, "service")
    await world.clock.step(5)
    return world.agent.machines[name]


@pytest.mark.parametrize("gone", [None, ResponseError(403, NODE_SECRET_MISMATCH)])
@pytest.mark.parametrize("is_restored", [False, True])
async def test_a_removed_node_stops_its_work_and_rejoins_once_it_is_admitted(
    world, gone, is_restored
):
    said: list[ResponseError] = []
    world.agent.on_removed = said.append
    for count, name in enumerate("ab", 1):
        work = await running_service(world, name)
        secret = world.cluster.secrets.pop(world.node_id)
        world.cluster.join_secret, world.client.error = "new", gone
        await world.clock.step(60)

        assert work.is_stopping
        assert world.agent.is_removed
        assert (len(said), world.fleet.counts().errors) == (count, 0)

        world.client.error = None
        if is_restored:
            world.cluster.secrets[world.node_id] = secret
        else:
            world.cluster.join_secret = None
        await world.clock.step(10)
        assert not world.agent.is_removed
        assert world.agent.is_ready


@pytest.mark.sweep
@pytest.mark.parametrize(
    "error",
    [
        unreachable(),
        ResponseError(503, "No cluster leader"),
        ResponseError(403, "Forbidden"),
        ResponseError(404, "404 page not found"),
        ResponseError(403, "ACL token expired"),
        ResponseError(403, "Permission denied"),
    ],
)
async def test_errors_other_than_the_leaders_refusal_stop_no_task(world, error):
    work = await running_service(world)
    world.client.error = error
    await world.clock.step(100)

    assert not work.is_stopping


async def test_a_purged_node_stops_its_lost_task_and_is_ready_again(world):
    work = await running_service(world)
    world.cluster.secrets.clear()
    world.cluster.allocations.clear()
    await world.clock.step(TTL_S)

    assert world.cluster.statuses[world.node_id] == "ready"
    assert work.is_stopping


async def test_a_refused_report_holds_up_no_other_and_is_not_given_up(world):
    report = world.client.report

    async def refuse(node_id, secret_id, reports):
        if any(one.id == "a" for one in reports):
            raise ResponseError(400, "bad")
        await report(node_id, secret_id, reports)

    world.client.report = refuse
    for name in "ab":
        world.cluster.add(world.node_id, name)
    await world.clock.step(2)
    assert (world.status("a"), world.status("b")) == ("pending", "running")

    world.client.report = report
    await world.clock.step(8)
    assert world.status("a") == "running"


@pytest.mark.parametrize("bad", [b"7", b'"\xff"'])
async def test_an_undecodable_allocation_runs_on_and_holds_up_no_other(
    world, monkeypatch, bad
):
    work = await running_service(world)
    monkeypatch.setattr(
        cluster, "encode_json", lambda one: encode_json(one).replace(b'"service"', bad)
    )
    world.cluster.add(world.node_id, "b")
    await world.clock.step(2)
    assert world.status("b") == "running"
    assert work.assignment.group
    assert not work.is_stopping

    world.cluster.update(world.node_id, desired_status="stop")
    await world.clock.step(1)
    assert work.is_stopping
