"""Tests that the leader's services run while this server leads, and stop as soon as it does not."""

import asyncio
from itertools import pairwise

import pytest
import structlog

from nodestate.errors import JournalError, NoLeaderError, RequestError
from nodestate.model.command import MissHeartbeats, RegisterJob
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import (
    Accepted,
    NotAnswered,
    ReadResetFile,
    ResetFileAnswer,
    StartTimers,
)
from nodestate.server.leader.guard import SERVICE_FAILED
from nodestate.server.leader.housekeeping import (
    RESET_FILE,
    no_file,
    parse_reset_index,
    read_reset_file,
)
from nodestate.server.leader.services import NOT_LEADER
from nodestate.server.leader.term import PAUSE_S_MAX, PAUSE_S_MIN, LeaderService
from tests.fakes import FakeLeadership, settle
from tests.planning.works import job
from tests.server.leader.worlds import World, ask, beat, heartbeat_of, key_of, started

EXPECTED = "nodestate_leader_heartbeats_expected"


SERVICES = {
    "timers",
    "heartbeats",
    "drainer",
    "deployments",
    "garbage",
    "tokens",
    "keys",
    "restores",
    "version",
    "worker",
    "statuses",
    "scheduler",
}


def service_tasks():
    return {
        task.get_name().partition("-")[0]
        for task in asyncio.all_tasks()
        if task.get_name().partition("-")[0] in SERVICES
    }


@pytest.fixture
def follower():
    return World(leadership=FakeLeadership(is_leader=False))


async def test_a_follower_runs_no_leader_service_and_answers_no_heartbeat(follower):
    follower.register(1)
    services, task = await started(follower)

    assert service_tasks() == set()
    for question in (heartbeat_of(1), StartTimers((key_of(1),), index=0)):
        answer = await ask(services, question)
        assert answer == NotAnswered(NOT_LEADER, may_apply=False)
    await follower.clock.step(10_000)
    task.cancel()

    assert follower.down() == set()


async def test_services_start_only_once_the_leader_is_ready(follower):
    _, task = await started(follower)

    follower.leadership.gain(is_ready=False)
    await settle()
    assert service_tasks() == set()
    follower.leadership.make_ready()
    await settle()
    assert service_tasks() == SERVICES
    task.cancel()


async def test_services_and_timers_stop_and_start_with_leadership(world, services):
    world.register(1, 2)
    await world.clock.step(2)
    assert world.metrics.gauges[EXPECTED]() == 2

    world.leadership.lose()
    await settle()
    assert service_tasks() == set()
    assert world.metrics.gauges[EXPECTED]() == 0

    world.leadership.gain()
    await settle()
    assert service_tasks() == SERVICES
    assert world.metrics.gauges[EXPECTED]() == 2


@pytest.mark.slow
async def test_a_second_term_in_a_row_drops_the_timers_of_the_first(world, services):
    """Whatever happened between the terms, the timers of the first mean nothing."""
    world.register(1)
    await beat(services, 1)
    await world.clock.step(20)

    world.leadership.gain()
    await world.clock.step(20)

    assert world.down() == set()
    await world.clock.step(300)
    assert world.down() == {1}, "the services of the first term went on"


async def test_heartbeats_are_refused_as_soon_as_leadership_is_lost(world, services):
    world.register(1)

    world.leadership.lose()  # the services have had no time to notice

    answer = await ask(services, heartbeat_of(1))
    assert answer == NotAnswered(NOT_LEADER, may_apply=False)


async def test_losing_leadership_cancels_a_proposal_in_flight(world, services):
    world.register(1)
    await beat(services, 1)
    world.proposer.gate.clear()
    await world.clock.step(30)

    world.leadership.lose()
    await settle()
    assert service_tasks() == set()
    world.proposer.gate.set()
    await settle()

    assert world.down() == set()


async def test_a_heartbeat_on_its_way_when_leadership_ends_is_answered(world, services):
    world.register(1, status=NodeStatus.DOWN)
    world.proposer.gate.clear()
    asked = asyncio.create_task(ask(services, heartbeat_of(1)))
    await settle()

    world.leadership.lose()
    world.proposer.gate.set()
    answer = await asked

    assert isinstance(answer, NotAnswered)
    assert not answer.may_apply
    assert world.down() == {1}


async def test_a_malformed_request_to_the_leader_is_refused(world, services):
    for question in (b"", b"\xc1", b"\x80", b"\x81\xa4type\xa1x"):
        from_services = await services.answer(question)
        assert b"no such question" in from_services


async def test_cancelling_leaves_no_task_behind(world):
    _, task = await started(world)
    assert service_tasks() == SERVICES

    task.cancel()
    await asyncio.gather(task, return_exceptions=True)

    assert task.cancelled()
    assert service_tasks() == set()


@pytest.mark.slow
async def test_a_failing_service_restarts_and_does_not_stop_the_server(world):
    """What it fails over is in the state, and would end each new leader too."""
    _, task = await started(world)
    world.register(1)
    world.proposer.errors = [ZeroDivisionError("a defect"), RequestError("too large")]

    with structlog.testing.capture_logs() as logs:
        await world.clock.step(400)

    failures = [one["service"] for one in logs if one["event"] == SERVICE_FAILED]
    # The second error meets the entry that says why the node was set aside.
    assert failures == ["suspicion", "statuses"]
    assert not task.done()
    assert service_tasks() == SERVICES
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_evaluations_are_processed_only_while_this_server_leads(follower):
    """Whoever leads takes up what it finds, and shows how much there is."""
    open_gauge = "nodestate_leader_evaluations_open"
    blocked_gauge = "nodestate_leader_evaluations_blocked"
    _, task = await started(follower)
    command = RegisterJob(at_ns=follower.clock.now_ns(), job=job(), seed=bytes(16))
    follower.replica.apply(command)
    await follower.clock.step(1)
    (evaluation,) = follower.replica.state().evaluations.values()
    assert evaluation.status == "pending"

    follower.leadership.gain()
    await follower.clock.step(1)

    statuses = [one.status for one in follower.replica.state().evaluations.values()]
    assert statuses == ["complete", "blocked"]
    assert follower.metrics.gauges[open_gauge]() == 0
    assert follower.metrics.gauges[blocked_gauge]() == 1
    follower.leadership.lose()
    await settle()
    assert follower.metrics.gauges[blocked_gauge]() == 0
    task.cancel()


async def test_only_the_leader_answers_a_read_of_the_acl_reset_file(world, services):
    assert await ask(services, ReadResetFile()) == ResetFileAnswer(0)

    world.leadership.lose()

    assert isinstance(await ask(services, ReadResetFile()), NotAnswered)


# Terms


def missed(world):
    return MissHeartbeats(at_ns=1, keys=(key_of(1),), seed=bytes(16))


async def test_a_proposal_from_an_earlier_term_is_refused(world):
    term = world.term()

    assert isinstance(await term.propose(missed(world)), Accepted)
    world.leadership.gain()

    with pytest.raises(NoLeaderError):
        await term.propose(missed(world))


@pytest.mark.parametrize(
    ("failure_count", "pause_s"),
    [(1, PAUSE_S_MIN), (2, 0.2), (3, 0.4), (7, PAUSE_S_MAX), (10_000, PAUSE_S_MAX)],
)
async def test_the_back_off_grows_up_to_a_bound(world, failure_count, pause_s):
    world.ids.jitter_value = 0.999_999
    task = asyncio.create_task(world.term().pause(failure_count))
    await settle()

    await world.clock.step(pause_s * 0.99)
    assert not task.done()
    await world.clock.step(pause_s * 0.01)
    assert task.done()


async def test_jitter_shortens_a_back_off_by_at_most_half(world):
    world.ids.jitter_value = 0.0
    task = asyncio.create_task(world.term().pause(1))

    await world.clock.step(PAUSE_S_MIN / 2 * 0.99)
    assert not task.done()
    await world.clock.step(PAUSE_S_MIN)
    assert task.done()


async def test_a_pass_that_succeeds_resets_the_back_off(world):
    rests_s, looked_s = [None, None, 0, None, 99], []

    class Stalling(LeaderService):
        name = "stalling"

        async def look(self):
            looked_s.append(world.clock.monotonic_s())
            return rests_s.pop(0)

    task = asyncio.create_task(Stalling(world.term()).run())
    await world.clock.step(PAUSE_S_MAX)
    task.cancel()

    first, second, _, after_success = (b - a for a, b in pairwise(looked_s))
    assert [second, after_success] == pytest.approx([2 * first, first])


# The reset file


@pytest.mark.parametrize(
    ("content", "index"),
    [
        (b"52", 52),
        (b" 52\r\n", 52),
        (None, 0),
        (b"", 0),
        (b"-52", 0),
        (b"5 2", 0),
        (b"0x34", 0),
        ("٥٢".encode(), 0),
        (b"\xff", 0),
        (b"1" * 20, int("1" * 20)),
        (b"1" * 21, 0),
        (b"1" * 1_000_000, 0),
    ],
)
def test_only_a_decimal_number_is_a_valid_acl_reset_index(content, index):
    assert parse_reset_index(content) == index


def test_the_acl_reset_file_is_read_on_each_request():
    files = {RESET_FILE: b"1\n"}

    assert read_reset_file(files.get) == ResetFileAnswer(1)

    files[RESET_FILE] = b"2\n"

    assert read_reset_file(files.get) == ResetFileAnswer(2)


def test_an_unreadable_acl_reset_file_requests_no_reset():
    def fail(name):
        raise JournalError(f"{name}: is a directory")

    assert read_reset_file(fail) == ResetFileAnswer(0)
    assert read_reset_file(no_file) == ResetFileAnswer(0)
