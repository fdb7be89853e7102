"""Tests how the leader aborts stalled restores, raises the state version and expires
idempotency keys.
"""

from hashlib import sha256

import pytest
from structlog.testing import capture_logs

from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm import requests
from nodestate.fsm.snapshot import encode_pieces
from nodestate.model.command import (
    SERVER,
    AbandonRestore,
    AddRestorePiece,
    BeginRestore,
    CollectGarbage,
    RaiseVersion,
)
from nodestate.model.encoding import MSGPACK
from nodestate.model.outcome import (
    Accepted,
    IdempotencyKey,
    ReadTroubles,
    TroublesAnswer,
)
from nodestate.model.versions import LATEST_VERSION, OLDEST_LIVE_VERSION
from nodestate.server.calls.caller import VERSION_S_MAX
from nodestate.server.leader import housekeeping
from nodestate.server.leader.housekeeping import (
    LOOK_S,
    LOOK_S_MAX,
    LOOK_S_MIN,
    SILENT_LOOKS_MAX,
)
from nodestate.server.leader.services import NOT_LEADER
from tests.build import set_version
from tests.fsm.entries import register
from tests.fsm.states import full_state

SILENCE_S = SILENT_LOOKS_MAX * LOOK_S
PROPOSE_TIMEOUT_S_MAX = 60.0


def begin(world, byte_count=1000):
    command = BeginRestore(
        at_ns=world.clock.now_ns(),
        restore_id="r",
        byte_count=byte_count,
        sha256=sha256().digest(),
    )
    assert isinstance(world.replica.apply(command), Accepted)


async def test_a_stalled_restore_is_abandoned(world, services):
    begin(world)

    await world.clock.step(SILENCE_S)
    assert world.replica.state().is_restoring
    await world.clock.step(LOOK_S)

    assert not world.replica.state().is_restoring
    (entry,) = world.proposed(AbandonRestore)
    assert (entry.asked_by, entry.restore_id) == (SERVER, "r")


@pytest.mark.slow
async def test_a_slow_restore_that_makes_progress_is_not_abandoned(world, services):
    pieces = [piece for piece in encode_pieces(full_state()) if piece]
    begin(world, sum(map(len, pieces)))

    for number, piece in enumerate(pieces):
        await world.clock.step(PROPOSE_TIMEOUT_S_MAX)
        command = AddRestorePiece(
            at_ns=world.clock.now_ns(), restore_id="r", number=number, piece=piece
        )
        assert isinstance(world.replica.apply(command), Accepted)

    assert len(pieces) * PROPOSE_TIMEOUT_S_MAX > 2 * SILENCE_S
    assert world.proposed(AbandonRestore) == []


async def test_a_new_leader_restarts_the_timeout_of_a_stalled_restore(world, services):
    begin(world)
    await world.clock.step(SILENCE_S)

    world.leadership.gain()
    await world.clock.step(SILENCE_S)
    assert world.replica.state().is_restoring

    await world.clock.step(LOOK_S)
    assert not world.replica.state().is_restoring


async def test_a_leader_pause_does_not_count_towards_the_restore_timeout(
    world, services
):
    begin(world)
    await world.clock.step(LOOK_S)

    world.clock.pause(10 * SILENCE_S)
    await world.clock.step(LOOK_S)

    assert world.replica.state().is_restoring


@pytest.mark.parametrize(
    "error", [NoLeaderError("no leader"), OutcomeUnknownError("unknown")]
)
async def test_a_failed_abandonment_is_tried_again(world, services, error):
    begin(world)
    world.proposer.errors.append(error)

    await world.clock.step(SILENCE_S + LOOK_S)
    assert world.replica.state().is_restoring

    await world.clock.step(LOOK_S)
    assert not world.replica.state().is_restoring


# The state's version


@pytest.fixture
def next_release(monkeypatch):
    """Let the leader know one version more than the live state has."""
    monkeypatch.setattr(housekeeping, "LATEST_VERSION", LATEST_VERSION + 1)


async def test_an_old_state_is_raised_without_waiting_for_absent_members(
    world, services
):
    set_version(world.replica.state(), 3)

    await world.clock.step(LOOK_S_MAX)

    assert [one.version for one in world.proposed(RaiseVersion)] == [
        OLDEST_LIVE_VERSION
    ]


async def test_a_live_state_is_raised_only_once_the_last_member_has_upgraded(
    world, services, next_release
):
    world.known_version = LATEST_VERSION
    for _ in range(20):
        await world.clock.step(VERSION_S_MAX)
    assert world.proposed(RaiseVersion) == []

    world.known_version = LATEST_VERSION + 1
    await world.clock.step(VERSION_S_MAX / 2)

    assert world.replica.state().version == LATEST_VERSION + 1


async def test_the_services_log_their_stop_at_a_restore_and_their_start_at_the_raise(
    world, services
):
    world.proposer.gate.clear()
    with capture_logs() as logs:
        set_version(world.replica.state(), 3)
        world.replica.watch.wake_all()  # as a restore does
        await world.clock.step(1)
        assert [one["event"] for one in logs] == ["leader services stopped"]

        world.proposer.gate.set()
        await world.clock.step(0)

    told = [one["event"] for one in logs if "leader services" in one["event"]]
    assert told == ["leader services stopped", "leader services started"]


async def test_the_services_wait_while_a_restored_state_is_old(world, services):
    question = MSGPACK.encode(ReadTroubles())
    world.proposer.gate.clear()
    set_version(world.replica.state(), 3)
    world.replica.watch.wake_all()  # as a restore does
    await world.clock.step(1)
    assert NOT_LEADER.encode() in await services.answer(question)

    world.proposer.gate.set()
    await world.clock.step(0)

    assert await services.answer(question) == MSGPACK.encode(TroublesAnswer(()))


async def test_the_state_version_is_raised_once_all_members_support_it(world, services):
    set_version(world.replica.state(), 3)
    world.known_version = LATEST_VERSION + 1  # all others are of a later release

    await world.clock.step(LOOK_S_MIN)
    await world.clock.step(2 * LOOK_S_MAX)

    (entry,) = world.proposed(RaiseVersion)
    assert (entry.asked_by, entry.version) == (SERVER, LATEST_VERSION)
    assert world.replica.state().version == LATEST_VERSION


async def test_the_state_version_is_raised_again_after_restoring_an_older_state(
    world, services
):
    set_version(world.replica.state(), 3)
    world.known_version = LATEST_VERSION
    await world.clock.step(LOOK_S_MAX)

    world.replica.state().settings.clear()
    world.replica.watch.wake_all()
    await world.clock.step(0)

    assert len(world.proposed(RaiseVersion)) == 2
    assert world.replica.state().version == LATEST_VERSION


async def test_a_failed_raise_of_the_state_version_is_retried(world, services):
    set_version(world.replica.state(), 3)
    world.known_version = LATEST_VERSION
    world.proposer.errors.append(NoLeaderError("no leader"))
    await world.clock.step(LOOK_S_MIN)
    assert world.replica.state().version == 3

    await world.clock.step(2 * LOOK_S_MIN)

    assert world.replica.state().version == LATEST_VERSION


# Idempotency keys


WRITE = register()
KEY = IdempotencyKey("k", b"")


async def pass_hours(world, count):
    for _ in range(count):
        world.clock.pause(3600)
        await world.clock.step(0.1)


@pytest.mark.slow
async def test_an_idempotency_key_lasts_a_day_whatever_the_wall_clock_says(
    world, services
):
    state, index = world.replica.state(), world.replica.apply(WRITE).index
    requests.evolve_key_used(state, KEY, WRITE, Accepted(), index)

    world.clock.set_ahead(10 * 86_400)
    await pass_hours(world, 24)
    assert requests.decide_key(state, KEY, WRITE).is_replayed

    await pass_hours(world, 4)
    assert requests.decide_key(state, KEY, WRITE) is None
    assert len(world.proposed(CollectGarbage)) == 1
