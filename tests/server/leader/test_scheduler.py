"""Tests the leader's scheduler service, which turns evaluations into plans and
retries what fails.
"""

import asyncio

import pytest
from msgspec.structs import replace

from nodestate import clock
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm.disconnects import restore_index
from nodestate.fsm.state import State
from nodestate.model.command import (
    ApplyPlan,
    EvaluateJob,
    RaiseVersion,
    UpdateEvaluations,
    UpdateSetting,
)
from nodestate.model.encoding import MSGPACK
from nodestate.model.evaluation import Evaluation, PlanResult, RejectedNode
from nodestate.model.job import Constraint, JobKey, JobType
from nodestate.model.outcome import Accepted, RefusalCode, Refused
from nodestate.model.settings import SchedulerSettings
from nodestate.model.text import Timestamp
from nodestate.model.versions import LATEST_VERSION
from nodestate.planning.plan import compute_plan
from nodestate.planning.vacancies import find_vacancies
from nodestate.raft.entries import BODY_BYTES_MAX
from nodestate.server.leader.broker import FIRST_DELAY_S, LATER_DELAY_S, NACK_TIMEOUT_S
from nodestate.server.leader.scheduler import (
    FOLLOW_REST_S,
    UNBLOCK_FAILED_S,
)
from nodestate.server.leader.term import IDLE_S_MAX
from tests.build import new_state, set_version
from tests.fsm.saving import restoring
from tests.planning import test_agents_that_fit as fit, test_devices as devices
from tests.planning.clusters import JOB, roomy
from tests.planning.test_scheduling import sized
from tests.planning.works import SECOND_NS, group, job


async def test_a_job_is_placed_with_one_entry(office):
    office.add(roomy(1)).register(job(group(count=3)))
    await office.run()

    assert len(office.live()) == 3
    assert office.statuses() == ["complete"]
    kinds = [type(command) for command in office.world.proposer.commands]
    assert kinds == [ApplyPlan]
    assert office.metrics.evaluations.counts == {"complete": 1}
    assert office.metrics.plans.counts == {"": 1}
    assert office.scheduler.evaluation_count() == 0


async def test_a_quiet_cluster_writes_nothing(office):
    """Neither with work that waits for room."""
    office.register(job())
    await office.run(1)
    assert office.scheduler.blocked_count() == 1
    written = office.world.replica.applied_index()

    await office.run(20 * IDLE_S_MAX)

    assert office.world.replica.applied_index() == written


async def test_a_blocked_job_is_placed_when_a_node_registers(office):
    office.register(job(group(count=2)))
    await office.run(1)
    assert office.statuses() == ["complete", "blocked"]

    office.add(roomy(1))
    await office.run(2 * FOLLOW_REST_S)

    assert len(office.live()) == 2
    assert office.statuses() == ["complete", "complete"]
    assert office.scheduler.blocked_count() == 0


async def test_a_new_job_does_not_wait_while_capacity_changes_are_batched(office):
    office.register(job(group(count=1)))
    await office.run(1)
    office.add(roomy(1, cpu=10))
    await office.run()

    office.register(job(group(count=0), id="other", name="other"))
    await office.run(FOLLOW_REST_S / 5)

    assert not office.state.open_evaluations_of(JobKey(("default", "other")))


async def test_a_blocked_job_is_placed_when_other_allocations_complete(office):
    office.add(roomy(1, cpu=150))
    office.register(job(group(count=1)))
    await office.run(1)
    office.register(job(group(count=1), id="other", name="other"))
    await office.run(1)
    office.register(job(group(count=0)))
    await office.run(1)
    assert office.live() == []
    other = JobKey(("default", "other"))
    assert office.live(other) == []
    looked = office.metrics.evaluations.counts.get("blocked", 0)

    await office.run(10)
    assert office.metrics.evaluations.counts.get("blocked", 0) == looked
    office.report(*office.state.allocations_of(JOB), client_status="complete")
    await office.run(2 * FOLLOW_REST_S)

    assert len(office.live(other)) == 1


async def test_a_node_that_registers_during_an_evaluation_is_not_missed(office):
    office.world.proposer.gate.clear()
    office.register(job(group(count=1)))
    await office.run()
    office.add(roomy(1))
    office.world.proposer.gate.set()
    await office.run(2 * FOLLOW_REST_S)

    assert len(office.live()) == 1


@pytest.mark.parametrize("kind", ["service", "system"])
@pytest.mark.parametrize("is_purged", [True, False])
async def test_a_job_with_a_service_waits_for_a_consul_node_only_while_some_node_has_consul(
    office, kind, is_purged
):
    office.add(*fit.nodes(fit.NOMAD, fit.CONSUL)).set_eligibility(2, "ineligible")
    office.register(fit.job({"Type": kind}, **fit.SERVICE))
    await office.run(1)
    assert not office.live()

    if is_purged:
        office.purge(2)
    else:
        office.add(roomy(2, attributes=fit.NOMAD))
    await office.run(1)

    assert len(office.on(1)) == 1


async def test_an_external_node_wakes_no_blocked_evaluation(office):
    office.add(*fit.nodes(fit.NOMAD, fit.CONSUL)).set_eligibility(2, "ineligible")
    office.register(fit.job({}, **fit.SERVICE))
    await office.run(1)
    blocked = office.only("blocked")
    proposed_count = len(office.world.proposer.commands)

    office.add(roomy(3, external=True))
    await office.run(1)

    assert office.only("blocked") == blocked
    assert len(office.world.proposer.commands) == proposed_count


async def test_a_job_with_devices_that_an_old_state_stored_is_placed_after_the_raise(
    office,
):
    set_version(office.state, 5)
    office.add(devices.machine()).register(devices.job())

    office.accept(RaiseVersion(at_ns=office.now_ns, version=LATEST_VERSION))
    await office.run(1)

    assert len(office.live()) == 1


async def test_an_evaluation_that_still_finds_no_room_is_reblocked_under_its_id(office):
    one_a_rack = Constraint(l_target="${meta.rack}", operand="distinct_property")
    office.register(job(group(count=1, constraints=(one_a_rack,))))
    await office.run(1)
    blocked = office.only("blocked")
    office.add(roomy(1, cpu=10))
    await office.run(1)

    assert office.only("blocked") == blocked
    assert office.scheduler.blocked_count() == 1
    assert office.metrics.evaluations.counts["blocked"] == 1


async def test_scaling_to_zero_cancels_the_blocked_evaluation(office):
    office.register(job(group(count=1)))
    await office.run(1)
    assert office.scheduler.blocked_count() == 1

    office.register(job(group(count=0)))
    await office.run(1)

    assert office.scheduler.blocked_count() == 0
    assert office.statuses() == ["complete", "canceled", "complete"]


async def test_a_new_leader_resumes_pending_and_blocked_evaluations(office):
    """What waits for room is looked at once."""
    office.world.proposer.gate.clear()
    office.register(job(group(count=1)))
    await office.run()
    await office.stop()
    office.world.proposer.gate.set()
    office.start()
    await office.run(1)
    assert office.statuses() == ["complete", "blocked"]

    # The wake-up dies with the leader.
    await office.stop()
    office.add(roomy(1))
    office.start()
    await office.run(1)

    assert len(office.live()) == 1


@pytest.mark.parametrize("error", [NoLeaderError("gone"), OutcomeUnknownError("lost")])
@pytest.mark.parametrize("count", [1, 2])
async def test_a_plan_whose_write_failed_is_retried(office, error, count):
    office.add(roomy(1))
    office.world.proposer.errors = [error] * count
    office.register(job(group(count=1)))
    await office.run(FIRST_DELAY_S + LATER_DELAY_S + 1)

    assert len(office.live()) == len(office.state.allocations) == 1
    assert office.statuses() == ["complete"]


async def test_an_evaluation_at_the_delivery_limit_fails_with_a_delayed_follow_up(
    office,
):
    office.add(roomy(1))
    office.world.proposer.errors = [OutcomeUnknownError("lost")] * 3
    office.register(job(group(count=1)))
    await office.run(FIRST_DELAY_S + LATER_DELAY_S + 2)

    failed, follow_up = office.only("failed"), office.only("pending")
    assert failed.status_description == "evaluation reached delivery limit (3)"
    assert failed.next_eval == follow_up.id
    assert follow_up.previous_eval == failed.id
    assert follow_up.triggered_by == "failed-follow-up"
    assert 60 * SECOND_NS <= follow_up.wait <= 360 * SECOND_NS

    await office.run(follow_up.wait / SECOND_NS)
    assert len(office.live()) == 1


async def test_the_write_that_marks_an_evaluation_failed_is_retried(office):
    office.add(roomy(1))
    office.world.proposer.errors = [OutcomeUnknownError("lost")] * 4
    office.register(job(group(count=1)))
    await office.run(FIRST_DELAY_S + LATER_DELAY_S + 10)

    assert office.statuses() == ["failed", "pending"]
    assert office.scheduler.evaluation_count() == 1


def spoil_first(office, monkeypatch, is_meant, outcome):
    """Answer the first such command with a refusal or an error, and apply nothing of it."""
    real = office.world.proposer.propose_as_leader

    async def propose(command, **fields):
        if not is_meant(command):
            return await real(command, **fields)
        monkeypatch.undo()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    monkeypatch.setattr(office.world.proposer, "propose_as_leader", propose)


@pytest.mark.parametrize("kind", [ApplyPlan, UpdateEvaluations])
async def test_a_refused_plan_or_evaluation_update_is_retried_and_blames_no_job(
    office, monkeypatch, kind
):
    refused = Refused(RefusalCode.CONFLICT, "it has changed")
    spoil_first(office, monkeypatch, lambda one: type(one) is kind, refused)
    count = int(
        kind is ApplyPlan
    )  # only without a plan does the end have its own entry
    office.add(roomy(1)).register(job(group(count=count)))
    await office.run()
    assert office.statuses() == ["pending"]
    assert not office.scheduler._guard.subjects

    await office.run(FIRST_DELAY_S + 1)

    assert (office.statuses(), len(office.live())) == (["complete"], count)


async def test_evaluations_do_not_stay_pending_if_their_batched_update_is_lost(
    office, monkeypatch
):
    def cancels(command):
        return type(command) is UpdateEvaluations and not command.is_atomic

    spoil_first(office, monkeypatch, cancels, OutcomeUnknownError("lost"))
    office.add(roomy(1)).register(job(group(count=1)))
    for _ in range(3):
        office.ask(EvaluateJob)
    await office.run(1)

    assert office.statuses() == ["complete"] * 4


async def test_a_defect_ends_one_evaluation_and_not_the_server(office, monkeypatch):
    """A job that cannot be planned must not stop those that can."""
    office.add(roomy(1))
    office.put("poison", job_id="poison", type=JobType.SYSTEM)
    monkeypatch.setattr(
        "nodestate.planning.scheduling.compute_plan", broken("poison"), raising=True
    )
    office.register(job(group(count=1)))
    await office.run(FIRST_DELAY_S + LATER_DELAY_S + 2)

    assert len(office.live()) == 1
    assert office.state.evaluations["poison"].status == "failed"


def broken(job_id):
    """A planner with a defect that one job meets."""

    def compute(attempt):
        if attempt.evaluation.job_id == job_id:
            raise ZeroDivisionError
        return compute_plan(attempt)

    return compute


async def test_planning_may_take_longer_than_the_nack_timeout(office, monkeypatch):
    """Each plan of a large job may."""

    def compute(attempt):
        office.world.clock.pause(2 * NACK_TIMEOUT_S)
        return (yield from compute_plan(attempt))

    monkeypatch.setattr("nodestate.planning.scheduling.compute_plan", compute)
    monkeypatch.setattr("nodestate.planning.plan.PLACEMENTS_MAX", 1)
    office.add(roomy(1)).register(job(group(count=2)))
    await office.run()

    assert len(office.live()) == 2
    assert office.statuses() == ["complete"]


async def test_workers_plan_in_separate_loop_turns_and_not_behind_long_lists(
    office, monkeypatch
):
    loop, turns, planned = asyncio.get_running_loop(), [0], []

    def compute(attempt):
        planned.append(turns[0])
        loop.call_soon(turns.__setitem__, 0, turns[0] + 1)
        return compute_plan(attempt)

    monkeypatch.setattr("nodestate.planning.scheduling.compute_plan", compute)
    office.add(roomy(1))
    for name in "abc":
        office.register(replace(job(group(count=1)), id=name))
    async with clock._turns.setdefault(office.world.clock, asyncio.Lock()):
        await office.run()

    assert planned == [0, 1, 2]


@pytest.mark.parametrize(("count", "turn_count"), [(2, 1), (3, 2)])
async def test_a_worker_yields_the_event_loop_again_before_proposing_a_large_plan(
    office, monkeypatch, count, turn_count
):
    proposed_counts = []

    async def give_way(_):
        proposed_counts.append(len(office.world.proposed(ApplyPlan)))

    monkeypatch.setattr("nodestate.server.leader.scheduler.give_way", give_way)
    monkeypatch.setattr("nodestate.server.leader.scheduler.SLICED_EVENTS_MIN", 3)
    office.add(roomy(1)).register(job(group(count=count)))
    await office.run()

    assert (len(office.live()), proposed_counts) == (count, [0] * turn_count)


async def test_a_plan_that_a_restore_overtakes_is_not_proposed(office, monkeypatch):
    def compute(attempt):
        monkeypatch.undo()
        for command in restoring(office.state):
            office.accept(command)
        return compute_plan(attempt)

    monkeypatch.setattr("nodestate.planning.scheduling.compute_plan", compute)
    office.add(roomy(1)).register(job(group(count=2)))
    await office.run()

    (plan,) = office.world.proposed(ApplyPlan)
    assert plan.plan.snapshot_index >= restore_index(office.state) > 0
    assert len(office.live()) == 2
    assert office.statuses() == ["complete"]


async def test_a_plan_that_a_restore_undoes_is_made_again(office, monkeypatch):
    real = office.world.proposer.propose_as_leader

    async def propose(command, **fields):
        if not isinstance(command, ApplyPlan):
            return await real(command, **fields)
        monkeypatch.undo()
        steps = list(restoring(office.state))
        outcome = await real(command, **fields)
        for step in steps:
            office.accept(step)
        return outcome

    monkeypatch.setattr(office.world.proposer, "propose_as_leader", propose)
    office.add(roomy(1)).register(job(group(count=2)))
    await office.run()
    await office.run(FIRST_DELAY_S)

    assert len(office.live()) == 2
    assert office.statuses() == ["complete"]


async def test_a_delayed_evaluation_is_processed_at_its_wait_until(office):
    office.add(roomy(1)).register(job(group(count=1)))
    await office.run()
    until = Timestamp(office.world.clock.now_ns() + 30 * SECOND_NS)
    office.put("later", wait_until=until, triggered_by="alloc-failure")
    await office.run(29)
    assert office.state.evaluations["later"].status == "pending"

    await office.run(1)

    assert office.state.evaluations["later"].status == "complete"


async def test_many_evaluations_of_one_job_complete_with_one_shared_result(office):
    office.world.proposer.gate.clear()
    office.register(job(group(count=1)))
    await office.run()
    for _ in range(20):
        office.ask(EvaluateJob)
    await office.run()
    office.world.proposer.gate.set()
    await office.run(1)

    # There is no node: each client learns that, and which evaluation waits for one.
    asked = [
        one
        for one in office.state.evaluations.values()
        if one.triggered_by == "job-register"
    ]
    (blocked,) = (one for one in office.state.evaluations.values() if one.is_blocked)
    assert [one.status for one in asked] == ["complete"] * 21
    assert all(one.failed_tg_allocs and one.queued_allocations for one in asked)
    assert {one.blocked_eval for one in asked[1:]} == {blocked.id}
    assert len({one.snapshot_index for one in asked}) == 2
    assert len(office.world.proposer.commands) < 10


async def test_a_job_is_not_planned_again_until_the_evaluations_sharing_its_result_are_written(
    office, monkeypatch
):
    """A late copy of a success would cancel the blocked evaluation of a newer result."""
    real, written = office.world.proposer.propose_as_leader, asyncio.Event()

    async def propose(command, **fields):
        if type(command) is UpdateEvaluations and not command.is_atomic:
            await written.wait()
        return await real(command, **fields)

    monkeypatch.setattr(office.world.proposer, "propose_as_leader", propose)
    office.add(roomy(1)).register(job(group(count=1)))
    office.ask(EvaluateJob)
    await office.run(1)
    office.register(
        job(
            group(count=1),
            constraints=(Constraint(l_target="${meta.rack}", operand="is_set"),),
            priority=60,
        )
    )
    await office.run(1)
    written.set()
    await office.run(1)

    assert office.statuses() == ["complete", "complete", "complete", "blocked"]


@pytest.mark.slow
async def test_evaluations_that_share_long_placement_failures_fit_into_log_entries(
    office,
):
    unmet = Constraint(l_target="${meta.rack}", operand="=", r_target="x" * 900)
    groups = [group(f"g{n}", count=1) for n in range(100)]
    office.add(roomy(1)).register(job(*groups, constraints=(unmet,)))
    for _ in range(100):
        office.ask(EvaluateJob)
    await office.run(1)

    commands = office.world.proposer.commands
    assert office.statuses() == [*["complete"] * 101, "blocked"]
    assert max(len(MSGPACK.encode(one)) for one in commands) <= BODY_BYTES_MAX
    assert len(commands) < 10


@pytest.mark.parametrize("count", [1, 3])
async def test_only_the_newest_waiting_node_update_evaluation_is_planned(office, count):
    for number in range(count + 2):
        office.put(f"e{number}", triggered_by="node-update")
    await office.run(1)

    assert office.statuses() == ["complete", *["canceled"] * count, "complete"]
    assert {one.status_description for one in office.evaluations("canceled")} == {
        "canceled after more recent eval was processed"
    }
    assert office.metrics.evaluations.counts == {"complete": 2, "canceled": count}


async def test_a_duplicate_blocked_evaluation_of_a_job_is_canceled(office):
    office.register(job())
    await office.run(1)
    office.put("another", status="blocked", create_index=1)
    await office.stop()

    office.start()
    await office.run(1)

    assert office.state.evaluations["another"].status == "canceled"
    assert office.statuses().count("blocked") == 1


@pytest.mark.parametrize(
    ("first", "second", "waiting_count"),
    [(JobType.SERVICE, JobType.SYSTEM, 3), (JobType.SYSTEM, JobType.SERVICE, 1)],
)
async def test_a_purged_jobs_blocked_evaluations_give_way_to_a_same_id_job_of_another_type(
    office, first, second, waiting_count
):
    """What waited for the one before is not in the way of what waits for the new one."""
    office.add(*[roomy(number, cpu=50) for number in (1, 2, 3)])
    office.register(job(group(count=1), kind=first))
    await office.run(1)

    office.deregister(is_purge=True)
    office.register(job(group(count=1), kind=second))
    await office.run(10)

    evaluations = office.state.evaluations.values()
    waiting = [one.type for one in evaluations if one.is_blocked]
    assert waiting == [second] * waiting_count
    assert office.scheduler.blocked_count() == waiting_count
    written = office.world.replica.applied_index()
    office.add(*[roomy(number) for number in (4, 5)])
    await office.run(10)
    assert len(office.live()) == (2 if second is JobType.SYSTEM else 1)
    assert office.world.replica.applied_index() < written + 10


async def test_an_evaluation_blocked_by_plan_conflicts_is_retried_every_minute(office):
    office.register(job(group(count=1)))
    await office.run(1)
    evaluation = office.only("blocked")
    changed = replace(evaluation, triggered_by="max-plan-attempts")
    office.state.put(State.evaluations, changed)
    await office.stop()
    office.start()
    await office.run(1)
    looked = office.metrics.evaluations.counts["blocked"]

    for count in (1, 2):
        await office.run(UNBLOCK_FAILED_S)
        assert office.metrics.evaluations.counts["blocked"] == looked + count


async def test_plan_conflicts_are_counted_in_a_metric(office, monkeypatch):
    office.add(roomy(1))
    full = RejectedNode(roomy(1).id, "cpu")
    rejected = PlanResult(refresh_index=1, rejected=(full,))
    real = office.world.proposer.propose_as_leader

    async def reject(command, **fields):
        if isinstance(command, ApplyPlan):
            return Accepted(index=1, plan=rejected)
        return await real(command, **fields)

    monkeypatch.setattr(office.world.proposer, "propose_as_leader", reject)
    office.register(job(group(count=1)))
    await office.run()

    assert office.metrics.conflicts.counts == {"": 5}
    assert office.only("failed").status_description == "maximum attempts reached (5)"


async def test_evaluations_of_an_installed_snapshot_are_processed(office):
    office.add(roomy(1))
    await office.run()
    other = new_state()
    other.put(State.evaluations, Evaluation(id="e", job_id="gone", create_index=1))
    office.state = other
    office.world.replica.install(other)
    office.evaluate_nothing()
    await office.run()

    assert office.state.evaluations["e"].status == "complete"


async def test_no_evaluation_is_processed_while_the_broker_is_paused(office):
    apply = office.world.replica.apply
    pause = UpdateSetting(at_ns=1, setting=SchedulerSettings(pause_eval_broker=True))
    apply(pause)
    office.add(roomy(1))
    office.register(job())
    await office.run(IDLE_S_MAX)
    assert office.statuses() == ["pending"]

    apply(replace(pause, setting=SchedulerSettings()))
    await office.run()

    assert office.statuses() == ["complete"]


async def test_a_delayed_evaluation_is_processed_once_by_the_next_leader(office):
    """A leader's broker goes with it; the next one has its own, from the state."""
    office.add(roomy(1)).register(job(group(count=1)))
    await office.run(1)
    until = Timestamp(office.world.clock.now_ns() + 30 * SECOND_NS)
    office.put("later", wait_until=until, triggered_by="alloc-failure")
    await office.run()
    looked = office.metrics.evaluations.counts["complete"]

    await office.stop()
    await office.run(60)
    assert office.state.evaluations["later"].status == "pending"
    office.start()
    await office.run(1)

    assert office.state.evaluations["later"].status == "complete"
    assert office.metrics.evaluations.counts["complete"] == looked + 1


async def test_a_jobs_next_evaluation_sees_the_placements_of_the_previous_one(office):
    office.add(roomy(1))
    office.world.proposer.gate.clear()
    office.register(job(group(count=3)))
    await office.run()
    office.ask(EvaluateJob)
    await office.run()
    office.world.proposer.gate.set()
    await office.run(1)

    assert len(office.state.allocations) == 3
    assert office.statuses() == ["complete", "complete"]


async def test_an_evaluation_blocked_during_a_vacancy_search_is_not_missed(
    office, monkeypatch
):
    """What it has not seen may be older than anything that others wait for."""
    office.register(job(group(count=1), id="small", name="small"))
    await office.run(1)
    small = office.only("blocked")
    office.scheduler._blocked.untrack([small.id])
    office.add(roomy(1, cpu=150))

    def searched(*arguments):
        if small.id not in office.scheduler._blocked:
            office.scheduler._block(small)
            office.scheduler.wake()
        return (yield from find_vacancies(*arguments))

    monkeypatch.setattr("nodestate.server.leader.scheduler.find_vacancies", searched)
    office.register(job(sized(1000)))
    await office.run(1)

    assert office.state.evaluations[small.id].status == "complete"
