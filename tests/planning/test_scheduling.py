"""Tests whole evaluations, from the change that causes them to the allocations that result."""

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.allocation import AllocMetric
from nodestate.model.command import ApplyPlan
from nodestate.model.evaluation import Evaluation, PlanResult
from nodestate.model.job import Constraint, JobType, ReschedulePolicy, Resources
from nodestate.model.node import Driver, LegacyResources, NodeStatus
from nodestate.planning.forecast import dry_run
from nodestate.planning.scheduling import NODE_GONE, Scheduling
from tests.planning.clusters import JOB, Cluster, roomy
from tests.planning.works import ALWAYS, SECOND_NS, group, job, with_command
from tests.steps import finish

SYSTEM = JobType.SYSTEM
CONSTRAINT = Constraint(l_target="${node.class}", r_target="big", operand="=")


def sized(cpu, count=1, name="web", **fields):
    (task,) = group().tasks
    needs = Resources(cpu=cpu, memory_mb=10)
    return group(name, count, tasks=(replace(task, resources=needs),), **fields)


def test_a_job_is_placed():
    cluster = Cluster().add(roomy(1), roomy(2)).register(job(group(count=4)))

    cluster.settle()

    assert sorted(one.name for one in cluster.live()) == [
        f"job.web[{number}]" for number in range(4)
    ]
    (evaluation,) = cluster.evaluations()
    assert evaluation.status == "complete"
    assert evaluation.queued_allocations == {"web": 0}
    assert evaluation.snapshot_index == 12
    assert evaluation.failed_tg_allocs is None
    assert len(cluster.entries) == 3, "node, job, plan"


def test_an_evaluation_with_nothing_to_do_writes_no_plan():
    cluster = Cluster().add(roomy(1)).register(job(group(count=0))).settle()

    assert cluster.evaluations()[0].queued_allocations == {"web": 0}
    assert len(cluster.entries) == 3


def test_without_nodes_a_job_waits():
    cluster = Cluster().register(job()).settle()

    complete, blocked = cluster.evaluations()
    assert (complete.status, blocked.status) == ("complete", "blocked")
    assert complete.blocked_eval == blocked.id
    assert blocked.previous_eval == complete.id
    metric = complete.failed_tg_allocs["web"]
    assert metric.coalesced_failures == 9
    assert metric.nodes_available == {"dc1": 0}
    assert complete.queued_allocations == {"web": 10}
    assert blocked.triggered_by == "queued-allocs"
    assert blocked.status_description == "created to place remaining allocations"
    assert blocked.escaped_computed_class  # always, whatever the constraints
    assert blocked.snapshot_index == 11
    assert blocked.create_index == complete.modify_index
    assert len(cluster.entries) == 2, "no plan"


def test_a_complete_evaluation_and_its_blocked_one_have_all_their_fields():
    wanted = job(sized(600, 3), namespace="team", priority=70)
    nodes = roomy(1, node_class="big"), roomy(2, node_class="bare", drivers=None)
    cluster = Cluster().add(*nodes).register(wanted)
    first, seen_index = (
        replace(*cluster.pending(), status_description="why"),
        cluster.index,
    )
    cluster.state.put(State.evaluations, first)
    cluster.now_ns += 5

    complete, blocked = cluster.settle().evaluations()

    metric = AllocMetric(
        nodes_evaluated=2,
        nodes_in_pool=2,
        nodes_available={"dc1": 2},
        nodes_filtered=1,
        class_filtered={"bare": 1},
        constraint_filtered={"missing drivers": 1},
        nodes_exhausted=1,
        class_exhausted={"big": 1},
        dimension_exhausted={"cpu": 1},
        resources_exhausted={"app": LegacyResources(cpu=1200)},
        coalesced_failures=1,
    )
    written = replace(
        first,
        failed_tg_allocs={"web": metric},
        snapshot_index=seen_index,
        modify_index=cluster.index,
        modify_time=cluster.now_ns,
    )
    assert complete == replace(
        written,
        status="complete",
        status_description="",
        blocked_eval=blocked.id,
        queued_allocations={"web": 2},
    )
    assert blocked == replace(
        written,
        id=blocked.id,
        status="blocked",
        status_description="created to place remaining allocations",
        triggered_by="queued-allocs",
        previous_eval=first.id,
        escaped_computed_class=True,
        create_index=cluster.index,
        create_time=cluster.now_ns,
    )
    (placed,) = cluster.live(wanted.key)
    assert [one.node_id for one in placed.metrics.score_meta_data] == [nodes[0].id]
    (proposed,) = [one for one in cluster.entries if isinstance(one, ApplyPlan)]
    assert (proposed.asked_by, proposed.plan.snapshot_index) == ("server", seen_index)


def test_a_group_is_placed_though_another_group_of_its_job_fits_nowhere():
    impossible = group("big", 2, constraints=(CONSTRAINT,))
    cluster = Cluster().add(roomy(1)).register(job(group("web", 2), impossible))

    cluster.settle()

    complete, blocked = cluster.evaluations()
    assert len(cluster.live()) == 2
    assert complete.failed_tg_allocs is not None
    assert list(complete.failed_tg_allocs) == ["big"]
    assert complete.queued_allocations == {"web": 0, "big": 2}
    assert blocked.status == "blocked"


def test_failure_metrics_beyond_the_size_limit_keep_only_their_counts(monkeypatch):
    monkeypatch.setattr("nodestate.planning.scheduling.FAILED_BYTES_MAX", 500)
    groups = [group(f"g{n}", count=2, constraints=(CONSTRAINT,)) for n in range(9)]

    cluster = Cluster().add(roomy(1)).register(job(*groups)).settle()

    failed = cluster.evaluations()[0].failed_tg_allocs or {}
    assert {one.nodes_filtered for one in failed.values()} == {1}
    assert {one.coalesced_failures for one in failed.values()} == {1}
    are_explained = [bool(one.constraint_filtered) for one in failed.values()]
    assert are_explained == sorted(are_explained, reverse=True)
    assert set(are_explained) == {True, False}
    assert failed["g8"] == AllocMetric(
        nodes_evaluated=1, nodes_in_pool=1, nodes_filtered=1, coalesced_failures=1
    )


def test_a_job_that_partly_fits_is_placed_in_part_and_the_rest_is_queued():
    cluster = Cluster().add(roomy(1, cpu=3900)).register(job(sized(3600, 3)))

    cluster.settle()

    complete, _ = cluster.evaluations()
    assert len(cluster.live()) == 1
    assert complete.queued_allocations == {"web": 2}


def test_a_blocked_evaluation_that_still_finds_no_room_writes_nothing():
    """The evaluation keeps its id, and no entry is written."""
    cluster = Cluster().register(job()).settle()
    (blocked,) = cluster.evaluations("blocked")
    written = cluster.index

    result = cluster.evaluate(blocked)

    assert result.changes == ()
    assert (result.blocked.id, result.blocked.snapshot_index) == (blocked.id, written)
    assert cluster.index == written


def test_a_blocked_evaluation_is_rewritten_when_its_queued_count_changes():
    cluster = Cluster().register(job(sized(600, 3))).settle()
    (blocked,) = cluster.evaluations("blocked")
    cluster.register(job(sized(600, 5)))

    result = cluster.evaluate(blocked)

    (again,) = cluster.evaluations("blocked")
    assert again.id == blocked.id
    assert again.queued_allocations == {"web": 5}
    assert result.blocked is not None


@pytest.mark.parametrize(
    "end",
    [
        Cluster.deregister,
        lambda cluster: cluster.deregister(is_purge=True),
        lambda cluster: cluster.register(job(group(count=0))),
    ],
)
def test_a_blocked_evaluation_completes_when_its_job_is_stopped_or_scaled_to_0(end):
    cluster = Cluster().register(job()).settle()
    (blocked,) = cluster.evaluations("blocked")
    written = end(cluster).index

    cluster.evaluate(blocked)

    assert cluster.state.evaluations[blocked.id].status == "complete"
    assert cluster.index == written + 1, "no plan"


class Rejecting(Cluster):
    """No plan of it ever fits."""

    def propose(self, scheduling, command):
        ids = tuple(one.id for one in command.plan.placements)
        scheduling.take(PlanResult(dropped=ids, refresh_index=self.index))


@pytest.mark.parametrize(
    ("kind", "attempts"), [(JobType.SERVICE, 5), (JobType.BATCH, 2)]
)
def test_plan_conflicts_at_the_attempt_limit_fail_the_evaluation_and_create_a_blocked_one(
    kind, attempts
):
    cluster = Rejecting().add(roomy(1)).register(job(group(count=2), kind=kind))

    cluster.settle()

    failed, blocked = cluster.evaluations()
    assert failed.status == "failed"
    assert failed.status_description == f"maximum attempts reached ({attempts})"
    assert failed.queued_allocations == {"web": 2}
    assert (blocked.status, blocked.triggered_by) == ("blocked", "max-plan-attempts")
    assert blocked.status_description == "created due to placement conflicts"
    assert failed.blocked_eval == blocked.id


def test_a_system_job_at_the_attempt_limit_gets_no_blocked_evaluation():
    cluster = Rejecting().add(roomy(1)).register(job(group(count=1), kind=SYSTEM))

    cluster.settle()

    (failed,) = cluster.evaluations()
    assert failed.status_description == "maximum attempts reached (5)"


def test_a_partly_applied_plan_resets_the_attempt_count():
    scheduling = Scheduling(
        Evaluation(id="e", job_id="job", triggered_by="job-register")
    )
    cluster = Cluster().add(roomy(1)).register(job())

    for number in range(12):
        assert scheduling.is_open
        assert finish(scheduling.plan(cluster.state, cluster.index, cluster.now_ns))
        scheduling.take(PlanResult(refresh_index=1, placed_count=number % 4 == 3))


@pytest.mark.parametrize("trigger", ["scheduled", "nonsense"])
def test_an_evaluation_with_an_unknown_trigger_fails(trigger):
    scheduling = Scheduling(Evaluation(id="e", triggered_by=trigger))
    assert not scheduling.is_open

    (change,) = scheduling.end(Cluster().state, 0).changes

    assert change.evaluation.status == "failed"
    assert change.evaluation.status_description == (
        f"scheduler cannot handle '{trigger}' evaluation reason"
    )


def test_a_newer_blocked_evaluation_cancels_the_older_one():
    cluster = Cluster().register(job()).settle()
    (older,) = cluster.evaluations("blocked")

    cluster.register(with_command(job())).settle()

    (newer,) = cluster.evaluations("blocked")
    assert newer.id != older.id
    ended = cluster.state.evaluations[older.id]
    assert ended.status == "canceled"
    assert ended.status_description == (
        'existing blocked evaluation exists for job "job"'
    )


def test_a_migrating_allocation_is_stopped_though_there_is_no_other_node():
    cluster = Cluster().add(roomy(1)).register(job(group(count=2))).settle().obey()
    cluster.drain(1, -1)

    cluster.mark(*cluster.live()).settle()

    assert cluster.live() == []
    (blocked,) = cluster.evaluations("blocked")
    complete = cluster.state.evaluations[blocked.previous_eval]
    assert complete.triggered_by == "node-drain"
    assert complete.queued_allocations == {"web": 2}


def test_an_update_that_fits_nowhere_leaves_the_old_allocation_running():
    cluster = Cluster().add(roomy(1)).register(job(sized(600))).settle()

    cluster.register(job(sized(1600))).settle()

    (one,) = cluster.live()
    assert one.job_version == 0
    assert len(cluster.evaluations("blocked")) == 1


@pytest.mark.parametrize("is_destructive", [False, True])
def test_an_allocation_is_updated_on_a_node_without_room_for_a_second_one(
    is_destructive,
):
    """The node has room for only one allocation."""
    cluster = Cluster().add(roomy(1)).register(job(sized(600))).settle()
    (old,) = cluster.live()
    wanted = (
        job(sized(600), meta={"a": "1"})
        if is_destructive
        else job(sized(600, constraints=()))
    )
    cluster.register(replace(wanted, priority=70)).settle()

    (new,) = cluster.live()
    assert new.job_version == 1
    assert (new.id == old.id) is not is_destructive
    if is_destructive:
        assert new.previous_allocation == old.id
        assert cluster.state.allocations[old.id].next_allocation == new.id


def test_an_allocation_on_an_ineligible_node_is_updated_in_place():
    cluster = Cluster().add(roomy(1)).register(job(group(count=1))).settle()
    cluster.set_eligibility(1, "ineligible")

    cluster.register(job(group(count=1), priority=70)).settle()

    assert [one.job_version for one in cluster.live()] == [1]


# Failures


def test_a_failed_allocation_is_rescheduled_on_another_node():
    policy = ReschedulePolicy(
        attempts=1, interval=900 * SECOND_NS, delay=SECOND_NS, delay_function="constant"
    )
    wanted = job(group(count=1, reschedule_policy=policy))
    cluster = Cluster().add(roomy(1), roomy(2)).register(wanted).settle()
    (first,) = cluster.live()

    cluster.fail(first).settle()

    (second,) = cluster.live()
    assert second.node_key != first.node_key
    (event,) = second.reschedule_tracker.events
    assert (event.prev_alloc_id, event.prev_node_id) == (first.id, first.node_id)
    failed = cluster.state.allocations[first.id]
    assert failed.desired_status == "stop"
    assert failed.desired_description == "alloc was rescheduled because it failed"
    assert failed.next_allocation == second.id

    cluster.fail(second).settle()
    assert cluster.live() == []


def test_a_failed_allocation_without_room_is_rescheduled_once_a_node_opens():
    cluster = Cluster().add(roomy(1)).register(job(group(count=1))).settle()
    (first,) = cluster.live()
    cluster.set_eligibility(1, "ineligible")
    cluster.now_ns += 60 * SECOND_NS
    cluster.fail(first)
    cluster.now_ns += 60 * SECOND_NS

    cluster.settle()

    assert cluster.state.allocations[first.id].desired_status == "run"
    (blocked,) = cluster.evaluations("blocked")
    cluster.set_eligibility(1, "eligible")
    cluster.evaluate(blocked)
    (second,) = cluster.live()
    assert second.reschedule_tracker is not None


def test_a_failed_allocation_is_rescheduled_by_a_delayed_follow_up_evaluation():
    policy = ReschedulePolicy(unlimited=True, delay=30 * SECOND_NS)
    wanted = job(group(count=1, reschedule_policy=policy))
    cluster = Cluster().add(roomy(1)).register(wanted).settle()
    (first,) = cluster.live()

    cluster.fail(first).settle()

    (later,) = cluster.evaluations("pending")
    assert later.triggered_by == "alloc-failure"
    assert later.wait_until.ns == cluster.now_ns + 30 * SECOND_NS
    assert later.status_description == "created for delayed rescheduling"
    assert cluster.state.allocations[first.id].followup_eval_id == later.id

    cluster.now_ns += 30 * SECOND_NS
    cluster.settle()
    (second,) = cluster.live()
    assert second.previous_allocation == first.id


# System jobs


def test_an_infeasible_node_is_no_placement_failure_of_a_system_job():
    wanted = job(
        group("all", 1), group("some", 1, constraints=(CONSTRAINT,)), kind=SYSTEM
    )
    cluster = Cluster().add(roomy(1), roomy(2, node_class="big")).register(wanted)

    cluster.settle()

    assert len(cluster.live()) == 3
    (evaluation,) = cluster.evaluations()
    assert evaluation.status == "complete"
    assert evaluation.queued_allocations == {"all": 0, "some": 0}
    assert evaluation.failed_tg_allocs is None


def test_a_system_job_gets_a_blocked_evaluation_for_each_full_node():
    nodes = [roomy(number, cpu=50) for number in range(1, 4)]
    cluster = Cluster().add(*nodes, roomy(4)).register(job(group(count=1), kind=SYSTEM))

    cluster.settle()

    complete, *blocked = cluster.evaluations()
    assert complete.status == "complete"
    assert complete.queued_allocations == {"web": 3}
    assert complete.failed_tg_allocs["web"].coalesced_failures == 2
    assert {one.node_id for one in blocked} == {one.id for one in nodes}
    assert {one.status for one in blocked} == {"blocked"}
    written = cluster.index

    for one in blocked:
        assert cluster.evaluate(one).blocked is not None
    assert cluster.index == written, "they wait on, and no others do"


def test_a_nodes_blocked_evaluation_completes_though_another_node_is_still_full():
    nodes = [roomy(number, cpu=50) for number in (1, 2)]
    cluster = Cluster().add(*nodes).register(job(group(count=1), kind=SYSTEM)).settle()
    first, second = sorted(cluster.evaluations("blocked"), key=lambda one: one.node_id)

    cluster.add(roomy(1)).evaluate(first)

    ended = cluster.state.evaluations[first.id]
    assert (ended.status, ended.status_description) == ("complete", "")
    assert cluster.evaluations("blocked") == [second]


def test_a_caller_can_ask_for_shorter_plans():
    cluster = Cluster().add(roomy(1)).register(job(group(count=3)))
    (evaluation,) = cluster.pending()

    command = cluster.plan(Scheduling(evaluation, placements_max=2), evaluation)

    assert len(command.plan.placements) == 2


def test_a_full_node_gets_only_one_blocked_evaluation_per_system_job():
    cluster = Cluster().add(roomy(1, cpu=50)).register(job(group(count=1), kind=SYSTEM))
    cluster.settle().register(job(group(count=1), kind=SYSTEM)).settle()

    assert len(cluster.evaluations("blocked")) == 1


def test_purging_a_node_cancels_its_blocked_system_evaluation():
    """One is always too small, and others that are too come and go."""
    cluster = Cluster().add(roomy(1, cpu=50)).register(job(group(count=1), kind=SYSTEM))

    for number in range(2, 5):
        cluster.settle().add(roomy(number, cpu=50)).settle()
        assert len(cluster.evaluations("blocked")) == 2
        cluster.purge(number).settle()

    (waiting,) = cluster.evaluations("blocked")
    assert waiting.node_id == roomy(1).id
    texts = {one.status_description for one in cluster.evaluations("canceled")}
    assert texts == {NODE_GONE}


def test_a_system_job_runs_again_on_a_node_that_comes_back():
    cluster = Cluster().add(roomy(1), roomy(2))
    cluster.register(job(group(count=1), kind=SYSTEM)).settle()

    cluster.set_status(1, NodeStatus.DOWN).settle()
    assert len(cluster.live()) == 1
    cluster.set_status(1, NodeStatus.READY).settle()
    assert len(cluster.live()) == 2


@pytest.mark.parametrize("is_purge", [False, True])
@pytest.mark.parametrize("kind", list(JobType))
def test_deregistering_a_job_stops_all_its_allocations(kind, is_purge):
    cluster = Cluster().add(roomy(1)).register(job(group(count=1), kind=kind)).settle()

    cluster.deregister(is_purge=is_purge).settle()

    assert cluster.live() == []
    assert len(cluster.state.allocations) == 1


def test_the_same_evaluation_and_state_give_the_same_plan():
    cluster = Cluster().add(*[roomy(number) for number in range(5)]).register(job())
    (evaluation,) = cluster.pending()

    plans = [
        finish(
            Scheduling(evaluation).plan(cluster.state, cluster.index, cluster.now_ns)
        )
        for _ in range(2)
    ]

    assert plans[0] == plans[1]
    assert plans[0] is not None
    ids = {one.id for one in plans[0].plan.placements}
    assert len(ids) == 10
    assert {len(one) for one in ids} == {36}


# Dry runs


def test_a_dry_run_reports_the_plan_and_changes_no_state():
    cluster = Cluster().add(roomy(1)).register(job(sized(200, 3))).settle()
    (stored,) = cluster.state.jobs.values()
    wanted = replace(
        job(sized(200, 9), meta={"a": "1"}),
        version=1,
        create_index=stored.create_index,
        job_modify_index=stored.job_modify_index + 1,
    )
    before = cluster.state.shallow_copy()

    found = finish(dry_run(cluster.state, wanted, cluster.index, cluster.now_ns))

    changes = found.changes["web"]
    assert (changes.updated, changes.placed) == (3, 6)
    assert len(found.plan.placements) == 5
    assert sum(bool(one.previous_allocation) for one in found.plan.placements) == 3
    assert found.failed["web"].coalesced_failures == 3
    assert len(found.plan.stops) == 3
    assert cluster.state.allocations == before.allocations
    assert cluster.state.jobs == before.jobs


def test_a_dry_run_of_a_new_job_plans_its_placements_without_storing_it():
    cluster = Cluster().add(roomy(1))

    found = finish(dry_run(cluster.state, job(group(count=2)), 1, cluster.now_ns))

    assert [one.name for one in found.plan.placements] == ["job.web[0]", "job.web[1]"]
    assert cluster.state.job(JOB) is None


def test_a_dry_run_respects_the_reschedule_delay_like_a_registration():
    """It failed just now, and has no evaluation of its own: nobody wanted it any more."""
    cluster = Cluster().add(roomy(1)).register(job(group(count=1))).settle()
    cluster.fail(*cluster.live()).deregister().rest()
    wanted = replace(
        job(group(count=1)), create_index=cluster.state.jobs[JOB].create_index
    )

    found = finish(dry_run(cluster.state, wanted, cluster.index, cluster.now_ns))
    cluster.register(wanted).settle()

    assert found.plan.placements == ()
    assert cluster.live() == []


# From registration to the last report


def one_of(kind=JobType.SERVICE):
    return job(group(count=1), kind=kind)


def waiting():
    """A job that waits for room, beside a node that is closed."""
    closed = roomy(1, scheduling_eligibility="ineligible")
    return Cluster().add(closed).register(one_of()).settle()


def test_a_blocked_job_is_placed_on_a_node_that_becomes_eligible():
    cluster = waiting().set_eligibility(1, "eligible").lead()

    assert [one.node_name for one in cluster.live()] == ["node-1"]
    assert cluster.evaluations("blocked") == []


@pytest.mark.parametrize("is_opened", [True, False])
def test_a_cancelled_drain_unblocks_a_job_only_if_it_marks_the_node_eligible(is_opened):
    cluster = waiting().drain(1)

    cluster.stop_drain(1, mark_eligible=is_opened).lead()

    assert len(cluster.live()) == is_opened


def test_a_blocked_evaluation_has_escaped_computed_class_and_no_class_eligibility():
    """V44: nothing is said of classes, everything may be of use."""
    nodes = roomy(1, cpu=50, node_class="big"), roomy(2, node_class="other")
    wanted = job(group(count=1, constraints=(CONSTRAINT,)))
    cluster = Cluster().add(*nodes).register(wanted).settle()

    ended, blocked = cluster.evaluations()
    assert blocked.escaped_computed_class
    assert blocked.class_eligibility is None
    metric = ended.failed_tg_allocs["web"]
    assert (metric.nodes_filtered, metric.nodes_exhausted) == (1, 1)


def test_driver_health_is_checked_for_each_node_of_a_class():
    """Health of drivers is no part of the class."""
    ill = {"exec": Driver(detected=True, healthy=False)}
    cluster = Cluster().add(roomy(1, drivers=ill), roomy(2), roomy(3, drivers=ill))

    cluster.register(job(group(count=4))).settle()

    assert {one.node_name for one in cluster.live()} == {"node-2"}


def test_a_reschedule_penalises_the_node_of_the_failure():
    """The node where it failed is the fuller one, and would be the better one else."""
    policy = replace(ALWAYS, delay=SECOND_NS)
    wanted = job(group(count=1, reschedule_policy=policy))
    other = job(sized(500), id="other", name="other")
    cluster = Cluster().add(roomy(1)).register(other).register(wanted).settle()
    (first,) = cluster.live()
    cluster.add(roomy(2))

    cluster.fail(first).settle()

    (second,) = cluster.live()
    assert (first.node_name, second.node_name) == ("node-1", "node-2")
    assert second.metrics is not None
    scores = {one.node_id: one.scores for one in second.metrics.score_meta_data or ()}
    penalties = {id_: each["node-reschedule-penalty"] for id_, each in scores.items()}
    assert penalties == {first.node_id: -1.0, second.node_id: 0.0}


# System jobs


def test_a_system_job_gets_one_allocation_on_each_node():
    nodes = [roomy(number) for number in range(10)]
    cluster = Cluster().add(*nodes).register(one_of(SYSTEM)).settle()

    made = cluster.live()
    assert {one.node_id for one in made} == {one.id for one in nodes}
    assert [one.name for one in made] == ["job.web[0]"] * 10
    metrics = [one.metrics for one in made if one.metrics is not None]
    assert [metric.nodes_available for metric in metrics] == [{"dc1": 10}] * 10
    (evaluation,) = cluster.evaluations()
    assert evaluation.queued_allocations == {"web": 0}


def test_a_system_job_without_nodes_gets_no_blocked_evaluation():
    cluster = Cluster().register(one_of(SYSTEM)).settle()

    (evaluation,) = cluster.evaluations()
    assert evaluation.status == "complete"
    assert len(cluster.entries) == 2, "no plan"


@pytest.mark.parametrize("is_destructive", [True, False])
def test_a_new_version_of_a_system_job_runs_on_the_same_nodes(is_destructive):
    nodes = [roomy(number) for number in range(10)]
    cluster = Cluster().add(*nodes).register(one_of(SYSTEM)).settle().obey()
    before = {one.id: one.node_key for one in cluster.live()}
    wanted = one_of(SYSTEM)
    changed_job = (
        with_command(wanted) if is_destructive else replace(wanted, priority=70)
    )

    cluster.register(changed_job).settle()

    after = cluster.live()
    assert sorted(one.node_key for one in after) == sorted(before.values())
    assert {one.job_version for one in after} == {1}
    assert ({one.id for one in after} == before.keys()) is not is_destructive


# Nodes that go and come back


def test_a_replacement_stays_when_the_lost_allocations_node_returns():
    cluster = Cluster().add(roomy(1)).register(one_of()).settle().obey().add(roomy(2))
    (first,) = cluster.live()

    cluster.set_status(1, NodeStatus.DOWN).rest()

    lost = cluster.state.allocations[first.id]
    assert (lost.client_status, lost.desired_status) == ("lost", "stop")
    (second,) = cluster.live()
    assert second.node_name == "node-2"
    assert cluster.state.job_summaries[JOB].summary["web"].lost == 1

    cluster.set_status(1, NodeStatus.READY).lead()
    cluster.report(lost, client_status="complete").rest()

    bins = cluster.state.job_summaries[JOB].summary["web"]
    assert (bins.lost, bins.complete, bins.running) == (0, 1, 1)
    assert [one.id for one in cluster.live()] == [second.id]


def test_a_service_leaves_a_datacenter_that_its_job_no_longer_names():
    wanted = job(group(count=1))
    cluster = Cluster().add(roomy(1), roomy(2, datacenter="dc2"))
    cluster.register(wanted).rest()

    cluster.register(replace(wanted, datacenters=("dc2",))).rest()

    assert [one.node_key for one in cluster.live()] == [cluster.key(2)]
