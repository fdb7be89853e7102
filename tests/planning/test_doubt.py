"""Tests what is planned when most nodes fall silent together, so that the network is in doubt."""

import pytest
from msgspec.structs import replace

from nodestate.model.command import EndDoubt, MissHeartbeats, RaiseVersion, SuspectNodes
from nodestate.model.event import DeploymentChanged
from nodestate.model.node import NodeStatus
from nodestate.model.versions import LIVENESS_VERSION, RETURNS_VERSION
from nodestate.planning.garbage import ANY_AGE, plan_garbage
from nodestate.planning.scheduling import Scheduling
from tests.build import set_version
from tests.fsm.entries import SEED
from tests.fsm.promises import apply_checked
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
from tests.planning.rolling import DEADLINE_S, home
from tests.planning.works import SECOND_NS
from tests.steps import finish


@pytest.mark.parametrize("policy", [None, {"Attempts": 0, "Unlimited": False}])
def test_a_stateless_service_on_a_doubted_node_is_replaced_without_delay_or_reschedule_attempt(
    policy,
):
    cluster = running(job(ReschedulePolicy=policy)).cut(1, 2).rest()

    assert cluster.statuses() == ["unknown", "running"]
    (replacement,) = cluster.on(3)
    assert replacement.previous_allocation == cluster.original.id
    assert replacement.reschedule_tracker is None
    assert not cluster.stopped()


@pytest.mark.parametrize("node_status", ["away", "back"])
def test_only_one_of_original_and_replacement_stays_when_the_node_returns(node_status):
    cluster = running(job()).cut(1, 2).rest()
    if node_status == "back":
        cluster.back(2).register(job(Meta={"a": "b"})).rest()
    assert not cluster.original.is_terminal

    cluster.back(1).rest()

    assert [one.client_status for one in cluster.live()] == ["running"]


@pytest.mark.parametrize("fields", AWAITED)
def test_work_that_must_not_run_twice_is_not_replaced(fields):
    cluster = running(job(**fields)).cut(1, 2).rest()
    cluster.wait(1800)
    assert cluster.statuses() == ["unknown"]

    assert cluster.back(1).rest().statuses() == ["running"]
    assert not cluster.stopped()


@pytest.mark.sweep
@pytest.mark.parametrize("order", [(1, 2, 3), (3, 2, 1)])
@pytest.mark.parametrize("fields", [STATELESS, SYSTEM, *AWAITED])
def test_a_partition_from_all_nodes_stops_and_places_nothing(fields, order):
    cluster = running(job(**fields))
    ids = set(cluster.state.allocations)
    cluster.cut(1, 2, 3).rest().wait(120)

    for number in order:
        cluster.set_status(number, NodeStatus.READY).lead().back(number).rest()
    cluster.end_doubt(1, 2, 3).rest()

    assert set(cluster.state.allocations) == ids
    assert set(cluster.statuses()) == {"running"}
    assert not cluster.stopped()
    assert not cluster.evaluations("blocked")


def test_a_pending_allocation_on_a_doubted_node_runs_when_the_node_returns():
    cluster = Doubting().add(roomy(1), roomy(2)).register(job()).lead()

    cluster.cut(1, 2).lead().back(1, "pending").back(2, "pending").rest()

    assert cluster.statuses() == ["running"]


def test_a_node_that_has_returned_gets_stateless_work_after_30_s_though_most_are_away():
    cluster = running(job()).cut(1, 2, 3).rest().back(2).rest()

    assert cluster.after(29).statuses() == ["unknown"]
    assert cluster.after(1).statuses() == ["unknown", "running"]


def test_the_rest_of_a_long_plan_does_not_go_to_the_first_node_that_returns():
    cluster = running(job(Count=3)).cut(1, 2)
    (evaluation,) = cluster.pending()
    scheduling = Scheduling(evaluation, placements_max=1)
    cluster.propose(scheduling, cluster.plan(scheduling, evaluation))

    cluster.back(2)
    while scheduling.is_open:
        if command := cluster.plan(scheduling, evaluation):
            cluster.propose(scheduling, command)

    assert cluster.on(2) == []
    assert len(cluster.on(3)) > 1


@pytest.mark.parametrize("fields", [STATELESS, *AWAITED])
def test_when_a_network_doubt_ends_its_node_goes_down_and_the_work_is_lost_and_replaced(
    fields,
):
    cluster = running(job(**fields)).cut(1, 2, 3).rest().back(3).rest()

    cluster.end_doubt(1, 2).rest().after(30)

    assert (cluster.status, cluster.statuses()) == ("down", ["lost", "running"])


def test_a_node_that_returns_as_its_network_doubt_ends_keeps_its_work():
    cluster = running(job()).cut(1, 2, 3).rest().set_status(1, NodeStatus.READY)

    cluster.end_doubt(1, 2, 3).lead().back(1).rest()

    assert cluster.statuses() == ["running"]


def test_a_node_that_returns_and_then_dies_alone_loses_its_work():
    cluster = running(job(**STICKY)).cut(1, 2).rest().set_status(1, NodeStatus.READY)

    assert cluster.miss(1).rest().statuses() == ["lost", "running"]


@pytest.mark.parametrize(
    ("block", "at_once", "later"),
    [
        ({"MaxClientDisconnect": HOUR_NS}, ["unknown"], ["unknown", "running"]),
        ({"Disconnect": {"LostAfter": 1000}}, ["unknown"], ["lost", "running"]),
        ({"Disconnect": {"Replace": False}}, ["unknown"], ["unknown"]),
        ({"Disconnect": {"Replace": True}}, ["lost", "running"], ["lost", "running"]),
        ({"StopAfterClientDisconnect": 1000}, ["lost"], ["lost", "running"]),
    ],
)
def test_a_groups_disconnect_block_overrides_the_handling_of_a_network_doubt(
    block, at_once, later
):
    cluster = running(job(**STICKY, **block)).cut(1, 2).rest()
    assert cluster.statuses() == at_once

    cluster.wait(60)

    assert cluster.rest().statuses() == later


@pytest.mark.parametrize(
    ("old", "new"), [(STICKY, STATELESS), (STATELESS, STICKY), (BATCH, BATCH)]
)
def test_a_job_update_starts_no_second_copy_of_sticky_or_batch_work_on_a_doubted_node(
    old, new
):
    cluster = running(job(**old)).cut(1, 2, 3).rest()

    cluster.register(job(user="new", **new)).add(roomy(4)).rest()
    assert cluster.statuses() == ["unknown"]

    cluster.back(1).rest()
    assert [one.job_version for one in cluster.live()] == [1]


def stop_and_run(cluster):
    wanted = cluster.job
    cluster.deregister().lead().register(wanted)


def scale_down_and_up(cluster):
    wanted = cluster.job
    none = replace(wanted.task_groups[0], count=0)
    cluster.register(replace(wanted, task_groups=(none,))).lead().register(wanted)


def force_a_drain(cluster):
    cluster.drain(1, deadline_s=-1)


@pytest.mark.sweep
@pytest.mark.parametrize("end", [Doubting.back, Doubting.end_doubt])
@pytest.mark.parametrize("change", [stop_and_run, scale_down_and_up, force_a_drain])
@pytest.mark.parametrize("fields", [STICKY, BATCH])
def test_the_replacement_of_work_stopped_in_a_network_doubt_waits_for_the_original(
    fields, change, end
):
    cluster = running(job(**fields)).cut(1, 2).rest()

    change(cluster)
    (successor,) = cluster.lead().live()
    assert (successor.waits_for.alloc_id, successor.waits_for.limit) == (
        cluster.original.id,
        None,
    )

    end(cluster, 1).lead().report(cluster.original, client_status="complete")
    assert len(cluster.lead().started()) == 1


def test_a_stateless_service_stopped_and_run_again_does_not_wait_for_its_doubted_node():
    cluster = running(job()).cut(1, 2, 3).rest()

    stop_and_run(cluster)
    cluster.add(roomy(4))

    assert len(cluster.lead().started()) == 1


def test_a_sticky_allocation_on_a_cut_off_draining_node_is_replaced_only_after_doubted_until():
    cluster = running(job(**STICKY)).drain(1).lead().cut(1).lead()
    assert (cluster.status, cluster.started()) == ("down", [])

    cluster.end_doubt(1).lead()

    assert cluster.statuses() == ["lost", "pending"]
    assert len(cluster.started()) == 1


@pytest.mark.parametrize("order", [(1, 2, 3), (3, 2, 1)])
def test_a_drain_that_starts_first_goes_on_after_a_partition_from_all_nodes(order):
    cluster = running(job()).drain(1, start_first=True).lead().cut(1, 2, 3).lead()
    assert cluster.statuses() == ["unknown", "unknown"]

    for number in order:
        cluster.back(number, "running" if number == 1 else "pending").lead()

    assert (cluster.statuses(), cluster.stopped()) == (["running", "pending"], [])
    assert cluster.rest().statuses() == ["complete", "running"]


def test_a_drain_that_is_cancelled_during_a_network_doubt_keeps_the_original():
    cluster = running(job()).drain(1, start_first=True).lead().cut(1, 2, 3).lead()

    cluster.stop_drain(1).lead().back(1).back(2).back(3).rest()

    assert cluster.statuses() == ["running", "complete"]


def test_a_drained_node_whose_work_was_already_replaced_is_down_after_the_network_doubt():
    cluster = running(job(), 2).drain(1, start_first=True).lead().cut(1).rest()
    assert cluster.original.is_stopping

    cluster.end_doubt(1).rest()

    assert (cluster.status, cluster.statuses()) == ("down", ["lost", "running"])


def test_a_node_that_recovers_in_a_network_doubt_gets_doubted_nodes_work_only_after_30_s():
    cluster = running(job()).suspect(3).cut(1, 2).rest()

    cluster.do(SuspectNodes, keys=(), heard=cluster.keys([3])).rest()

    assert cluster.statuses() == ["unknown"]
    assert cluster.after(30).statuses() == ["unknown", "running"]


@pytest.mark.parametrize(
    ("is_heard_first", "statuses"),
    [(False, ["unknown"]), (True, ["unknown", "running"])],
)
def test_a_node_back_before_a_network_doubt_gets_work_unless_it_shared_the_partition(
    is_heard_first, statuses
):
    cluster = running(job()).suspect(*[3] if is_heard_first else [1, 2, 3])
    cluster.do(SuspectNodes, keys=(), heard=cluster.keys([3]))
    cluster.now_ns += SECOND_NS

    assert cluster.cut(1, 2).rest().statuses() == statuses


def in_version_8(cluster):
    set_version(cluster.state, LIVENESS_VERSION)
    return cluster


def test_state_version_8_marks_no_unheard_or_doubted_node_as_returned():
    cluster = in_version_8(running(job(), 4)).suspect(1, 2, 3, 4).miss(4)
    cluster.do(SuspectNodes, keys=(), heard=cluster.keys([2]))

    cluster.do(MissHeartbeats, keys=cluster.keys([1, 2]), doubt_ns=HOUR_NS)

    assert sorted(cluster.state.doubted_keys) == sorted(cluster.keys([1, 2]))
    assert not cluster.state.returned_keys


@pytest.mark.parametrize(("first", "second"), [(1, 2), (2, 1)])
def test_state_version_8_gives_a_recovered_node_the_doubted_until_of_the_latest_partition(
    first, second
):
    cluster = in_version_8(running(job(), 4)).cut(first)
    cluster.now_ns += 60 * SECOND_NS
    cluster.suspect(4).cut(3, second)

    cluster.do(SuspectNodes, keys=(), heard=cluster.keys([4]))

    marks = {cluster.state.nodes[key].doubted_until for key in cluster.keys([3, 4])}
    assert len(marks) == 1


@pytest.mark.parametrize("is_old", [True, False])
@pytest.mark.parametrize("is_heard_first", [True, False])
def test_only_state_version_8_sets_doubted_until_on_a_node_that_was_only_suspected(
    is_heard_first, is_old
):
    cluster = in_version_8(running(job())) if is_old else running(job())
    cluster.suspect(1, 2, 3)

    if is_heard_first:
        cluster.hear(3).cut(1, 2)
    else:
        cluster.cut(1, 2).hear(3)

    assert bool(cluster.state.nodes[cluster.key(3)].doubted_until) is is_old
    assert cluster.rest().statuses() == ["unknown"]


def test_state_version_8_marks_no_node_as_returned_that_was_suspected_only_after_the_partition():
    cluster = in_version_8(running(job())).cut(1, 2)
    cluster.now_ns += SECOND_NS

    cluster.suspect(3).hear(3)

    assert not cluster.state.returned_keys


@pytest.mark.sweep
@pytest.mark.parametrize("back_before_count", [0, 1, 2, 3])
@pytest.mark.parametrize("fields", [STATELESS, SYSTEM, *AWAITED])
def test_an_upgrade_during_a_network_doubt_stops_and_places_nothing(
    fields, back_before_count
):
    """The node with the work returns last, so the others could replace its work."""
    order = (3, 2, 1)
    cluster = in_version_8(running(job(**fields)))
    ids = set(cluster.state.allocations)
    cluster.cut(*order).after(120)

    for number in order[:back_before_count]:
        cluster.set_status(number, NodeStatus.READY).lead().back(number).after(5)
    cluster.accept(RaiseVersion(at_ns=cluster.now_ns, version=RETURNS_VERSION))
    for number in order[back_before_count:]:
        cluster.set_status(number, NodeStatus.READY).lead().back(number).after(5)
    cluster.after(60).outlast_doubt(*order).rest()

    assert set(cluster.state.allocations) == ids
    assert (set(cluster.statuses()), cluster.stopped()) == ({"running"}, [])
    assert not cluster.state.doubted_keys


def test_a_second_network_doubt_soon_after_the_first_stops_nothing():
    cluster = running(job()).cut(1, 2, 3).rest().back(1).back(2).rest()

    cluster.cut(1, 2).rest().back(2).rest().back(1).back(3).rest()

    assert cluster.end_doubt(1, 2, 3).rest().statuses() == ["running"]


def test_garbage_collection_leaves_a_node_in_doubt_and_what_may_still_run_there():
    cluster = running(job(**BATCH)).deregister().lead().cut(1, 2).lead()

    def garbage():
        command = finish(plan_garbage(cluster.state, cluster.now_ns, ANY_AGE))
        return (len(command.nodes), len(command.allocation_ids)) if command else (0, 0)

    assert garbage() == (0, 0)
    cluster.end_doubt(1, 2).lead()
    assert garbage() == (2, 1)


def updating(kind="service"):
    """One of three allocations has been replaced, and is not healthy yet."""
    update = {"MaxParallel": 1, "AutoRevert": True}
    fields = {"kind": kind, "Update": update, "Count": 1 if kind == "system" else 3}
    cluster = Doubting().add(*map(roomy, (1, 2, 3))).register(job(**fields)).rest()
    cluster.register(job(user="new", **fields)).lead()
    return cluster.report(*cluster.stopped(), client_status="complete").lead()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["service", "system"])
def test_a_deployment_outlasts_a_partition_that_is_longer_than_its_deadline(kind):
    cluster = updating(kind).cut(1, 2, 3).lead()
    cluster.wait(2 * DEADLINE_S)
    for number in (1, 2, 3):
        cluster.back(number).lead()

    cluster.end_doubt(1, 2, 3).wait(DEADLINE_S - 1)

    assert cluster.deployment.status == "running"
    assert cluster.rest().deployment.status == "successful"
    assert cluster.versions() == [1, 1, 1]


def test_the_deadline_of_a_deployment_begins_again_after_the_network_doubt_but_only_once():
    cluster = updating().cut(1, 2, 3).back(1).back(2).back(3).lead()
    deployment_id = cluster.deployment.id
    cluster.end_doubt(1, 2, 3).wait(1)

    cluster.end_doubt(1, 2, 3).wait(DEADLINE_S - 1)

    assert cluster.state.deployments[deployment_id].status == "failed"


@around(RETURNS_VERSION)
def test_a_progress_deadline_pauses_only_if_the_job_has_work_on_a_doubted_node(
    version, is_new
):
    cluster = updating().add(roomy(4), roomy(5)).lead()
    set_version(cluster.state, version)
    deployment_id = cluster.deployment.id

    cluster.cut(4, 5).wait(DEADLINE_S)

    assert (cluster.state.deployments[deployment_id].status == "failed") is is_new


@around(RETURNS_VERSION)
def test_the_end_of_a_network_doubt_extends_only_paused_progress_deadlines(
    version, is_new
):
    cluster = updating().add(roomy(4), roomy(5)).lead()
    set_version(cluster.state, version)
    deployment_id = cluster.deployment.id
    cluster.cut(4, 5).wait(DEADLINE_S - 1)

    cluster.back(4).end_doubt(4, 5).wait(1)

    assert (cluster.state.deployments[deployment_id].status == "failed") is is_new


def test_a_system_deployment_waits_for_a_doubted_node_and_fails_if_it_is_lost():
    cluster = updating("system")
    (trial,) = cluster.unjudged()
    cluster.cut(home(trial)).lead()
    assert (cluster.deployment.status, sum(cluster.versions())) == ("running", 1)

    command = EndDoubt(at_ns=cluster.now_ns + 1, keys=(trial.node_key,), seed=SEED)
    events = apply_checked(cluster.state, cluster.index + 1, command).events

    written = [x.deployment for x in events if isinstance(x, DeploymentChanged)]
    assert [one.status for one in written] == ["failed"]
