"""Tests rolling updates and canaries, from a job's registration to the end of its deployment."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.allocation import DeploymentStatus, TaskState
from nodestate.model.command import (
    FailDeployment,
    MarkAllocations,
    PauseDeployment,
    PromoteDeployment,
)
from nodestate.model.deployment import (
    NEEDS_AUTO_PROMOTION,
    NEEDS_PROMOTION,
    NEWER_JOB,
    Deployment,
    DeploymentGroup,
)
from nodestate.model.job import Constraint, JobType, UpdateStrategy
from nodestate.model.node import NodeStatus
from nodestate.model.text import Timestamp
from nodestate.model.versions import DEFAULT_DEPLOYMENTS_VERSION
from nodestate.planning import plan
from nodestate.planning.deployments import plan_deployments
from nodestate.planning.forecast import dry_run
from nodestate.planning.moves import missing_work
from nodestate.planning.scheduling import Scheduling
from tests.build import new_state
from tests.planning.clusters import Cluster, roomy
from tests.planning.flaky import HOUR_NS, Flaky
from tests.planning.rolling import (
    DEADLINE_S,
    Rolling,
    home,
    running,
    service,
    updating,
    with_group,
)
from tests.planning.works import SECOND_NS, changed, group, job, with_command
from tests.steps import finish

ONLY_NODE_9 = (
    Constraint(l_target="${node.unique.name}", operand="=", r_target="node-9"),
)


@pytest.mark.parametrize("max_parallel", [1, 2, 3])
def test_each_step_waits_for_the_health_of_the_one_before(max_parallel):
    cluster = updating(max_parallel=max_parallel)

    for done in range(0, 4, max_parallel):
        new_count = min(4, done + max_parallel)
        assert cluster.versions() == [1] * new_count + [0] * (4 - new_count)
        assert (cluster.waits(), cluster.job.stable) == ("health", False)
        cluster.obey().lead()

    assert (cluster.deployment.status, cluster.job.stable) == ("successful", True)


def test_a_new_deployment_has_every_field_set_from_its_job_and_its_evaluation():
    cluster = running(service())
    update = {"canary": 1, "auto_promote": True, "auto_revert": True}
    wanted = service("new", **update)
    unpaced = group("unpaced", 1)
    cluster.register(
        replace(wanted, priority=70, task_groups=(unpaced, *wanted.task_groups))
    )
    registered = cluster.index

    cluster.settle()

    assert cluster.evaluations()[-1].deployment_id == cluster.deployment.id
    assert cluster.deployment == Deployment(
        id=cluster.deployment.id,
        job_id="job",
        job_version=1,
        job_create_index=cluster.job.create_index,
        job_modify_index=registered,
        job_spec_modify_index=registered,
        eval_priority=70,
        status_description=NEEDS_AUTO_PROMOTION,
        task_groups={
            "web": DeploymentGroup(
                auto_revert=True,
                auto_promote=True,
                progress_deadline=DEADLINE_S * SECOND_NS,
                require_progress_by=Timestamp(cluster.now_ns + DEADLINE_S * SECOND_NS),
                desired_total=4,
                desired_canaries=1,
                placed_allocs=1,
                placed_canaries=(cluster.canaries()[0].id,),
            )
        },
        create_index=registered + 1,
        modify_index=registered + 1,
        create_time=cluster.now_ns,
        modify_time=cluster.now_ns,
    )


def put(cluster, allocation, **fields):
    cluster.state.put(State.allocations, replace(allocation, **fields))


UNJUDGED = {"deployment_status": None}
PENDING = UNJUDGED | {"client_status": "pending"}


@pytest.mark.parametrize("kind", [JobType.SERVICE, JobType.SYSTEM])
@pytest.mark.parametrize("younger_index", [2, 1], ids=["own", "capped"])
def test_the_least_healthy_allocations_are_replaced_first(kind, younger_index):
    def wanted(command):
        count = 1 if kind is JobType.SYSTEM else 5
        return replace(service(command, count, max_parallel=5), type=kind)

    cluster = running(wanted("old"), 5)
    serving, older, younger, pending, broken = cluster.instances()
    put(cluster, older, create_index=1, create_time=1, **UNJUDGED)
    put(cluster, younger, create_index=younger_index, create_time=2, **UNJUDGED)
    put(cluster, pending, create_index=0, **PENDING)
    put(
        cluster,
        broken,
        create_index=0,
        deployment_status=DeploymentStatus(healthy=False),
    )

    (evaluation,) = cluster.register(wanted("new")).pending()
    placements = cluster.plan(Scheduling(evaluation), evaluation).plan.placements

    assert [one.previous_allocation for one in placements] == [
        one.id for one in (broken, pending, younger, older, serving)
    ]


@pytest.mark.parametrize(
    ("fields", "has_own_block", "replaced_count"),
    [
        (PENDING, False, 3),
        (PENDING, True, 1),
        (UNJUDGED, False, 1),
        ({"client_status": "pending"}, False, 1),
        (PENDING | {"was_healthy": True}, False, 1),
        (PENDING | {"task_states": {"app": TaskState(restarts=1)}}, False, 1),
    ],
)
def test_only_allocations_that_never_ran_are_replaced_beyond_the_default_max_parallel(
    fields, has_own_block, replaced_count
):
    cluster = running(service(count=3), 1)
    for one in cluster.live():
        put(cluster, one, **fields)

    cluster.register(replace(service("new", 3), explicit_update=has_own_block)).settle()

    assert sum(cluster.versions()) == replaced_count


def test_with_a_max_parallel_of_0_all_change_at_once():
    first = service(max_parallel=0)
    cluster = running(first)

    cluster.register(with_command(first)).lead()

    assert cluster.versions() == [1] * 4
    assert not cluster.state.deployments


def needs_no_rollout(*_):
    yield
    return False


def test_a_job_from_before_the_upgrade_gets_a_deployment_with_its_next_version():
    cluster = Rolling(new_state(version=3))
    with pytest.MonkeyPatch.context() as patch:
        # State version 3 has no deployments, so its entries have none.
        patch.setattr(plan, "needs_rollout", needs_no_rollout)
        cluster.add(roomy(0)).register(service()).rest()

    cluster.upgrade()
    cluster.register(service()).rest()
    assert (cluster.versions(), len(cluster.state.deployments)) == ([0] * 4, 0)

    cluster.register(service("new")).lead()
    assert cluster.versions() == [1, 0, 0, 0]


def test_no_progress_deadline_runs_while_nothing_can_be_placed():
    cluster = running(service(), node_count=0)

    cluster.wait(2 * DEADLINE_S)
    assert (cluster.progress.placed_allocs, cluster.waits()) == (0, "room")
    assert not cluster.progress.require_progress_by.ns

    cluster.add(roomy(0)).rest()
    assert cluster.deployment.status == "successful"


def test_an_update_that_no_longer_fits_in_place_is_paced_too():
    cluster = running(service())

    cluster.add(roomy(9)).register(replace(service(), constraints=ONLY_NODE_9)).lead()

    assert cluster.versions() == [1, 0, 0, 0]


def test_a_newer_version_first_replaces_allocations_that_are_not_healthy_yet():
    cluster = updating()
    cluster.obey().lead()
    first_id = cluster.deployment.id

    cluster.register(service("newer")).lead()

    assert (cluster.versions(), cluster.serving()) == ([1, 2, 0, 0], 3)
    assert cluster.state.deployments[first_id].status_description == NEWER_JOB


def test_a_failed_allocation_that_a_new_version_replaces_is_only_stopped():
    cluster = running(service())
    failed = cluster.instances()[2]

    cluster.fail(failed).register(service("new")).lead()

    stored = cluster.state.allocations[failed.id]
    assert (stored.desired_status, stored.followup_eval_id) == ("stop", "")
    assert cluster.versions() == [0, 0, 1, 0]


def test_a_failed_allocation_is_rescheduled_before_the_rollout_goes_on():
    cluster = updating(max_parallel=2)
    first, second = cluster.unjudged()

    cluster.judge(first).fail(second).lead()
    assert (cluster.versions(), cluster.waits()) == ([1, 0, 0], "reschedule")

    cluster.wait(5)
    cluster.rest()
    assert (cluster.deployment.status, cluster.progress.placed_allocs) == (
        "successful",
        5,
    )


def test_a_dry_run_counts_the_first_rollout_step_as_updated_and_the_rest_as_deferred():
    cluster = running(service())
    proposed = changed(cluster.job, task_groups=service("new").task_groups)

    found = finish(dry_run(cluster.state, proposed, cluster.index, cluster.now_ns))

    changes = found.changes["web"]
    assert (changes.updated, changes.deferred, changes.ignored) == (1, 3, 3)


@pytest.mark.parametrize("canary", [0, 1])
@pytest.mark.parametrize("which", [Rolling.unjudged, Rolling.instances])
def test_an_allocation_that_reports_complete_is_replaced_at_once(which, canary):
    cluster = updating(canary=canary)
    cluster.report(which(cluster)[-1], client_status="complete").lead()

    assert len(cluster.live()) == 4 + canary


def test_the_watcher_replaces_a_complete_allocation_if_the_report_made_no_evaluation():
    cluster = Rolling(new_state(version=DEFAULT_DEPLOYMENTS_VERSION - 1))
    cluster.add(*map(roomy, range(6))).register(service("old")).rest()
    cluster.register(service("new")).lead()

    cluster.report(*cluster.unjudged(), client_status="complete")
    assert cluster.pending() == []

    assert len(cluster.lead().live()) == 4


@pytest.mark.parametrize("priorities", [[60], [60, 70]])
def test_a_never_healthy_allocation_is_replaced_first_after_an_in_place_update(
    priorities,
):
    cluster = running(service(count=0))
    cluster.register(service()).lead()
    *serving, starting = cluster.instances()
    cluster.judge(*serving).report(starting, client_status="running")
    for priority in priorities:
        cluster.register(replace(service(), priority=priority)).lead()

    cluster.register(service("new")).lead()

    assert [one.id for one in cluster.instances()[:3]] == [one.id for one in serving]
    assert cluster.instances()[3].previous_allocation == starting.id


def test_a_rollout_step_after_an_in_place_update_is_dropped_if_an_allocation_fails_meanwhile():
    cluster = running(service())
    cluster.register(replace(service(), priority=60)).lead().register(service("new"))
    scheduling = Scheduling(cluster.pending()[0])
    command = finish(scheduling.plan(cluster.state, cluster.index, cluster.now_ns))

    cluster.fail(cluster.instances()[3]).propose(scheduling, command)

    assert cluster.versions() == [1, 1, 1]


def test_the_watcher_survives_a_purge_between_its_steps():
    cluster = updating().register(replace(service(), id="other")).lead()
    first, second = sorted(cluster.state.active_deployment_ids)

    steps = plan_deployments(cluster.state, cluster.now_ns + DEADLINE_S * SECOND_NS)
    next(steps)
    cluster.deregister(cluster.state.deployments[first].job_key, is_purge=True)
    assert finish(steps).ids == (second,)


@pytest.mark.parametrize(
    "change",
    [
        lambda one: one.register(service("new")),
        lambda one: one.deregister(is_purge=True),
    ],
)
def test_a_plan_starts_no_deployment_of_a_version_that_is_gone(change):
    cluster = Rolling().add(roomy(1)).register(service())
    (evaluation,) = cluster.pending()
    plan = cluster.plan(Scheduling(evaluation), evaluation)
    change(cluster)

    cluster.accept(plan)

    assert cluster.state.deployments == cluster.state.allocations == {}


def test_a_version_whose_allocations_are_all_collected_is_not_deployed_again():
    cluster = running(service(count=1), 1)
    done, (only,) = cluster.deployment, cluster.live()
    cluster.state.remove(State.allocations, only.id)

    cluster.register(service(count=1)).settle()

    assert (cluster.deployment, len(cluster.live())) == (done, 1)


def test_a_stagger_does_not_pace_a_batch_job():
    update = UpdateStrategy(max_parallel=1, stagger=SECOND_NS)
    first = job(group(count=3), kind=JobType.BATCH, update=update)

    cluster = running(first, 1).register(with_command(first))

    cluster.evaluate(*cluster.pending())

    assert cluster.versions() == [1] * 3


# Drains and lost nodes


@pytest.mark.parametrize(
    "hold",
    [
        lambda cluster: cluster.ask(PauseDeployment, is_paused=True),
        lambda cluster: cluster.ask(FailDeployment),
        lambda cluster: cluster.register(service("newer", canary=1)),
    ],
    ids=["paused", "failed", "canaries"],
)
def test_a_lost_allocation_is_not_collected_before_it_is_replaced(hold):
    cluster = running(service(), node_count=4, cpu=100)
    cluster.register(service("new")).lead()
    hold(cluster)
    lost = cluster.instances()[3]
    cluster.set_status(home(lost), NodeStatus.DOWN).rest().collect()

    cluster.add(roomy(9)).rest().collect()

    assert len(cluster.instances()) == 4
    assert lost.id not in cluster.state.allocations


def test_a_drain_waits_for_an_update():
    cluster = updating()

    cluster.drain(home(cluster.instances()[3])).lead()
    assert cluster.serving() == 3

    cluster.rest()
    assert (cluster.versions(), cluster.state.draining_keys) == ([1] * 4, {})


def test_an_update_waits_for_a_drain():
    cluster = running(service())

    cluster.drain(home(cluster.instances()[3])).move()
    cluster.register(service("new")).lead()

    assert cluster.versions() == [0, 0, 0, 1]


def test_a_drain_does_not_count_on_an_unhealthy_allocation():
    cluster = updating()
    cluster.judge(*cluster.unjudged(), is_healthy=False)
    assert cluster.waits() == "unhealthy"

    cluster.drain(home(cluster.instances()[3])).lead()

    assert cluster.serving() == 3


@pytest.mark.sweep
@pytest.mark.parametrize(
    "overtake",
    [
        lambda cluster: Cluster.move(cluster.drain(home(cluster.instances()[3]))),
        lambda cluster: cluster.fail(cluster.instances()[3]),
        lambda cluster: cluster.set_status(
            home(cluster.instances()[3]), NodeStatus.DOWN
        ),
        lambda cluster: cluster.ask(PauseDeployment, is_paused=True),
        lambda cluster: cluster.ask(FailDeployment),
        lambda cluster: cluster.register(service("newer")),
    ],
    ids=["drain", "failure", "lost node", "pause", "fail", "newer version"],
)
def test_a_rollout_step_is_dropped_if_a_conflicting_change_races_its_plan(overtake):
    cluster = updating()
    cluster.obey().watch()
    scheduling = Scheduling(cluster.pending()[0])
    command = finish(scheduling.plan(cluster.state, cluster.index, cluster.now_ns))
    (stop,) = command.plan.stops

    overtake(cluster)
    cluster.propose(scheduling, command)

    assert not cluster.state.allocations[stop.id].is_terminal
    assert scheduling.is_open


def test_an_allocation_that_was_healthy_and_lost_does_not_count_towards_success():
    cluster = updating(count=2)
    cluster.obey().set_status(home(cluster.instances()[0]), NodeStatus.DOWN).lead()

    cluster.obey().lead()

    assert (cluster.progress.healthy_allocs, cluster.waits()) == (2, "health")


def test_a_paused_deployment_replaces_what_is_lost_or_failed_and_nothing_else():
    cluster = updating()
    cluster.ask(PauseDeployment, is_paused=True)
    *_, failed, lost = cluster.instances()

    cluster.fail(failed).set_status(home(lost), NodeStatus.DOWN)
    cluster.wait(5)
    cluster.rest()

    assert (cluster.versions(), cluster.waits()) == ([1, 0, 1, 1], "resume")


# Canaries


def test_healthy_canaries_wait_for_promotion_and_then_take_over_their_names():
    cluster = updating(canary=1)
    (canary,) = cluster.canaries()
    cluster.obey().wait(2 * DEADLINE_S)
    assert (cluster.versions(), cluster.waits()) == ([0] * 4, "promotion")
    assert cluster.deployment.status_description == NEEDS_PROMOTION

    cluster.ask(PromoteDeployment, is_all=True)
    cluster.lead()

    assert cluster.versions() == [1, 1, 0, 0]
    assert cluster.instances()[0].id == canary.id


def test_a_version_right_after_a_promotion_leaves_each_name_once():
    cluster = updating(canary=1).obey()
    cluster.ask(PromoteDeployment, is_all=True)

    cluster.register(service("newer")).rest()

    assert [one.index for one in cluster.instances()] == [0, 1, 2, 3]


def test_an_unhealthy_canary_prevents_automatic_promotion():
    cluster = updating(canary=2, auto_promote=True)

    cluster.judge(cluster.canaries()[0], is_healthy=False).rest()

    assert cluster.deployment.status_description == NEEDS_AUTO_PROMOTION
    assert cluster.versions() == [0] * 4


def test_beside_canaries_a_replacement_runs_the_old_version_by_its_constraints():
    cluster = running(service())
    new = replace(service("new", canary=1), constraints=ONLY_NODE_9)
    old = cluster.instances()[1]
    cluster.register(new).lead().fail(old)

    cluster.wait(5)

    assert (cluster.versions(), cluster.waits()) == ([0] * 4, "room")
    assert cluster.instances()[1].deployment_id == old.deployment_id


def test_beside_canaries_a_lost_allocation_is_replaced_once_there_is_room():
    cluster = running(service(), node_count=5, cpu=100)
    cluster.register(service("new", canary=1)).rest()
    cluster.set_status(home(cluster.instances()[2]), NodeStatus.DOWN).rest()
    assert cluster.versions() == [0] * 3

    cluster.add(roomy(9)).rest()

    assert cluster.versions() == [0] * 4


def test_a_drained_canary_keeps_its_name_and_is_still_promoted():
    cluster = updating(canary=2, auto_promote=True)
    first = cluster.canaries()[0]

    cluster.judge(first).drain(home(first)).lead()
    assert [one.index for one in cluster.canaries()] == [0, 1]
    assert cluster.canaries()[0].previous_allocation == first.id

    cluster.rest()
    assert (cluster.deployment.status, cluster.versions()) == ("successful", [1] * 4)


def test_a_canary_that_is_lost_after_the_deadline_gets_a_new_deadline():
    cluster = updating(canary=1)
    cluster.obey().wait(2 * DEADLINE_S)

    cluster.set_status(home(cluster.canaries()[0]), NodeStatus.DOWN).rest()

    assert cluster.waits() == "promotion"


def test_the_canaries_of_a_failed_deployment_are_stopped_once():
    cluster = updating(canary=2)
    cluster.ask(FailDeployment)
    cluster.lead()
    assert (cluster.canaries(), cluster.versions()) == ([], [0] * 4)

    cluster.register(service("new", canary=2))
    scheduling = Scheduling(cluster.pending()[0])

    assert finish(scheduling.plan(cluster.state, cluster.index, cluster.now_ns)) is None


def test_a_version_without_an_update_block_stops_the_canaries():
    cluster = updating(canary=2)

    cluster.register(replace(service(), explicit_update=UNSET)).lead()

    assert (cluster.canaries(), cluster.versions()) == ([], [2] * 4)


def test_canaries_are_placed_also_if_only_a_later_plan_finds_them_needed(monkeypatch):
    cluster = running(service())
    last = max(cluster.live(), key=lambda one: one.id)
    elsewhere = replace(ONLY_NODE_9[0], operand="!=", r_target=last.node_name)
    monkeypatch.setattr(plan, "PLACEMENTS_MAX", 2)

    cluster.register(replace(service(canary=1), constraints=(elsewhere,))).rest()

    assert [one.name for one in cluster.canaries()] == [last.name]
    assert cluster.waits() == "promotion"


def test_a_complete_canary_is_not_collected_before_the_watcher_has_seen_it():
    cluster = updating(canary=1)
    cluster.report(*cluster.canaries(), client_status="complete").collect()

    assert len(cluster.lead().canaries()) == 1


def test_a_surplus_canary_that_the_plan_stops_does_not_count_towards_success():
    cluster = updating(count=1, canary=2).obey()
    staying, _ = cluster.canaries()
    cluster.ask(PromoteDeployment, is_all=True)
    scheduling = Scheduling(cluster.pending()[0])
    command = finish(scheduling.plan(cluster.state, cluster.index, cluster.now_ns))

    cluster.fail(staying).propose(scheduling, command)

    assert (cluster.deployment.status, cluster.job.stable) == ("running", False)


# System jobs


def system(command):
    update = UpdateStrategy(max_parallel=2, stagger=4 * SECOND_NS)
    return with_command(
        job(group(count=1), kind=JobType.SYSTEM, update=update), command
    )


def test_a_system_job_is_replaced_in_steps_that_other_evaluations_do_not_hasten():
    cluster = running(system("old"), node_count=5)
    (first,) = cluster.register(system("new")).pending()

    cluster.evaluate(first)
    (second,) = cluster.pending()
    cluster.evaluate(cluster.register(system("new")).pending()[1])

    assert sum(cluster.versions()) == 2
    assert (second.triggered_by, second.wait) == ("rolling-update", 4 * SECOND_NS)
    assert cluster.state.evaluations[first.id].next_eval == second.id
    for new_count in (4, 5):
        cluster.evaluate(*cluster.pending())
        assert sum(cluster.versions()) == new_count
    assert not cluster.pending()
    assert not cluster.state.deployments


@pytest.mark.parametrize(("max_parallel", "new_count"), [(4, 4), (5, 4)])
def test_a_system_rollout_step_places_up_to_the_plans_placement_limit(
    monkeypatch, max_parallel, new_count
):
    cluster, new = running(system("old"), node_count=6), system("new")
    new = replace(new, update=replace(new.update, max_parallel=max_parallel))
    monkeypatch.setattr(plan, "PLACEMENTS_MAX", 4)

    cluster.evaluate(*cluster.register(new).pending())

    assert sum(cluster.versions()) == new_count


@pytest.mark.parametrize("left_out", ["max_parallel", "stagger"])
def test_a_system_job_without_a_pace_is_replaced_at_once(left_out):
    cluster, new = running(system("old"), node_count=5), system("new")
    new = replace(new, update=replace(new.update, **{left_out: 0}))

    cluster.evaluate(*cluster.register(new).pending())

    assert (sum(cluster.versions()), cluster.pending()) == (5, [])


def promoted_over_a_later_allocation():
    """Return a cluster and its promoted canary, whose old namesake was placed after the canary."""
    cluster = running(service(count=1)).register(service("new", count=1, canary=1))
    cluster.rest()
    (canary,) = cluster.canaries()
    cluster.do(MarkAllocations, ids=(cluster.instances()[0].id,)).rest()
    assert cluster.instances()[0].create_index > canary.create_index
    cluster.ask(PromoteDeployment, is_all=True)
    cluster.rest()
    assert [one.id for one in cluster.live()] == [canary.id]
    return cluster, cluster.state.allocations[canary.id]


@pytest.mark.parametrize("end", ["moved", "complete"])
def test_a_promoted_canary_is_the_predecessor_though_the_old_version_was_placed_later(
    end,
):
    cluster, canary = promoted_over_a_later_allocation()
    numbers = range(len(cluster.state.nodes))
    for number in numbers:
        cluster.set_eligibility(number, "ineligible")
    if end == "moved":
        cluster.do(MarkAllocations, ids=(canary.id,))
    else:
        cluster.report(canary, client_status="complete")
    cluster.rest()

    for number in numbers:
        cluster.set_eligibility(number, "eligible")
    cluster.wait(60)
    cluster.rest()

    assert [one.previous_allocation for one in cluster.live()] == [canary.id]


def test_a_moved_promoted_canary_is_missed_though_the_old_version_was_placed_later():
    cluster, canary = promoted_over_a_later_allocation()
    for number in range(len(cluster.state.nodes)):
        cluster.set_eligibility(number, "ineligible")

    cluster.do(MarkAllocations, ids=(canary.id,)).rest()

    (missing,) = finish(missing_work(cluster.state, canary.node_key, cluster.now_ns))
    assert missing.moved.id == canary.id


def test_a_reconnected_original_is_the_predecessor_though_a_newer_version_replaced_it():
    def patient(command):
        return with_group(service(command, count=1), max_client_disconnect=HOUR_NS)

    cluster = running(patient("old"), node_count=2)
    (original,) = cluster.live()
    Flaky.miss(cluster, home(original))
    cluster.rest().wait(60)
    cluster.rest().register(patient("new")).settle()
    (newer,) = (one for one in cluster.live() if one.job_version == 1)
    cluster.set_eligibility(home(newer), "ineligible").ask(FailDeployment)
    cluster.report(newer, client_status="complete").rest()
    cluster.set_status(home(original), NodeStatus.READY)
    cluster.report(original, client_status="running").rest()

    cluster.set_eligibility(home(original), "ineligible")
    cluster.do(MarkAllocations, ids=(original.id,)).rest()
    cluster.set_eligibility(home(original), "eligible").wait(60)

    assert [one.previous_allocation for one in cluster.rest().live()] == [original.id]
