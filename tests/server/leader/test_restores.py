"""Tests that no decision of the leader outlasts a restore, and that the leader decides again."""

import asyncio

import pytest
import structlog

from nodestate.fsm.disconnects import restore_index
from nodestate.fsm.machine import VOID_DECISION
from nodestate.model import command as commands
from nodestate.model.job import JobType
from nodestate.model.node_rule import Action
from nodestate.model.outcome import Accepted
from nodestate.planning.room import find_room
from nodestate.server.leader import rule_drains
from nodestate.server.leader.broker import DELIVERIES_MAX
from nodestate.server.leader.guard import STALLS_MAX
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService
from tests.fakes import settle
from tests.fsm.ruling import put_rule, report
from tests.fsm.saving import restoring
from tests.planning.clusters import roomy
from tests.planning.moving import LONG, Timed
from tests.planning.works import group, job
from tests.server.leader import duties
from tests.server.leader.living import living
from tests.server.leader.worlds import World

DECISIONS = {
    commands.ApplyPlan: duties.placements,
    commands.CompleteDrains: duties.empty_drains,
    commands.MarkAllocations: duties.migrations,
    commands.LaunchJobs: duties.launches,
    commands.AdvanceDeployments: duties.deadlines,
    commands.EndHolds: duties.holds,
    commands.ExpireConditions: duties.life_times,
    commands.CollectGarbage: duties.dead_nodes,
}


@pytest.fixture
def world():
    return World(duties.QUICK)


@pytest.fixture
def site(world, services):
    site = duties.Site(world)
    site.services = services
    return site.add(*map(roomy, (1, 2, 3)))


def restore_behind(world, kind, backup=None, count=1):
    """Restore a snapshot just before each of the next `count` entries of that kind.

    The snapshot is `backup`, or else that of the moment. Return the list that gets those entries'
    outcomes.
    """
    apply = world.replica.apply
    outcomes = []

    def apply_late(command, request=None):
        if not isinstance(command, kind) or len(outcomes) == count:
            return apply(command, request)
        for step in backup or restoring(world.replica.state()):
            apply(step)
        outcomes.append(apply(command, request))
        return outcomes[-1]

    world.replica.apply = apply_late
    return outcomes


def complaints(logs):
    return [one for one in logs if one["log_level"] == "error" or "error" in one]


@pytest.mark.sweep
@pytest.mark.parametrize("count", [1, max(DELIVERIES_MAX, STALLS_MAX) + 1])
@pytest.mark.parametrize("kind", DECISIONS, ids=lambda kind: kind.__name__)
async def test_a_decision_made_before_a_restore_is_made_again_without_an_error(
    world, site, kind, count
):
    outcomes = restore_behind(world, kind, count=count)

    with structlog.testing.capture_logs() as logs:
        done = await DECISIONS[kind](site)
        await site.step(9 + count * duties.QUICK.gc_interval_s)

    assert outcomes == [VOID_DECISION] * count
    assert done() == [True, True, True]
    assert not complaints(logs)
    assert not site.evaluations("failed")


@pytest.mark.parametrize("kind", [commands.MissHeartbeats, commands.SuspectNodes])
async def test_a_missed_heartbeat_or_suspicion_is_accepted_across_a_restore(kind):
    async with living() as fleet:
        await fleet.join(1, 2, 3)
        outcomes = restore_behind(fleet.world, kind)
        fleet.freeze(1)

        await fleet.run(30)

    assert [type(one) for one in outcomes] == [Accepted]


@pytest.mark.parametrize("is_during_preview", [False, True])
async def test_a_rules_drain_that_a_restore_overtakes_is_decided_again(
    world, site, monkeypatch, is_during_preview
):
    def restore_and_find_room(*arguments):
        monkeypatch.undo()
        for step in restoring(site.state):
            site.accept(step)
        return find_room(*arguments)

    if is_during_preview:
        monkeypatch.setattr(rule_drains, "find_room", restore_and_find_room)
    else:
        restore_behind(world, commands.TakeRuleStep, count=3)
    site.accept(put_rule("disk", action=Action.DRAIN))
    reports = (commands.ConditionReport("disk", healthy=False),)
    site.accept(
        commands.SetConditions(at_ns=site.now_ns, key=site.key(1), reports=reports)
    )

    await site.step(5)

    assert site.state.nodes[site.key(1)].last_drain
    *_, drain = world.proposed(commands.TakeRuleStep)
    assert drain.decided_index >= restore_index(site.state) > 0


async def test_a_command_that_another_service_decided_before_a_restore_is_dropped(
    world, site
):
    command = commands.EndHolds(
        at_ns=site.now_ns,
        keys=(),
        seed=b"",
        decided_index=world.replica.applied_index(),
    )
    for step in restoring(site.state):
        site.accept(step)
    outcomes = []

    class Passing(LeaderService):
        name = "passing"

        async def look(self):
            outcomes.append(await self.try_to_propose(command, "not written"))
            return IDLE_S_MAX

    task = asyncio.create_task(Passing(world.term()).run())
    await settle()
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)

    assert outcomes == [None]


async def test_a_preview_from_before_a_restore_starts_no_drain(
    world, site, monkeypatch
):
    preview = rule_drains.RuleDrains._preview
    preview_indexes = []

    async def restore_behind_preview(self, steps):
        preview_indexes.append(world.replica.applied_index())
        room = await preview(self, steps)
        if len(preview_indexes) == 1:
            for step in restoring(site.state):
                site.accept(step)
            await world.clock.sleep(1)  # meanwhile the rule asks for the drain anew
        return room

    monkeypatch.setattr(rule_drains.RuleDrains, "_preview", restore_behind_preview)
    site.accept(put_rule("disk", action=Action.DRAIN))
    site.accept(report(site.key(1), at_ns=site.now_ns))

    await site.step(5)

    assert site.state.nodes[site.key(1)].last_drain
    assert preview_indexes[-1] >= restore_index(site.state)


async def test_an_evaluation_that_found_nothing_to_do_before_a_restore_is_planned_again(
    world, office
):
    office.add(roomy(1)).register(job(group(count=1), kind=JobType.SYSTEM))
    backup = restoring(office.state)
    office.set_eligibility(1, "ineligible")
    outcomes = restore_behind(world, commands.UpdateEvaluations, backup)

    await office.run()

    assert len(office.live()) == 1
    assert outcomes == [VOID_DECISION]
    assert office.statuses() == ["complete"]


@pytest.mark.parametrize("is_registered", [True, False], ids=["answered", "superseded"])
async def test_answered_or_superseded_evaluations_still_end_after_a_restore(
    world, office, is_registered
):
    wanted = job(group(count=1))
    office.add(roomy(1)).register(wanted)
    for _ in range(3):
        if is_registered:
            office.register(wanted)
        else:
            office.put(f"e{office.index}-{len(office.statuses())}")
    outcomes = restore_behind(
        world, commands.UpdateEvaluations, restoring(office.state)
    )

    with structlog.testing.capture_logs() as logs:
        await office.run()

    assert outcomes == [VOID_DECISION]
    assert not office.evaluations("pending")
    (placed,) = office.live()
    assert placed.create_index > restore_index(office.state)
    assert not complaints(logs)


@pytest.mark.parametrize("entry_count", [0, 2 * LONG], ids=["at once", "much later"])
@pytest.mark.parametrize("has_failover", [False, True])
async def test_a_blocked_job_that_is_run_again_after_a_restore_keeps_its_turn(
    world, office, entry_count, has_failover
):
    old, young = (job(group(count=1), id=name) for name in ("old", "young"))
    saved = Timed(cpu=1)
    saved.index += LONG
    saved.register(old).settle().register(young).settle()
    for step in restoring(saved.state):
        office.accept(step)
    await office.run(2)
    world.replica._index += entry_count

    office.register(old)
    await office.run(2)
    assert not office.evaluations("pending")
    if has_failover:
        await office.stop()
    office.add(roomy(9, 150))
    if has_failover:
        office.start()
    await office.run(1)

    assert [one.job_id for one in office.on(9)] == ["old"]
