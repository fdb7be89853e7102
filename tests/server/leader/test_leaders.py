"""Tests changes of the leader while jobs change, nodes drain and fail, and log entries get lost.

The services run as on a server, and the invariants of jobs and allocations are checked after each
entry. A second replica applies the same entries as they come out of the log.
"""

import asyncio

import pytest
from hypothesis import given, settings, strategies as st

from nodestate.config.settings import ServerConfig
from nodestate.errors import OutcomeUnknownError
from nodestate.fsm import machine
from nodestate.server.leader import heartbeats, services as leader_services
from nodestate.server.leader.scheduler import Scheduler
from tests.build import new_state
from tests.fakes import FakeLeadership, FakeProposer, FakeReplica, settle
from tests.fsm.images import decode_state, encode_state, table_digests
from tests.fsm.invariants import as_stored
from tests.planning.invariants import Before, check_rest
from tests.planning.test_invariants import (
    KINDS,
    NODES,
    Watched,
    happenings,
    home,
    key,
    registering,
)
from tests.server.leader.test_services import SERVICES, service_tasks
from tests.server.leader.worlds import World

# Nobody beats here: nodes go down and come back as the history says. What is over goes
# while the history is still going on.
CONFIG = ServerConfig(
    heartbeat_ttl_s_min=86_400,
    failover_heartbeat_ttl_s=86_400,
    gc_interval_s=40,
    gc_evaluations_after_s=60,
    gc_batch_evaluations_after_s=90,
    gc_jobs_after_s=120,
    gc_nodes_after_s=100_000,
)
TIMERS_LOOKED_AT_S = 300.0
STEP_S_MAX = 30.0
"""Far below what an evaluation may take before it is delivered again."""
TURNS_OF_WORK = 6


class WatchedReplica(FakeReplica):
    """Every entry is held to the invariants, and applied by another replica too."""

    def __init__(self):
        super().__init__()
        self.other = new_state()
        self.broken = []

    def apply(self, command, request=None):
        before = Before(self.state())
        outcome = super().apply(command, request)
        try:
            before.check(self.state(), command)
        except AssertionError as error:
            # Whoever proposed it takes this for a failure, and tries again.
            self.broken.append(error)
        (stored,) = as_stored([command])
        machine.apply(self.other, self.applied_index(), stored, request)
        return outcome

    def restart_other(self):
        """Have the other replica go on from a snapshot of what it is."""
        self.other = decode_state(encode_state(self.other))

    def check_all(self):
        """Assert that no entry broke a rule, and that the same entries gave the same state."""
        for error in self.broken:
            raise error
        assert table_digests(self.other) == table_digests(self.state())


class UnsureProposer(FakeProposer):
    """Some of what it proposes is lost, and some is applied though nobody is told."""

    def __init__(self, replica, leadership):
        super().__init__(replica, leadership)
        self.fates = []

    async def propose_as_leader(self, command, *, term, deadline_s):
        await asyncio.sleep(0)
        fate = self.fates.pop() if self.fates else "applied"
        if fate == "lost":
            raise OutcomeUnknownError("lost")
        outcome = await super().propose_as_leader(
            command, term=term, deadline_s=deadline_s
        )
        if fate == "unknown":
            raise OutcomeUnknownError("applied, but who knows")
        return outcome


BROKEN = []
"""Jobs of which two evaluations were looked at at a time."""


class OneAtATime(Scheduler):
    """A scheduler that adds a job to `BROKEN` if it processes two of its evaluations at once."""

    def __init__(self, *args):
        super().__init__(*args)
        self._looked_at = set()

    async def _schedule(self, stored, delivery):
        if stored.job_key in self._looked_at:
            BROKEN.append(stored.job_key)
        self._looked_at.add(stored.job_key)
        try:
            return await super()._schedule(stored, delivery)
        finally:
            self._looked_at.discard(stored.job_key)


class Realm(Watched):
    """What clients and agents do, over a log that has a leader, sooner or later."""

    def __init__(self):
        replica, leadership = WatchedReplica(), FakeLeadership(is_leader=False)
        world = World(config=CONFIG, replica=replica, leadership=leadership)
        super().__init__(state=replica.state(), now_ns=world.clock.now_ns())
        world.proposer = self.proposer = UnsureProposer(replica, leadership)
        self.world = world
        self.replica = replica

    def apply(self, command):
        outcome = self.replica.apply(command)
        self.index = self.replica.applied_index()
        return outcome

    async def change_leader(self, *, is_gap):
        """Cut the leader off, and have another one begin at once, or a little later."""
        leadership = self.world.leadership
        if is_gap:
            leadership.lose()
            await self.pass_time(1)
            assert service_tasks() == set()
        leadership.gain()
        await self.pass_time(0)
        assert service_tasks() == SERVICES

    async def pass_time(self, seconds):
        """Let time pass, but for nobody who has something to do: that takes no time."""
        left_s = seconds
        while True:
            for _ in range(TURNS_OF_WORK):
                await settle()
            step_s = min(left_s, STEP_S_MAX)
            await self.world.clock.step(step_s)
            self.now_ns = self.world.clock.now_ns()
            left_s -= step_s
            if left_s <= 0:
                return

    async def rest_under_leaders(self):
        """Let leader and agents go on until nothing is left to do."""
        for _ in range(30):
            await self.pass_time(120)
            self.obey()
        await self.pass_time(600)


events = st.one_of(
    st.tuples(st.just("happens"), happenings),
    st.tuples(st.just("happens"), happenings),
    st.tuples(st.just("lives"), st.sampled_from([0, 1, 30])),
    st.tuples(
        st.just("fates"), st.lists(st.sampled_from(["lost", "unknown", "applied"]))
    ),
    st.tuples(st.just("changes"), st.booleans()),
    st.just(("restarts", None)),
)


async def happen(realm, event):
    what, value = event
    match what:
        case "happens":
            step = value
            step(realm)
        case "fates":
            realm.proposer.fates = list(value)
        case "changes":
            await realm.change_leader(is_gap=value)
        case "restarts":
            realm.replica.restart_other()
        case "lives":
            await realm.pass_time(value)
        case _:
            raise AssertionError(what)
    await realm.pass_time(0)


async def play(history):
    BROKEN.clear()
    realm = Realm()
    task = asyncio.create_task(realm.world.services().run())
    realm.add(*[home(number) for number in NODES])
    for id_ in KINDS:
        registering(id_, 3, is_changed=False)(realm)
    try:
        await realm.change_leader(is_gap=False)
        for event in history:
            await happen(realm, event)
        await end_well(realm)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    assert task.cancelled(), "a service failed"


async def end_well(realm):
    """With room, agents and leaders that are left alone, all comes to rest."""
    realm.proposer.fates = []
    # Batch work ends by itself only if somebody ends it, and a drain without a deadline
    # waits for it for ever.
    if key("bat") in realm.state.jobs:
        realm.deregister(key("bat"))
    realm.add(*[home(number, cpu=10_000) for number in range(10, 14)])
    await realm.change_leader(is_gap=True)
    await realm.rest_under_leaders()
    # Who leads next may end what waits for nothing any more, once.
    await realm.change_leader(is_gap=False)
    await realm.rest_under_leaders()
    realm.replica.check_all()
    assert not BROKEN
    written = realm.replica.applied_index()

    await realm.pass_time(600)
    assert realm.replica.applied_index() == written
    await realm.change_leader(is_gap=True)
    await realm.pass_time(600)
    assert realm.replica.applied_index() == written, "also under another leader"

    check_rest(realm.state)
    check_drains(realm)


def check_drains(realm):
    """Assert that every drain has ended, and that the service has its full count again."""
    state = realm.state
    assert not state.draining_nodes()
    service = state.jobs.get(key("web"))
    if service is not None and not service.stop:
        assert len(realm.live(service.key)) == service.task_groups[0].count


@pytest.mark.slow
@pytest.mark.sweep
@settings(max_examples=40, deadline=None)
@given(st.lists(events, min_size=10, max_size=30))
def test_scheduling_invariants_hold_through_random_leader_changes(history):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(heartbeats, "TICK_S", TIMERS_LOOKED_AT_S)
        patch.setattr(leader_services, "Scheduler", OneAtATime)
        patch.setattr("nodestate.planning.plan.PLACEMENTS_MAX", 2)
        patch.setattr("nodestate.server.leader.housekeeping.LOOK_S_MAX", 60.0)
        asyncio.run(play(history))
