"""Tests that the leader marks a node down when it misses its heartbeats, and for
no other reason.
"""

import asyncio

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from nodestate.config.settings import ServerConfig
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm.state import State
from nodestate.model.command import SERVER, MissHeartbeats, UpdateNodeStatus
from nodestate.model.job import Job, JobType
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import (
    Accepted,
    HeartbeatAnswer,
    NotAnswered,
    RefusalCode,
    Refused,
)
from nodestate.server.leader.heartbeats import MISSED_BATCH_MAX, SKIPPED_VERDICTS_MAX
from nodestate.server.leader.periods import HeartbeatRules, base_ttl_s
from nodestate.server.leader.suspicion import Suspicion
from nodestate.server.leader.timers import STANDSTILL_S_MAX, TICK_S
from tests.build import id_of, key
from tests.fakes import settle
from tests.fsm.saving import restoring
from tests.server.leader.worlds import (
    World,
    ask,
    beat,
    heartbeat_of,
    start_timers,
    started,
)

FAILOVER_S = 310.0  # of ServerConfig: TTL 300, grace 10
OWN_S = 25.0  # TTL 10, half as much again by jitter, grace 10
EXPECTED = "nodestate_leader_heartbeats_expected"
MISSED = "nodestate_leader_heartbeats_missed_total"
SYSTEM_JOB = Job(id="s", type=JobType.SYSTEM, datacenters=("*",))
FAILURES = "nodestate_leader_failures_total"
STANDSTILLS = "nodestate_leader_standstills_total"


@pytest.fixture(autouse=True)
def no_suspicions(monkeypatch):
    """Their entries would take the errors meant for others; `test_suspicion.py` has them."""
    monkeypatch.setattr(Suspicion, "_differing", lambda *_: [])


@pytest.fixture
async def timer(world, services):
    """Node 1 has just registered."""
    world.register(1)
    await start_timers(services, 1)


async def test_a_silent_node_goes_down_right_after_its_ttl_and_grace(
    world, services, timer
):
    await world.clock.step(OWN_S - 0.01)
    assert world.down() == set()
    await world.clock.step(2 * TICK_S)
    assert world.down() == {1}

    event = world.node(1).events[-1]
    assert (event.message, event.subsystem) == ("Node heartbeat missed", "Cluster")
    assert world.metrics.count(MISSED) == 1


async def test_a_missed_heartbeat_is_proposed_as_the_server_and_logs_the_node(
    world, services, timer
):
    world.replica.state().put(State.jobs, SYSTEM_JOB)

    with capture_logs() as logs:
        await world.clock.step(OWN_S)

    (command,) = world.proposed(MissHeartbeats)
    assert (command.keys, command.asked_by) == ((key(1),), SERVER)
    (line,) = (one for one in logs if one["log_level"] == "warning")
    assert (line["first_nodes"], line["node_count"]) == ([id_of(1)], 1)
    assert line["index"] == world.node(1).modify_index


async def test_heartbeats_keep_a_node_up_without_a_write(world, services, timer):
    written = world.replica.applied_index()

    for _ in range(10):
        await world.clock.step(OWN_S - 1)
        answer = await beat(services, 1)
        assert answer.outcome == Accepted(node_count=1)
        assert answer.ttl_ns == 15_000_000_000

    assert world.replica.applied_index() == written
    assert world.metrics.count("nodestate_leader_heartbeats_received_total") == 10


async def test_a_renewed_timer_counts_from_its_renewal(world, services, timer):
    await world.clock.step(5)
    await beat(services, 1)
    await world.clock.step(OWN_S - 0.01)
    assert world.down() == set()
    await world.clock.step(2 * TICK_S)
    assert world.down() == {1}


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    ("count", "low_s", "high_s"),
    [(1_000, 20, 40), (10, 10, 20), (500, 10, 20), (5_000, 100, 200)],
)
@pytest.mark.parametrize("jitter", [0.0, 0.999_999_999])
async def test_the_ttl_grows_with_the_fleet(world, count, low_s, high_s, jitter):
    world.register(*range(1, count + 1))
    world.ids.jitter_value = jitter
    services, task = await started(world)

    ttl_s = (await beat(services, 1)).ttl_ns / 1e9
    task.cancel()

    assert low_s <= ttl_s <= high_s
    assert ttl_s == pytest.approx(low_s if jitter == 0 else high_s)


@pytest.mark.slow
async def test_a_new_leader_gives_every_node_a_full_period(world):
    world.register(1, 2)
    world.register(3, status=NodeStatus.DOWN)
    services, task = await started(world)
    assert world.metrics.gauges[EXPECTED]() == 2

    for _ in range(40):
        await world.clock.step(7.7)
        await beat(services, 2)
    assert world.down() == {3}
    await world.clock.step(FAILOVER_S - 40 * 7.7 + TICK_S)
    task.cancel()

    assert world.down() == {1, 3}
    missed = world.proposed(MissHeartbeats)
    assert len(missed) == 1


@pytest.mark.slow
async def test_a_large_fleet_gets_more_than_the_failover_ttl_after_an_election():
    """At one heartbeat per second 200 nodes were given TTLs of up to 400 s."""
    world = World(config=ServerConfig(heartbeats_per_second_max=1.0))
    world.register(*range(1, 201))
    task = asyncio.create_task(world.services().run())

    await world.clock.step(410 - TICK_S)
    assert world.down() == set()
    await world.clock.step(2 * TICK_S)
    task.cancel()
    assert len(world.down()) == 200


@pytest.mark.slow
async def test_silent_nodes_are_marked_down_in_bounded_batches(world):
    count = 2 * MISSED_BATCH_MAX
    world.register(*range(1, count + 1))
    services, task = await started(world)
    world.ids.jitter_value = 0
    await start_timers(services, *range(1, count + 1))

    world.proposer.gate.clear()
    await world.clock.step(31)
    world.proposer.gate.set()
    await settle()
    task.cancel()

    assert len(world.down()) == count, "no batch waits for a tick"
    sizes = [len(one.keys) for one in world.proposed(MissHeartbeats)]
    assert max(sizes) == MISSED_BATCH_MAX


class TestStandingStill:
    async def test_a_paused_leader_process_marks_no_node_down_on_resuming(
        self, world, services, timer
    ):
        world.clock.pause(3_600.125)
        with capture_logs() as logs:
            await world.clock.step(FAILOVER_S - 2 * TICK_S)
        assert world.down() == set()
        assert world.metrics.count(STANDSTILLS) == 1
        (line,) = (one for one in logs if one["log_level"] == "warning")
        assert (line["gap_s"], line["timer_count"]) == (3_600.125, 1)

        await world.clock.step(3 * TICK_S)
        assert world.down() == {1}

    async def test_a_suspended_leader_machine_marks_no_node_down_on_waking(
        self, world, services, timer
    ):
        """Its monotonic clock stood still, the world went on."""
        await world.clock.step(OWN_S - 1)

        world.clock.set_ahead(3_600)
        await world.clock.step(FAILOVER_S - 2 * TICK_S)

        assert world.down() == set()
        assert world.metrics.count(STANDSTILLS) == 1

    async def test_heartbeats_that_waited_in_the_socket_are_in_time(
        self, world, services
    ):
        world.register(1, 2)
        await start_timers(services, 1, 2)

        world.clock.pause(3_600)
        await beat(services, 1)  # before any timer is looked at
        await world.clock.step(OWN_S + 1)

        assert world.down() == {1}
        await world.clock.step(FAILOVER_S)
        assert world.down() == {1, 2}

    async def test_a_ttl_expiry_found_before_a_leader_pause_is_not_proposed_after_it(
        self, world, services, timer
    ):
        world.proposer.errors = [NoLeaderError("gone")] * 2
        # Found, and refused twice; the third attempt comes before the next tick.
        await world.clock.step(OWN_S + 0.1)
        assert world.proposer.errors == []

        world.clock.pause(3_600)
        await world.clock.step(FAILOVER_S - 2 * TICK_S)

        assert world.down() == set()
        await world.clock.step(4 * TICK_S)
        assert world.down() == {1}

    async def test_a_short_leader_pause_does_not_count_as_a_standstill(
        self, world, services, timer
    ):
        world.clock.pause(STANDSTILL_S_MAX)
        await world.clock.step(OWN_S)

        assert world.down() == {1}
        assert world.metrics.count(STANDSTILLS) == 0

    async def test_a_leader_stall_extends_a_ttl_only_by_its_own_length(
        self, world, services, timer
    ):
        world.clock.pause(2.75)
        await world.clock.step(OWN_S - 2 * TICK_S)
        assert world.down() == set()
        await world.clock.step(2 * TICK_S)

        assert world.down() == {1}
        assert world.metrics.count(STANDSTILLS) == 1

    async def test_a_leader_that_stalls_in_every_loop_turn_still_marks_a_silent_node_down(
        self, world, services, timer
    ):
        for _ in range(round(OWN_S / TICK_S)):
            world.clock.pause(1.5)
            await world.clock.step(0)

        assert world.down() == {1}

    async def test_a_wall_clock_set_back_does_not_extend_a_ttl(
        self, world, services, timer
    ):
        world.clock.set_back(3_600)
        await world.clock.step(OWN_S + 2 * TICK_S)

        assert world.down() == {1}


class TestHeartbeatOf:
    async def test_a_heartbeat_of_an_unknown_node_is_refused_as_not_found(
        self, world, services
    ):
        answer = await beat(services, 9)

        assert answer == HeartbeatAnswer(
            Refused(RefusalCode.NOT_FOUND, "node not found"), ttl_ns=0
        )
        assert world.proposer.commands == []

    async def test_a_heartbeat_with_a_wrong_secret_is_refused_and_renews_no_ttl(
        self, world, services, timer
    ):
        await world.clock.step(OWN_S - 1)
        answer = await ask(services, heartbeat_of(1, secret_sha256=bytes(32)))
        await world.clock.step(1 + TICK_S)

        assert answer == HeartbeatAnswer(
            Refused(RefusalCode.FORBIDDEN, "node secret ID does not match"), ttl_ns=0
        )
        assert world.down() == {1}, "a stranger kept the node alive"

    async def test_a_heartbeat_makes_an_initializing_node_ready(self, world, services):
        world.register(1, status=NodeStatus.INITIALIZING)

        answer = await ask(services, replace(heartbeat_of(1), asked_by="client:1"))

        assert [one.asked_by for one in world.proposer.commands] == ["client:1"]
        assert answer.outcome.index == world.node(1).modify_index
        assert world.node(1).status is NodeStatus.READY
        assert answer.ttl_ns == 15_000_000_000

    async def test_a_ready_heartbeat_revives_a_down_node_and_starts_its_ttl(
        self, world, services
    ):
        world.register(1, status=NodeStatus.DOWN)

        answer = await beat(services, 1)

        assert world.node(1).status is NodeStatus.READY
        assert answer.ttl_ns == 15_000_000_000
        await world.clock.step(OWN_S + TICK_S)
        assert world.down() == {1}

    @pytest.mark.parametrize(
        ("before", "after"),
        [
            (NodeStatus.READY, NodeStatus.READY),
            (NodeStatus.INITIALIZING, NodeStatus.INITIALIZING),
            (NodeStatus.DOWN, NodeStatus.READY),
        ],
    )
    async def test_a_heartbeat_without_a_status_changes_only_down_to_ready(
        self, world, services, before, after
    ):
        world.register(1, status=before)

        answer = await ask(services, heartbeat_of(1, status=None))

        assert isinstance(answer, HeartbeatAnswer)
        assert world.node(1).status is after
        assert answer.ttl_ns > 0

    async def test_a_down_heartbeat_marks_the_node_down_and_stops_its_timer(
        self, world, services, timer
    ):
        answer = await ask(services, heartbeat_of(1, status=NodeStatus.DOWN))
        assert world.metrics.gauges[EXPECTED]() == 0
        await world.clock.step(FAILOVER_S + 1)

        assert isinstance(answer, HeartbeatAnswer)
        assert answer.ttl_ns == 0
        assert world.down() == {1}
        kinds = [type(command) for command in world.proposer.commands]
        assert kinds == [UpdateNodeStatus], "its timer fired all the same"

    async def test_a_repeated_down_heartbeat_is_proposed_but_leaves_the_node_unchanged(
        self, world, services
    ):
        """Nothing is written to the node; its evaluations are made once more."""
        world.register(1, status=NodeStatus.DOWN)

        answer = await ask(services, heartbeat_of(1, status=NodeStatus.DOWN))

        assert isinstance(answer, HeartbeatAnswer)
        assert isinstance(answer.outcome, Accepted)
        assert answer.outcome.node_modify_index == 0
        assert answer.ttl_ns == 0
        assert len(world.proposer.commands) == 1

    @pytest.mark.parametrize(
        ("error", "may_apply"),
        [(NoLeaderError("gone"), False), (OutcomeUnknownError("lost"), True)],
    )
    async def test_a_heartbeat_whose_status_write_fails_reports_the_error(
        self, world, services, error, may_apply
    ):
        world.register(1, status=NodeStatus.INITIALIZING)
        world.proposer.errors.append(error)

        answer = await ask(services, heartbeat_of(1))

        assert answer == NotAnswered(str(error), may_apply=may_apply)

    async def test_a_heartbeat_is_refused_if_its_node_is_purged_during_the_write(
        self, world, services, timer
    ):
        world.proposer.gate.clear()
        question = heartbeat_of(1, status=NodeStatus.INITIALIZING)
        answer = asyncio.create_task(ask(services, question))
        await settle()

        world.purge(1)
        world.proposer.gate.set()

        assert await answer == HeartbeatAnswer(
            Refused(RefusalCode.NOT_FOUND, "node not found"), ttl_ns=0
        )

    async def test_a_heartbeat_during_a_down_proposal_writes_ready_after_it(
        self, world, services, timer
    ):
        """The command that marks it down is on its way: ready must follow it."""
        world.proposer.gate.clear()
        await world.clock.step(OWN_S + TICK_S)

        answer = asyncio.create_task(ask(services, heartbeat_of(1)))
        await settle()
        world.proposer.gate.set()
        await settle()

        assert answer.done()
        assert world.down() == set()
        assert [type(command) for command in world.proposer.commands] == [
            MissHeartbeats,
            UpdateNodeStatus,
        ]

    async def test_a_node_stays_up_if_its_ttl_ends_during_its_status_write(
        self, world, services
    ):
        world.register(1, status=NodeStatus.INITIALIZING)
        await start_timers(services, 1)
        await world.clock.step(OWN_S - TICK_S)
        world.proposer.gate.clear()

        answer = asyncio.create_task(ask(services, heartbeat_of(1)))
        await settle()
        await world.clock.step(3 * TICK_S)
        world.proposer.gate.set()
        await settle()

        assert answer.result().ttl_ns > 0
        assert world.down() == set()

    async def test_a_heartbeat_after_a_down_proposal_of_unknown_outcome_writes_ready_once(
        self, world, services, timer
    ):
        """Nobody knows what became of the command: ready must follow it in the log."""
        world.proposer.errors = [OutcomeUnknownError("lost")]
        await world.clock.step(OWN_S)

        first = await beat(services, 1)
        second = await beat(services, 1)

        assert first.ttl_ns == second.ttl_ns == 15_000_000_000
        kinds = [type(command) for command in world.proposer.commands]
        assert kinds == [UpdateNodeStatus], "once is enough"

    async def test_a_late_heartbeat_keeps_a_node_up_if_the_down_proposal_failed(
        self, world, services
    ):
        world.register(1, 2)
        await start_timers(services, 1, 2)
        world.proposer.errors = [NoLeaderError("gone")]
        await world.clock.step(OWN_S)  # the first attempt fails, and pauses

        await beat(services, 1)
        await world.clock.step(1)

        assert world.down() == {2}


class TestTimersFollowTheNodes:
    async def test_a_registration_not_announced_to_the_leader_gets_a_timer(
        self, world, services
    ):
        world.register(1)

        await world.clock.step(2)
        assert world.metrics.gauges[EXPECTED]() == 1
        await world.clock.step(FAILOVER_S)

        assert world.down() == {1}

    async def test_a_restore_replaces_the_timers_with_those_of_the_restored_nodes(
        self, world, services
    ):
        world.register(1)
        steps = list(restoring(world.replica.state()))
        world.purge(1)
        world.register(2, 3)
        await world.clock.step(1)

        for step in steps:
            world.replica.apply(step)
        await world.clock.step(TICK_S)

        assert world.metrics.gauges[EXPECTED]() == 1
        await world.clock.step(FAILOVER_S)
        assert world.down() == {1}

    async def test_a_node_that_registers_right_after_being_marked_down_gets_a_timer(
        self, world, services, timer
    ):
        await world.clock.step(OWN_S)
        assert world.down() == {1}

        world.register(1)
        await world.clock.step(TICK_S)

        assert world.metrics.gauges[EXPECTED]() == 1

    async def test_a_node_that_registers_just_before_its_down_command_stays_up(
        self, world, services, timer
    ):
        world.proposer.gate.clear()
        await world.clock.step(OWN_S)
        world.register(1)
        world.proposer.gate.set()
        await settle()

        await start_timers(services, 1)
        await world.clock.step(OWN_S - TICK_S)

        assert (len(world.proposer.commands), world.down()) == (1, set())
        await world.clock.step(2 * TICK_S)
        assert world.down() == {1}

    @pytest.mark.parametrize("write_count", [1, SKIPPED_VERDICTS_MAX + 1])
    async def test_registrations_that_race_each_down_command_keep_no_dead_node_up(
        self, world, services, timer, write_count
    ):
        await world.clock.step(OWN_S - TICK_S)
        for _ in range(write_count):
            assert world.down() == set()
            world.proposer.gate.clear()
            await world.clock.step(TICK_S)
            world.register(1)
            world.proposer.gate.set()
            await settle()

        await world.clock.step(TICK_S)

        assert world.down() == {1}
        tries = min(write_count, SKIPPED_VERDICTS_MAX) + 1
        assert len(world.proposer.commands) == tries

    @pytest.mark.parametrize("change", ["register", "purge", "down", "return"])
    async def test_a_down_command_still_marks_its_other_nodes_if_one_node_changes_meanwhile(
        self, world, services, change
    ):
        world.register(1, 2)
        await start_timers(services, 1, 2)
        world.proposer.gate.clear()
        await world.clock.step(OWN_S)
        if change == "purge":
            world.purge(1)
        if change in ("down", "return"):
            world.set_status(1, NodeStatus.DOWN)
        if is_up := change in ("register", "return"):
            world.register(1)
        world.proposer.gate.set()
        await settle()

        assert 2 in world.down()
        assert world.metrics.count(MISSED) == (1 if is_up else 2)

    async def test_a_node_that_registers_right_after_going_down_is_not_marked_again(
        self, world, services, timer, monkeypatch
    ):
        propose = world.proposer.propose

        async def propose_and_register(command, **options):
            outcome = await propose(command, **options)
            world.register(1)
            return outcome

        monkeypatch.setattr(world.proposer, "propose", propose_and_register)
        await world.clock.step(OWN_S + 3 * TICK_S)

        assert (len(world.proposer.commands), world.metrics.count(MISSED)) == (1, 1)

    async def test_a_refused_down_command_is_retried_after_another_ttl(
        self, world, services, timer, monkeypatch
    ):
        async def refuse(*_, **__):
            return Refused(RefusalCode.CONFLICT, "not now")

        with monkeypatch.context() as patch:
            patch.setattr(world.proposer, "propose", refuse)
            await world.clock.step(OWN_S + TICK_S)
        assert world.down() == set()

        await world.clock.step(FAILOVER_S + OWN_S)

        assert world.down() == {1}

    async def test_a_purge_not_announced_to_the_leader_stops_the_nodes_timer(
        self, world, services
    ):
        world.register(1, 2)
        await start_timers(services, 1, 2)

        world.purge(1)
        await world.clock.step(2)

        assert world.metrics.gauges[EXPECTED]() == 1
        await world.clock.step(OWN_S)
        (command,) = world.proposer.commands
        assert isinstance(command, MissHeartbeats)
        assert len(command.keys) == 1

    async def test_a_purge_stops_a_timer_though_another_node_registers_at_once(
        self, world, services
    ):
        world.register(1, 2)
        await world.clock.step(2)

        world.purge(1)
        world.register(3)
        await world.clock.step(2)

        assert world.metrics.gauges[EXPECTED]() == 2

    async def test_a_node_registered_and_purged_between_two_passes_leaves_no_timer(
        self, world, services
    ):
        world.register(1)
        await world.clock.step(2)
        world.register(2)
        await start_timers(services, 2)

        world.purge(2)
        await world.clock.step(2)

        assert world.metrics.gauges[EXPECTED]() == 1

    async def test_a_node_purged_after_its_ttl_expired_is_not_marked_down(
        self, world, services, timer
    ):
        world.proposer.errors = [NoLeaderError("gone")]
        await world.clock.step(OWN_S)

        world.purge(1)
        await world.clock.step(10)

        assert world.proposer.commands == []

    async def test_a_node_marked_down_by_another_entry_loses_its_timer(
        self, world, services, timer
    ):
        world.set_status(1, NodeStatus.DOWN)
        await world.clock.step(OWN_S + 1)

        assert world.proposer.commands == []
        assert world.metrics.gauges[EXPECTED]() == 0

    @pytest.mark.parametrize("is_proposed", [False, True])
    async def test_a_node_whose_ttl_has_expired_gets_no_new_timer(
        self, world, services, timer, is_proposed
    ):
        if is_proposed:
            world.proposer.gate.clear()
        else:
            world.proposer.errors = [NoLeaderError("gone")] * 5
        await world.clock.step(OWN_S)

        world.register(2, status=NodeStatus.DOWN)
        await world.clock.step(1)

        assert world.metrics.gauges[EXPECTED]() == 0
        world.proposer.gate.set()
        await world.clock.step(3)
        assert world.down() == {1, 2}

    async def test_a_node_registered_as_down_or_unknown_has_no_ttl(
        self, world, services
    ):
        world.register(1)
        world.register(2, status=NodeStatus.DOWN)

        answer = await start_timers(services, 1, 2, 3)

        assert answer.ttls_ns == (15_000_000_000, 0, 0)


@pytest.mark.parametrize("error", [NoLeaderError("gone"), OutcomeUnknownError("lost")])
async def test_a_failed_proposal_is_made_again_and_logged_once(
    world, services, timer, error
):
    world.proposer.errors = [error] * 3

    with capture_logs() as first:
        await world.clock.step(OWN_S)
    with capture_logs() as later:
        await world.clock.step(2)

    assert world.down() == {1}
    assert [one["error"] for one in first if "error" in one] == [str(error)]
    assert not any("error" in one for one in later)
    assert world.metrics.counters[FAILURES].counts == {}


async def test_the_ttl_grace_and_failover_ttl_settings_are_used():
    config = ServerConfig(
        heartbeat_ttl_s_min=2.0, heartbeat_grace_s=1.0, failover_heartbeat_ttl_s=5.0
    )
    world = World(config=config)
    world.register(1, 2)
    services, task = await started(world)

    assert (await beat(services, 1)).ttl_ns == 3_000_000_000
    await world.clock.step(4.25)
    assert world.down() == {1}
    await world.clock.step(2)
    task.cancel()
    assert world.down() == {1, 2}


async def test_a_heartbeat_of_a_down_node_creates_evaluations_for_system_jobs(
    world, services
):
    world.register(1, status=NodeStatus.DOWN)
    world.replica.state().put(State.jobs, SYSTEM_JOB)

    answer = await beat(services, 1)

    assert isinstance(answer.outcome, Accepted)
    assert len(answer.outcome.eval_ids) == 1
    assert answer.outcome.eval_create_index > 0
    assert answer.ttl_ns > 0


@pytest.mark.parametrize(
    ("rate", "base"),
    [(0.0, 10.0), (-1.0, 10.0), (1 / 86_400, 10.0), (2 / 86_400, 4_320_000.0)],
)
def test_a_heartbeat_rate_of_one_a_day_or_less_does_not_scale_the_ttl(rate, base):
    rules = HeartbeatRules(10.0, rate, grace_s=10.0, failover_ttl_s=300.0)

    assert base_ttl_s(100, rules) == pytest.approx(base)


async def test_a_disconnected_heartbeat_counts_as_a_missed_heartbeat(
    world, services, timer
):
    wrong = heartbeat_of(1, status=NodeStatus.DISCONNECTED, secret_sha256=bytes(32))
    assert isinstance((await ask(services, wrong)).outcome, Refused)
    await world.clock.step(2 * TICK_S)
    assert world.down() == set()

    answer = await ask(services, heartbeat_of(1, status=NodeStatus.DISCONNECTED))
    await world.clock.step(2 * TICK_S)

    assert answer == HeartbeatAnswer(Accepted(node_count=1), ttl_ns=0)
    assert world.down() == {1}
    assert world.node(1).events[-1].message == "Node heartbeat missed"


async def test_a_nodes_status_updated_at_comes_from_the_leaders_clock(
    world, services, timer
):
    await ask(services, heartbeat_of(1, status=NodeStatus.DOWN))

    assert world.node(1).status is NodeStatus.DOWN
    assert world.node(1).status_updated_at == world.clock.now_ns() // 10**9


async def twins_among(services, turns, receipts):
    """Return the agents that are told of a twin; a capital's answer does not arrive.

    Agent `z` is of node 2, and all others are of node 1.
    """
    told = set()
    for turn in turns:
        receipt = receipts.get(turn.lower(), "")
        question = replace(heartbeat_of(2 if turn == "z" else 1), receipt=receipt)
        answer = await ask(services, question)
        receipts[turn] = answer.receipt
        told |= {turn} if answer.has_twin else set()
    return "".join(sorted(told))


@pytest.mark.parametrize(
    ("turns", "told"),
    [
        ("aaababab", "ab"),
        ("abcabcabc", "abc"),
        ("aaabbbccc", ""),
        ("aaabAbAbAbAb", ""),
        ("bAbAbAb", ""),
        ("AaAaAAa", ""),
    ],
)
async def test_twin_agents_of_a_node_are_detected_but_not_restarts_or_late_heartbeats(
    services, timer, turns, told
):
    assert await twins_among(services, turns, {}) == told


async def test_the_agents_of_two_nodes_are_no_twins(world, services, timer):
    world.register(2)

    assert not await twins_among(services, "azazazaz", {})
    await world.clock.step(2)
    assert world.metrics.counters[FAILURES].counts == {}


async def test_a_heartbeat_receipt_of_an_earlier_term_proves_no_twin_agent(
    world, services, timer
):
    receipts = {}
    await twins_among(services, "a" * 9, receipts)
    world.leadership.lose()
    await world.clock.step(1)
    world.leadership.gain()
    await settle()

    assert not await twins_among(services, "AbbAbAb", receipts)


@pytest.mark.parametrize("receipt", ["7:1:999", "x", ":" * 9])
async def test_a_foreign_or_malformed_heartbeat_receipt_proves_no_twin_agent(
    services, timer, receipt
):
    assert not await twins_among(services, "AbbAbAb", {"a": receipt})


@pytest.mark.parametrize("is_down", [False, True])
async def test_a_heartbeat_with_unless_down_does_not_revive_a_down_node(
    world, services, timer, is_down
):
    await world.clock.step(OWN_S + 1 if is_down else 1)

    answer = await ask(services, replace(heartbeat_of(1), unless_down=True))

    assert (answer.ttl_ns == 0, world.down() == {1}) == (is_down, is_down)
    assert not world.proposed(UpdateNodeStatus)


@pytest.mark.parametrize("is_marked", [False, True])
async def test_a_heartbeat_with_unless_down_makes_a_node_ready_unless_it_is_being_marked_down(
    world, services, timer, is_marked
):
    await ask(services, heartbeat_of(1, status=NodeStatus.INITIALIZING))
    if is_marked:
        services._heartbeats._proposed[key(1)] = None

    answer = await ask(services, replace(heartbeat_of(1), unless_down=True))

    assert (answer.ttl_ns == 0) == is_marked
    assert (world.node(1).status is NodeStatus.READY) != is_marked
