"""Tests that a large entry is applied over several turns of the event loop, and no read
sees half of it.
"""

import asyncio
from collections import defaultdict
from functools import partial

import pytest
from msgspec.structs import replace

from nodestate.errors import JournalError
from nodestate.fsm import machine
from nodestate.model.outcome import Origin
from nodestate.planning.plan import PLACEMENTS_MAX
from nodestate.planning.scheduling import Scheduling
from nodestate.raft import entries
from nodestate.raft.pysyncobj import LARGE_ENTRY_BYTES
from nodestate.replication.preparation import Preparation
from nodestate.storage.records import Entry
from tests.fsm.images import decode_state, encode_state
from tests.planning.clusters import JOB, Cluster, roomy
from tests.planning.works import group, job
from tests.replication.clusters import servers, until, with_cluster
from tests.steps import finish


def waiting(count=PLACEMENTS_MAX):
    nodes = (roomy(number, 100_000) for number in range(20))
    return Cluster().add(*nodes).register(job(group(count=count)))


def plan_on(state, index):
    (evaluation,) = state.evaluations.values()
    return finish(Scheduling(evaluation).plan(state, index, evaluation.create_time))


def entry_of(command, index):
    body = entries.encode_command(Origin("a", "b", 1), command, may_compress=True)
    return Entry(index=index, term=1, body=body)


async def large_plan(leader, count=PLACEMENTS_MAX):
    """Register nodes and a job, and return the job's first plan."""
    for command in waiting(count).entries:
        stamped = replace(command, at_ns=leader.clock.now_ns())
        await leader.proposer.propose(stamped, deadline_s=3.0)
    return plan_on(leader.replica.state(), leader.replica.applied_index())


def step_count(count):
    cluster = waiting(count)
    entry = entry_of(plan_on(cluster.state, cluster.index), cluster.index + 1)
    preparation = Preparation(lambda: cluster.state)
    return 1 + sum(1 for _ in iter(lambda: preparation.advance(entry), True))


def test_decoding_deciding_sharing_and_writing_a_full_plan_each_have_a_turn():
    assert (step_count(PLACEMENTS_MAX), step_count(2)) == (4, 1)


def test_preparing_changes_nothing_and_leads_to_the_same_state():
    ahead, plain = waiting(), waiting()
    command, index = plan_on(ahead.state, ahead.index), ahead.index + 1
    preparation, before = Preparation(lambda: ahead.state), encode_state(ahead.state)

    while not preparation.advance(entry_of(command, index)):
        assert encode_state(ahead.state) == before
    body, decided = preparation.ready
    applied = machine.apply(ahead.state, index, body.command, decided=decided)

    assert applied.events == tuple(decided.events)
    assert applied == machine.apply(plain.state, index, command)
    assert encode_state(ahead.state) == encode_state(plain.state)
    first, second, *_ = ahead.state.allocations.values()
    assert first.allocated_resources is second.allocated_resources


def after_each_step(server, callback):
    """Call back as soon as a request could be answered after a step of a large entry."""
    engine = server.replica.engine
    prepare, call_soon = engine._prepare, asyncio.get_running_loop().call_soon

    def noting(entry):
        call_soon(call_soon, callback)
        return prepare(entry)

    engine._prepare = noting


async def all_the_same(cluster):
    index = cluster.leader().replica.applied_index()
    await until(
        lambda: all(x.replica.applied_index() >= index for x in servers(cluster))
    )
    return len({encode_state(one.replica.state()) for one in servers(cluster)}) == 1


@pytest.mark.slow
@with_cluster()
async def test_reads_between_the_steps_see_all_of_a_plan_or_nothing(cluster, leader):
    command, seen = await large_plan(leader), defaultdict(list)
    assert await all_the_same(cluster)
    index = leader.replica.applied_index()

    def read(replica):
        state = replica.state()
        counted = state.job_summaries[JOB].summary["web"].starting
        seen[replica].append((replica.applied_index(), len(state.allocations), counted))

    for server in servers(cluster):
        after_each_step(server, partial(read, server.replica))
    await leader.proposer.propose(command, deadline_s=3.0)

    assert await all_the_same(cluster)
    whole = (index + 1, PLACEMENTS_MAX, PLACEMENTS_MAX)
    assert [*seen.values()] == [[*[(index, 0, 0)] * 3, whole]] * 3


@pytest.mark.slow
@with_cluster()
async def test_a_prepared_entry_is_discarded_when_a_snapshot_overtakes_it(
    cluster, leader, follower
):
    command = await large_plan(leader, 2 * PLACEMENTS_MAX)
    assert await all_the_same(cluster)
    replica, installs = follower.replica, []

    def install():
        if not installs:
            installs.append(index := leader.replica.applied_index())
            replica.engine.adopt_snapshot(
                index, *replica.engine.configuration_as_of(index)
            )
            replica._adopt(decode_state(encode_state(leader.replica.state())), index)

    after_each_step(follower, install)
    first = await leader.proposer.propose(command, deadline_s=3.0)
    await until(lambda: installs)
    second = plan_on(leader.replica.state(), first.index)
    await leader.proposer.propose(second, deadline_s=3.0)

    assert await all_the_same(cluster)
    assert (installs, len(replica.state().allocations)) == (
        [first.index],
        2 * PLACEMENTS_MAX,
    )


@with_cluster()
async def test_a_large_entry_that_cannot_be_read_stops_every_server(cluster, leader):
    index, _ = leader.replica.engine.propose(
        b"\x00 no command".ljust(LARGE_ENTRY_BYTES)
    )

    await until(lambda: all(one.spawner.error for one in servers(cluster)))

    for server in servers(cluster):
        assert isinstance(server.spawner.error, JournalError)
        assert server.replica.applied_index() == index - 1
