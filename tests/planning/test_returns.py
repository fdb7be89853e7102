"""Tests which allocations a node takes back on its return from `down`, and which work it
does not get yet.
"""

import pytest
from msgspec.structs import replace

from nodestate.fsm.returns import as_told_to_agent
from nodestate.fsm.withholding import JUST_RETURNED
from nodestate.model.allocation import DesiredTransition
from nodestate.model.batch import Periodic
from nodestate.model.command import MarkAllocations, PromoteDeployment
from nodestate.model.node import DrainStrategy, NodeStatus
from nodestate.model.versions import RETURNS_VERSION
from nodestate.planning.forecast import dry_run
from nodestate.planning.preview import DrainSimulation, private_copy
from nodestate.planning.scheduling import Scheduling
from tests.build import set_version
from tests.fsm.images import encode_state
from tests.fsm.pooling import force_launch
from tests.fsm.saving import load, pieces_of
from tests.fsm.versions import around
from tests.planning.clusters import roomy
from tests.planning.doubting import (
    AWAITED,
    BATCH,
    STATELESS,
    STICKY,
    SYSTEM,
    Doubting,
    job,
    running,
)
from tests.planning.flaky import HOUR_NS
from tests.planning.rolling import with_group
from tests.planning.works import SECOND_NS
from tests.steps import finish

SYSBATCH = {"kind": "sysbatch"}


def alone(wanted):
    """A fleet of one, whose node is down."""
    return running(wanted, 1).lose(1).rest()


def is_taken_back(cluster):
    original_id = cluster.original.id
    is_kept = not as_told_to_agent(cluster.state, cluster.original).is_terminal
    cluster.set_status(1, NodeStatus.INITIALIZING)
    is_wanted = not cluster.state.allocations[original_id].is_server_terminal
    assert is_kept == is_wanted, "the agent is told of a stop exactly if that stands"
    return is_wanted


@pytest.mark.parametrize("fields", [STATELESS, SYSTEM, SYSBATCH, *AWAITED])
def test_work_is_lost_while_its_node_is_away_and_runs_on_when_the_node_returns(fields):
    cluster = alone(job(**fields))
    assert (cluster.status, cluster.statuses()) == ("down", ["lost"])

    cluster.back(1).rest()

    assert (cluster.statuses(), cluster.stopped()) == (["running"], [])
    assert not cluster.evaluations("blocked")
    counts = cluster.state.job_summaries[cluster.job.key].summary["g"]
    assert (counts.running, counts.lost, counts.queued) == (1, 0, 0)


def test_a_node_that_registers_again_takes_its_work_back():
    cluster = alone(job(**STICKY)).add(roomy(1, 9000)).lead()

    assert cluster.statuses() == ["unknown"]


def test_work_is_taken_back_after_each_of_several_silences():
    cluster = alone(job()).back(1).rest().lose(1).rest().back(1).rest()

    assert cluster.statuses() == ["running"]


def test_work_is_taken_back_if_its_node_falls_silent_again_before_it_reports():
    cluster = alone(job()).set_status(1, NodeStatus.INITIALIZING).lose(1).rest()
    assert (cluster.status, cluster.statuses()) == ("down", ["lost"])

    assert cluster.back(1).rest().statuses() == ["running"]


@around(RETURNS_VERSION)
def test_lost_work_is_taken_back_only_from_the_new_state_version_on(version, is_new):
    cluster = running(job(), 1)
    set_version(cluster.state, version)

    assert is_taken_back(cluster.lose(1).rest()) is is_new


def test_a_node_marked_down_without_keeps_work_takes_no_lost_work_back():
    assert not is_taken_back(running(job(), 1).miss(1).rest())


def test_a_node_that_has_said_itself_that_it_is_down_takes_nothing_back():
    cluster = alone(job()).back(1).rest().set_status(1, NodeStatus.DOWN).rest()

    assert not is_taken_back(cluster)


@pytest.mark.parametrize(
    "block", [{"Disconnect": {"LostAfter": 0}}, {"StopAfterClientDisconnect": 1000}]
)
def test_work_with_its_own_disconnect_settings_is_not_taken_back(block):
    assert not is_taken_back(alone(job(**block)))


def test_work_is_taken_back_on_a_node_that_another_group_keeps_disconnected():
    patient = replace(job(MaxClientDisconnect=HOUR_NS), id="patient")
    cluster = running(job(), 1).register(patient).rest().lose(1).rest()
    assert (cluster.status, cluster.statuses()) == ("disconnected", ["lost", "unknown"])

    assert is_taken_back(cluster)


def scaled(cluster, *counts):
    for count in counts:
        cluster.register(with_group(cluster.job, count=count)).lead()
    return cluster


def stop_and_run(cluster):
    wanted = cluster.job
    cluster.deregister().lead().register(wanted)


def purge_and_run(cluster):
    wanted = cluster.job
    cluster.deregister(is_purge=True).lead().register(wanted)


def stop_long_ago(cluster):
    stop_and_run(cluster)
    scaled(cluster, *range(2, 10))


def stop_the_allocation(cluster):
    migrate = DesiredTransition(migrate=True)
    cluster.do(MarkAllocations, ids=(cluster.original.id,), transition=migrate)


CALLED_OFF = {
    "replaced": lambda cluster: cluster.add(roomy(2)),
    "job stopped": lambda cluster: cluster.deregister(),
    "job purged": lambda cluster: cluster.deregister(is_purge=True),
    "stopped and run": stop_and_run,
    "purged and run": purge_and_run,
    "stopped many versions ago": stop_long_ago,
    "allocation stopped": stop_the_allocation,
    "task changed": lambda cluster: cluster.register(job(user="new")),
    "job changed": lambda cluster: cluster.register(replace(job(), meta={"a": "b"})),
    "scaled away": lambda cluster: scaled(cluster, 0),
    "scaled away and back": lambda cluster: scaled(cluster, 0, 1),
    "drained": lambda cluster: cluster.drain(1),
    "drained and opened": lambda x: x.drain(1).lead().set_eligibility(1, "eligible"),
}


@pytest.mark.sweep
@pytest.mark.parametrize("name", CALLED_OFF)
def test_lost_work_that_was_replaced_stopped_or_changed_meanwhile_is_not_taken_back(
    name,
):
    cluster = alone(job())
    told_index = cluster.original.alloc_modify_index

    CALLED_OFF[name](cluster)

    assert not is_taken_back(cluster.lead())
    assert cluster.original.alloc_modify_index > told_index


def test_work_is_taken_back_if_the_removal_of_its_group_is_undone_in_time():
    cluster = running(job(), 1).register(job(Name="other")).lose(1)

    assert is_taken_back(cluster.register(job()).rest())


def test_a_late_replacement_raises_the_lost_allocations_alloc_modify_index():
    cluster = alone(job())
    told_index = cluster.original.alloc_modify_index

    cluster.add(roomy(2)).lead()

    assert cluster.original.alloc_modify_index > told_index


def test_work_that_was_collected_is_placed_anew():
    cluster = alone(job(**SYSTEM))
    original_id = cluster.original.id

    cluster.collect()

    assert cluster.back(1).rest().statuses() == ["running"]
    assert cluster.original.id != original_id


def test_a_nodes_silence_record_survives_a_snapshot_and_is_removed_by_a_purge():
    cluster = alone(job())
    loaded = load(pieces_of(cluster.state))
    assert loaded.silences == cluster.state.silences != {}
    assert encode_state(loaded) == encode_state(cluster.state)

    assert cluster.purge(1).state.silences == {}


def test_work_that_was_stopping_when_its_node_fell_silent_is_not_taken_back():
    cluster = running(job(), 1).register(job(user="new")).lead()

    assert not is_taken_back(cluster.lose(1).rest())


def test_lost_work_that_was_still_waiting_for_its_predecessor_is_not_taken_back():
    cluster = running(job(**STICKY), 2).drain(1).lead().lose(2).lead()
    (waiting,) = cluster.on(2)

    cluster.back(2).lead()

    assert cluster.state.allocations[waiting.id].client_status == "lost"


def test_work_of_a_node_that_was_draining_is_not_taken_back():
    cluster = running(job(**BATCH), 1).drain(1).lead().lose(1).settle()

    assert not is_taken_back(cluster)


def test_work_whose_job_was_only_scaled_is_taken_back():
    cluster = scaled(alone(job()), 3, 2)
    original_id = cluster.original.id

    cluster.back(1).rest()

    assert original_id in {one.id for one in cluster.live()}
    assert (len(cluster.live()), cluster.stopped()) == (2, [])


def test_work_of_a_closed_node_is_taken_back():
    assert is_taken_back(alone(job()).set_eligibility(1, "ineligible"))


@pytest.mark.parametrize(
    ("end", "is_back"), [("outlast_doubt", True), ("end_doubt", False)]
)
def test_lost_work_is_taken_back_after_a_network_doubt_expires_but_not_if_an_operator_ends_it(
    end, is_back
):
    cluster = running(job(**STICKY)).cut(1, 2, 3).rest()

    getattr(cluster, end)(1, 2, 3).rest()

    assert cluster.statuses() == ["lost"]
    assert is_taken_back(cluster) is is_back


def test_batch_work_that_has_finished_during_the_silence_does_not_run_again():
    cluster = alone(job(**BATCH))

    cluster.back(1, "complete").rest()

    assert cluster.statuses() == ["complete"]


@pytest.mark.parametrize("has_room", [True, False])
def test_a_canary_is_taken_back_unless_another_has_taken_its_place(has_room):
    update = {"Canary": 1, "MaxParallel": 1}
    cluster = running(job(Update=update), 1).set_eligibility(1, "ineligible")
    cluster.add(roomy(2)).register(job(user="new", Update=update)).rest()
    (first,) = cluster.canaries()
    cluster.lose(2).rest()
    if has_room:
        cluster.add(roomy(3)).rest()

    cluster.back(2).rest()

    (canary,) = cluster.canaries()
    assert (canary.id == first.id) is not has_room
    assert (cluster.deployment.status, cluster.versions()) == ("running", [0])


def with_canary():
    """Version 0 runs on node 1, and the canary of version 1 on node 2."""
    update = {"Canary": 1, "MaxParallel": 1}
    cluster = running(job(Update=update), 1).set_eligibility(1, "ineligible")
    return cluster.add(roomy(2)).register(job(user="new", Update=update)).rest()


def test_a_canary_is_not_taken_back_once_its_successor_is_promoted():
    cluster = with_canary()
    (first,) = cluster.canaries()
    cluster.lose(2).add(roomy(3)).rest().ask(PromoteDeployment, is_all=True)
    assert cluster.deployment.task_groups["g"].promoted

    cluster.rest().set_status(2, NodeStatus.INITIALIZING)

    assert cluster.state.allocations[first.id].client_status == "lost"


def test_work_is_not_taken_back_once_a_canary_is_promoted_in_its_place():
    cluster = with_canary().set_eligibility(2, "ineligible").lose(1).rest()

    cluster.ask(PromoteDeployment, is_all=True)

    assert not is_taken_back(cluster.rest())


def test_a_promotion_keeps_lost_old_work_lost_even_if_it_moved_after_the_canary_began():
    cluster = with_canary().set_eligibility(2, "ineligible").add(roomy(3))
    stop_the_allocation(cluster)
    (moved,) = cluster.rest().on(3)
    assert moved.job_version == 0

    cluster.lose(3).rest().ask(PromoteDeployment, is_all=True)
    cluster.rest().set_status(3, NodeStatus.INITIALIZING)

    assert cluster.state.allocations[moved.id].client_status == "lost"


def test_a_canary_that_was_promoted_itself_is_taken_back():
    cluster = with_canary()
    cluster.ask(PromoteDeployment, is_all=True)
    (promoted,) = cluster.rest().live()

    cluster.lose(2).rest().back(2).rest()

    assert [one.id for one in cluster.live()] == [promoted.id]


def test_work_is_taken_back_beside_a_canary_that_is_not_promoted():
    cluster = with_canary().set_eligibility(2, "ineligible").lose(1).rest()

    assert is_taken_back(cluster)


def test_work_that_awaits_its_update_is_taken_back_if_its_job_was_only_scaled():
    cluster = with_canary().set_eligibility(2, "ineligible").lose(1).rest()

    assert is_taken_back(scaled(cluster, 2))


@pytest.mark.parametrize(("kind", "is_back"), [("batch", True), ("sysbatch", False)])
def test_a_later_periodic_launch_supersedes_lost_sysbatch_but_not_batch_work(
    kind, is_back
):
    periodic = Periodic(specs=("* * * * *",), prohibit_overlap=True)
    cluster = Doubting().add(roomy(1)).register(replace(job(kind), periodic=periodic))
    cluster.accept(force_launch(cluster.job, b"first"))
    cluster.rest().lose(1).rest().accept(force_launch(cluster.job, b"second"))

    assert is_taken_back(cluster) is is_back


# Plans that a return overtakes


@pytest.mark.parametrize("is_lost_already", [True, False])
def test_a_stale_plan_replaces_no_lost_work_whose_node_has_returned_since(
    is_lost_already,
):
    cluster = running(job(**STICKY), 1).lose(1)
    if is_lost_already:
        cluster.lead()
    cluster.add(roomy(2))
    (evaluation,) = cluster.pending() or cluster.evaluations("blocked")
    scheduling = Scheduling(evaluation)
    command = cluster.plan(scheduling, evaluation)
    assert command.plan.placements

    cluster.set_status(1, NodeStatus.INITIALIZING).propose(scheduling, command)

    assert cluster.back(1).rest().statuses() == ["running"]


def return_during_plan(wanted, meanwhile):
    """Apply a plan that replaces lost work, after its node is back and `meanwhile` has run."""
    cluster = alone(wanted).add(roomy(2))
    (evaluation,) = cluster.pending() or cluster.evaluations("blocked")
    scheduling = Scheduling(evaluation)
    command = cluster.plan(scheduling, evaluation)
    meanwhile(cluster.set_status(1, NodeStatus.READY))
    cluster.propose(scheduling, command)
    return cluster


def test_an_overtaken_plan_does_not_repeat_batch_work_that_has_finished():
    cluster = return_during_plan(job(**BATCH), lambda x: x.back(1, "complete"))

    assert cluster.rest().statuses() == ["complete"]


@pytest.mark.parametrize("status", ["complete", "failed"])
@pytest.mark.parametrize("block", [{}, {"Disconnect": {"LostAfter": 0}}])
def test_a_plan_that_marks_batch_work_as_lost_does_not_repeat_it_once_it_has_finished(
    block, status
):
    once = {"ReschedulePolicy": {"Attempts": 0, "Unlimited": False}}
    cluster = running(job(**BATCH, **block, **once), 1).add(roomy(2)).rest().lose(1)
    evaluation = cluster.pending()[0]
    scheduling = Scheduling(evaluation)
    command = cluster.plan(scheduling, evaluation)
    assert [stop.is_lost for stop in command.plan.stops] == [True]

    cluster.set_status(1, NodeStatus.READY)
    cluster.report(cluster.original, client_status=status)
    cluster.propose(scheduling, command)

    assert cluster.rest().statuses() == [status]


def test_a_plan_raced_by_a_nodes_return_starts_no_second_copy_of_sticky_work_marked_to_move():
    cluster = return_during_plan(job(**STICKY), stop_the_allocation)
    assert len(cluster.started()) == 1

    (moved,) = cluster.back(1).rest().live()
    assert moved.previous_allocation == cluster.original.id


def test_a_drain_preview_moves_work_that_was_taken_back_but_not_yet_reported():
    cluster = alone(job()).set_status(1, NodeStatus.READY).add(roomy(2))
    rehearsal = DrainSimulation(
        private_copy(cluster.state), cluster.index, cluster.now_ns
    )
    finish(rehearsal.ask_about([cluster.key(1)]))

    preview = finish(rehearsal.preview(DrainStrategy(deadline=HOUR_NS), 10_000))

    assert [(one.fate, one.leaves) for one in preview.prospects] == [("moves", "soon")]


def test_work_that_was_taken_back_is_updated_like_any_other():
    cluster = alone(job()).back(1).rest()

    cluster.register(job(user="new")).rest()

    assert cluster.statuses() == ["complete", "running"]


# The 30 s after a return


@pytest.mark.sweep
@pytest.mark.parametrize("fields", [STATELESS, *AWAITED])
def test_lost_work_waits_30_s_for_its_node_after_another_node_returns(fields):
    cluster = running(job(**fields), 2).lose(1, 2).rest().back(2).after(29)
    assert cluster.statuses() == ["lost"]

    assert cluster.back(1).after(1).statuses() == ["running"]
    assert not cluster.evaluations("blocked")


@pytest.mark.parametrize("fields", [STATELESS, *AWAITED])
def test_lost_work_moves_to_a_returned_node_if_its_own_stays_down_for_30_s(fields):
    cluster = running(job(**fields), 2).lose(1, 2).rest().back(2).rest()

    assert cluster.after(30).statuses() == ["lost", "running"]


def test_a_blocked_evaluation_names_just_returned_as_the_reason_for_filtering_a_node():
    cluster = running(job(), 2).lose(2).back(2).lose(1).rest()

    (blocked,) = cluster.evaluations("blocked")
    assert blocked.failed_tg_allocs["g"].constraint_filtered == {JUST_RETURNED: 1}


def test_a_blocked_evaluation_names_a_just_returned_node_only_during_the_wait():
    def reasons():
        (blocked,) = cluster.evaluations("blocked")
        return blocked.failed_tg_allocs["g"].constraint_filtered

    cluster = running(job(), 2).lose(1, 2).rest().back(2).rest()
    assert reasons() == {JUST_RETURNED: 1}

    cluster.set_eligibility(2, "ineligible").after(30)
    assert not reasons()


def test_a_lost_canary_waits_for_its_node_like_other_work():
    cluster = with_canary()
    (first,) = cluster.canaries()
    cluster.add(roomy(3)).lose(3).lose(2).rest()

    assert not cluster.back(3).rest().canaries()
    assert [one.id for one in cluster.back(2).rest().canaries()] == [first.id]


def test_a_lost_canary_is_replaced_if_its_node_does_not_follow():
    cluster = with_canary().add(roomy(3)).lose(3).lose(2).rest().back(3).rest()

    assert [one.job_version for one in cluster.after(30).on(3)] == [1]


def test_new_instances_and_new_jobs_use_a_node_that_has_just_returned():
    cluster = running(job(), 2).lose(1, 2).rest().back(2).rest()

    scaled(cluster, 2).register(replace(job(), id="other")).lead()

    assert sorted(one.name for one in cluster.on(2)) == ["job.g[1]", "other.g[0]"]


def test_lost_work_still_waits_30_s_for_its_node_after_a_job_update():
    cluster = running(job(), 2).lose(1, 2).rest().back(2).rest()

    cluster.register(job(user="new")).rest()

    assert cluster.statuses() == ["lost"]
    assert cluster.after(30).statuses() == ["lost", "running"]


@pytest.mark.parametrize("wanted", [job(), job(Count=2), job(user="new")])
def test_a_dry_run_passes_a_returned_node_over_exactly_if_the_scheduler_will(wanted):
    cluster = running(job(), 2).lose(1, 2).rest().back(2).rest()
    copy = private_copy(cluster.state)

    cluster.register(wanted).lead()
    planned = finish(dry_run(copy, cluster.job, cluster.index, cluster.now_ns))

    assert bool(planned.failed) == bool(cluster.evaluations("blocked"))


def test_a_node_that_was_only_suspected_takes_a_single_lost_nodes_work_at_once():
    cluster = running(job(), 2).suspect(1, 2).hear(2)

    assert cluster.lose(1).rest().statuses() == ["lost", "running"]


def test_a_return_time_in_the_future_does_not_keep_work_off_a_node():
    cluster = running(job(), 2).lose(2).back(2)
    cluster.now_ns -= 30 * SECOND_NS

    assert cluster.lose(1).rest().statuses() == ["lost", "running"]
