"""The timers of external nodes follow the state, and never mark a node down that was heard."""

import pytest
from msgspec import UNSET

from nodestate.config.settings import ServerConfig
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.model.command import (
    MissExternalHeartbeats,
    RegisterNodes,
    Registration,
    ReportExternalNodes,
)
from nodestate.model.node import Node, NodeStatus
from nodestate.model.outcome import HearExternal, NotAnswered
from nodestate.server.leader import external_heartbeats
from nodestate.server.leader.timers import TICK_S, NodeTimers
from tests.build import id_of, key
from tests.fakes import settle
from tests.fsm.saving import restoring
from tests.server.leader.worlds import World, ask

TTL_S = 5
FAILURES = "nodestate_leader_failures_total"


@pytest.fixture
def world():
    return World(ServerConfig())


@pytest.fixture(autouse=True)
async def first_node(world, services):
    register(world, 1)
    await settle()


def register(world, number, ttl_s=TTL_S, **fields):
    ttl = ttl_s * 10**9 or UNSET
    node = Node(
        id=id_of(number),
        name=f"n{number}",
        status=NodeStatus.READY,
        external=True,
        ttl=ttl,
        **fields,
    )
    registrations = (Registration(key(number), node, b""),)
    world.replica.apply(
        RegisterNodes(at_ns=1, registrations=registrations, seed=bytes(16))
    )


async def hear(services):
    return await ask(services, HearExternal((key(1),)))


async def assert_down_after(world, seconds):
    await world.clock.step(seconds - TICK_S)
    assert world.down() == set()
    await world.clock.step(3 * TICK_S)
    assert world.down() == {1}


async def test_only_a_node_with_a_ttl_goes_down(world):
    register(world, 2, ttl_s=0)

    await assert_down_after(world, TTL_S)

    assert world.node(1).events[-1].message == "Node heartbeat missed"
    assert world.metrics.count("nodestate_leader_heartbeats_missed_total") == 0


async def test_heartbeats_keep_a_node_up_without_a_write(world, services):
    for _ in range(3):
        await world.clock.step(TTL_S - 1)
        assert (await hear(services)).down == ()

    assert world.proposer.commands == []
    assert world.metrics.count("nodestate_leader_heartbeats_received_total") == 0
    await assert_down_after(world, TTL_S)


@pytest.mark.parametrize("ttl_s", [3, TTL_S, 8])
async def test_a_registration_is_no_heartbeat_whatever_its_ttl(world, ttl_s):
    await world.clock.step(2)
    register(world, 1, ttl_s, meta={"a": "b"})

    await assert_down_after(world, ttl_s - 2)


@pytest.mark.parametrize("how", ["no ttl", "purge"])
async def test_a_timer_stops_with_a_purge_or_zero_ttl_and_restarts_on_registration(
    world, how
):
    if how == "purge":
        world.purge(1)
    else:
        register(world, 1, ttl_s=0)
    await world.clock.step(2 * TTL_S)
    assert world.proposer.commands == []

    register(world, 1)

    await assert_down_after(world, TTL_S)


async def test_an_external_node_that_returns_from_down_gets_a_full_ttl(world, services):
    await world.clock.step(2 * TTL_S)
    assert (await hear(services)).down == (key(1),)

    world.replica.apply(ReportExternalNodes(at_ns=1, keys=(key(1),)))

    await assert_down_after(world, TTL_S)


async def test_a_new_leader_gives_an_external_node_a_full_ttl(world):
    listener_count = len(world.replica.state().on_change)
    await world.clock.step(TTL_S - 1)
    world.leadership.lose()
    await settle()
    world.leadership.gain()
    await settle()

    await assert_down_after(world, TTL_S)
    assert len(world.replica.state().on_change) == listener_count


async def test_a_restored_node_gets_a_timer(world):
    commands = restoring(world.replica.state())
    world.purge(1)
    await world.clock.step(TTL_S - 1)
    for command in commands:
        world.replica.apply(command)

    await assert_down_after(world, TTL_S)


@pytest.mark.parametrize("pause_s", [3.5, 600])
async def test_a_leader_pause_extends_an_external_nodes_ttl_only_by_the_length_of_the_pause(
    world, pause_s
):
    for _ in range(2):
        await world.clock.step(1.5)
        world.clock.pause(pause_s)

    await assert_down_after(
        world, TTL_S - 3 - 2 * TICK_S
    )  # a standstill counts as a tick


async def test_a_heartbeat_after_a_leader_pause_begins_a_ttl_of_the_usual_length(
    world, services
):
    world.clock.pause(600)
    await hear(services)

    await assert_down_after(world, TTL_S)


async def test_a_heartbeat_needs_a_write_while_its_node_is_being_marked_down(
    world, services
):
    world.proposer.gate.clear()
    await world.clock.step(TTL_S + 1)

    assert world.down() == set()
    assert (await hear(services)).down == (key(1),)


@pytest.mark.parametrize("how", ["longer ttl", "new node"])
async def test_a_new_ttl_or_registration_voids_a_pending_down_command(world, how):
    world.proposer.gate.clear()
    await world.clock.step(TTL_S + 1)
    if how == "new node":
        world.purge(1)
        register(world, 1)
    else:
        register(world, 1, 2 * TTL_S + 1)
    world.proposer.gate.set()

    await assert_down_after(world, TTL_S)


@pytest.mark.parametrize("error", [NoLeaderError, OutcomeUnknownError])
async def test_a_failed_write_that_marks_an_external_node_down_is_retried(world, error):
    world.proposer.errors.append(error("busy"))

    await world.clock.step(TTL_S + 1)

    assert world.down() == {1}


async def test_heartbeats_need_a_write_only_while_a_down_commands_outcome_is_unknown(
    world, services
):
    world.proposer.errors += [OutcomeUnknownError("slow")] * 20
    await world.clock.step(TTL_S + TICK_S)
    assert (await hear(services)).down == (key(1),)

    world.proposer.errors.clear()
    await world.clock.step(2)

    assert (await hear(services)).down == ()


async def test_a_leader_without_a_majority_answers_no_external_heartbeat(
    world, services
):
    world.replica.read_errors.append(NoLeaderError("deposed"))

    assert isinstance(await hear(services), NotAnswered)


async def test_many_nodes_go_down_in_batches(world, monkeypatch):
    monkeypatch.setattr(external_heartbeats, "NODES_PER_PASS_MAX", 2)
    for number in range(2, 6):
        register(world, number)

    await world.clock.step(TTL_S + TICK_S)

    assert [len(x.nodes) for x in world.proposed(MissExternalHeartbeats)] == [2, 2, 1]


async def test_an_error_in_marking_one_node_down_is_retried_and_delays_no_other_node(
    world, monkeypatch
):
    propose = world.proposer.propose

    async def checked(command, **options):
        if key(1) in getattr(command, "nodes", ()):
            raise ZeroDivisionError
        return await propose(command, **options)

    register(world, 2)
    with monkeypatch.context() as patch:
        patch.setattr(world.proposer, "propose", checked)
        await world.clock.step(TTL_S + 1)
    assert world.down() == {2}

    await world.clock.step(10)
    assert world.down() == {1, 2}


@pytest.mark.parametrize("old_ttl_s", [0, 60])
async def test_an_error_in_a_timer_fails_no_entry_and_restarts_the_ttls(
    world, monkeypatch, old_ttl_s
):
    register(world, 1, old_ttl_s)
    await world.clock.step(2 * TTL_S)

    with monkeypatch.context() as patch:
        patch.setattr(NodeTimers, "start", lambda *_: 1 / 0)
        register(world, 1)

    await assert_down_after(world, TTL_S)
    assert world.metrics.count(FAILURES, "external_heartbeats") == 1


async def test_a_heartbeat_of_a_purged_node_needs_no_write(world, services):
    world.purge(1)

    assert (await hear(services)).down == ()


async def test_a_restore_forgets_earlier_heartbeats(world):
    await world.clock.step(TTL_S - 1)
    for command in restoring(world.replica.state()):
        world.replica.apply(command)

    await assert_down_after(world, TTL_S)
