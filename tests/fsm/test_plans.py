"""Tests which parts of a scheduler's plan the state machine applies, and the
records that result.
"""

import pytest
from msgspec.structs import replace

from nodestate.fsm.keys import evaluation_allocations_key
from nodestate.fsm.plans import DRAINING, NO_NODE, NOT_ELIGIBLE, NOT_READY
from nodestate.fsm.state import State
from nodestate.model.allocation import (
    Allocation,
    AllocMetric,
    RescheduleEvent,
    RescheduleTracker,
)
from nodestate.model.deployment import Deployment
from nodestate.model.evaluation import (
    Annotation,
    DeploymentPlan,
    Evaluation,
    InPlaceUpdate,
    PlanResult,
    RejectedNode,
)
from nodestate.model.event import EvaluationUpdated
from nodestate.model.job import JobType, version_key
from nodestate.model.node import NetworkResource, NodeResources, NodeStatus, Port
from nodestate.model.outcome import PLAN_IS_OLD, RefusalCode
from nodestate.model.silence import Silence
from nodestate.model.versions import SUCCESSORS_VERSION
from tests.build import group, id_of, job, key, set_version
from tests.fsm.entries import (
    N1,
    N2,
    N3,
    START_NS,
    drain,
    eligibility,
    purge,
    register,
    registration,
    status,
)
from tests.fsm.saving import restoring
from tests.fsm.work import (
    ROOM,
    WEB,
    WorkLog,
    evaluate_job,
    placement,
    register_job,
    report,
    reported,
    resources,
    stop,
    stop_job,
)

BIG = resources(900)


@pytest.fixture
def log():
    return WorkLog(register_job(job("web", group(count=3))))


def place_one(log):
    """Place a-1 on N1, and have the job looked at again."""
    log.place(placement("a-1"))
    log.accept(evaluate_job())


def full(log, **fields):
    """Fill N1 with one allocation, and have the job looked at again."""
    log.place(placement("a-1", resources=BIG, **fields))
    log.accept(evaluate_job())


# Carried out


def test_a_placement_is_stored_as_a_complete_allocation_record(log):
    tracker = RescheduleTracker(events=(RescheduleEvent(prev_alloc_id="p"),))
    metrics = AllocMetric(nodes_evaluated=2)

    told = log.accept(
        log.plan(placement("a-1", metrics=metrics, reschedule_tracker=tracker))
    )

    assert told.index == log.index
    stored = log.job()
    assert log.alloc("a-1") == Allocation(
        id="a-1",
        name="web.g[1]",
        job_id="web",
        node_key=N1,
        node_id=id_of(N1),
        node_name="node-1",
        task_group="g",
        eval_id=log.evaluation().id,
        job_create_index=stored.create_index,
        job_modify_index=stored.job_modify_index,
        allocated_resources=resources(),
        metrics=metrics,
        reschedule_tracker=tracker,
        create_index=log.index,
        modify_index=log.index,
        alloc_modify_index=log.index,
        create_time=START_NS,
        modify_time=START_NS,
    )
    assert log.evaluation().modify_index == log.index


def test_a_stopped_allocation_keeps_its_job_version(log):
    log.place(placement("a-1"))
    before = log.alloc("a-1")
    log.accept(register_job(job("web", group(count=9))))

    result = log.carry_out(stop("a-1"))

    assert result.stopped_count == 1
    assert log.alloc("a-1") == replace(
        before,
        desired_status="stop",
        desired_description="enough",
        modify_index=log.index,
        alloc_modify_index=log.index,
    )


def test_a_replacement_and_its_predecessor_link_to_each_other(log):
    place_one(log)

    log.carry_out(stop("a-1"), placement("a-2", N2, previous_allocation="a-1"))

    assert log.alloc("a-1").next_allocation == "a-2"
    assert log.alloc("a-1").modify_index == log.index
    assert log.alloc("a-2").previous_allocation == "a-1"


def test_setting_next_allocation_does_not_move_alloc_modify_index(log):
    log.place(placement("a-1"))
    before = log.alloc("a-1")
    log.accept(evaluate_job())

    log.carry_out(placement("a-2", N2, previous_allocation="a-1"))

    after = log.alloc("a-1")
    assert after.modify_index == log.index
    assert after.alloc_modify_index == before.alloc_modify_index
    assert after.modify_time == before.modify_time


def test_an_allocation_has_one_successor(log):
    place_one(log)
    log.carry_out(stop("a-1"), placement("a-2", N2, previous_allocation="a-1"))

    result = log.carry_out(placement("a-3", N2, previous_allocation="a-1"))

    assert result.dropped == ("a-3",)
    assert result.refresh_index >= log.index


def test_one_plan_does_not_replace_an_allocation_twice(log):
    place_one(log)

    result = log.carry_out(
        placement("a-2", N2, previous_allocation="a-1"),
        placement("a-3", N2, previous_allocation="a-1"),
    )

    assert result.dropped == ("a-3",)
    assert log.alloc("a-1").next_allocation == "a-2"


def test_a_plan_that_places_one_id_twice_places_neither(log):
    result = log.carry_out(placement("a-1"), placement("a-1", N2))

    assert result.dropped == ("a-1",)
    assert log.state.allocations == {}


def test_an_update_in_place_runs_the_new_version(log):
    log.place(placement("a-1"))
    before = log.alloc("a-1")
    log.accept(report(reported("a-1")))
    log.accept(register_job(job("web", group(count=9))))

    result = log.carry_out(
        updates=(InPlaceUpdate(id="a-1", node_key=N1, resources=resources(120)),)
    )

    after = log.alloc("a-1")
    assert result.updated_count == 1
    assert (after.job_version, after.eval_id) == (1, log.evaluation().id)
    assert after.job_modify_index == log.job().job_modify_index
    assert after.allocated_resources == resources(120)
    assert (after.client_status, after.create_index) == ("running", before.create_index)
    assert after.alloc_modify_index == log.index
    assert log.state.allocations_from(before.eval_id) == []


def test_an_in_place_update_wakes_readers_of_the_old_and_the_new_evaluation(log):
    log.place(placement("a-1"))
    before = log.alloc("a-1")
    log.accept(register_job(job("web", group(count=9))))
    update = InPlaceUpdate(id="a-1", node_key=N1, resources=resources())

    applied = log.apply(log.plan(updates=(update,)))

    assert log.alloc("a-1").eval_id != before.eval_id
    for eval_id in (before.eval_id, log.alloc("a-1").eval_id):
        assert evaluation_allocations_key(eval_id) in applied.keys


def test_an_annotation_keeps_the_job_version_and_its_followup_evaluation_is_stored(log):
    log.place(placement("a-1"))
    log.accept(report(reported("a-1", "failed")))
    log.accept(register_job(job("web", group(count=9))))
    later = Evaluation(id="later", job_id="web", previous_eval=log.evaluation().id)
    command = log.plan(
        annotations=(Annotation(id="a-1", node_key=N1, followup_eval_id="later"),)
    )

    told = log.accept(replace(command, evaluations=(later,)))

    assert log.alloc("a-1").followup_eval_id == "later"
    assert log.alloc("a-1").job_version == 0
    assert told.eval_ids == ("later",)
    stored = log.state.evaluations["later"]
    assert (stored.create_index, stored.create_time) == (log.index, START_NS)


def test_an_empty_plan_writes_nothing(log):
    told = log.accept(log.plan())

    assert told.index == 0
    assert told.plan is not None


# Completing the evaluation


def completing(log, *parts, **fields):
    command = log.plan(*parts, **fields)
    stored = log.state.evaluations[command.plan.eval_id]
    ended = replace(stored, status="complete", queued_allocations={group().name: 2})
    return replace(command, completed=ended)


def test_a_plan_completes_its_evaluation_with_one_event(log):
    command = completing(log, placement("a-1"))

    events = log.apply(command).events

    stored = log.state.evaluations[command.plan.eval_id]
    assert (stored.status, stored.modify_index) == ("complete", log.index)
    assert [x.evaluation for x in events if type(x) is EvaluationUpdated] == [stored]
    counts = log.state.job_summaries[WEB].summary[group().name]
    assert (counts.starting, counts.queued) == (1, 2)


def test_a_plan_that_completes_its_evaluation_makes_its_follow_ups(log):
    later = Evaluation(id="later", namespace=WEB[0], job_id=WEB[1])

    log.accept(replace(completing(log, placement("a-1")), evaluations=(later,)))

    assert log.state.evaluations["later"].status == "pending"


def test_a_partly_dropped_plan_leaves_its_evaluation_pending(log):
    command = completing(log, placement("a-1"), placement("a-2", key(9)))

    result = log.accept(command).plan

    assert (result.placed_count, result.dropped) == (1, ("a-2",))
    assert log.state.evaluations[command.plan.eval_id].status == "pending"


def test_a_plan_from_before_a_restore_completes_nothing(log):
    steps = restoring(log.state)
    early = completing(log, placement("a-1"))
    early = replace(early, plan=replace(early.plan, snapshot_index=log.index))
    for step in steps:
        log.accept(step)
    late = replace(early, plan=replace(early.plan, snapshot_index=log.index))

    assert log.accept(early).plan.dropped == ("a-1",)
    assert log.state.evaluations[early.plan.eval_id].status == "pending"

    assert log.accept(late).plan.dropped == ()
    assert log.state.evaluations[early.plan.eval_id].status == "complete"


# Old plans


@pytest.mark.parametrize("moved", ["plan", "update", "end", "gone"])
def test_a_plan_is_refused_if_its_evaluation_has_changed_or_is_unknown(log, moved):
    command = log.plan(placement("a-1"))
    if moved == "plan":
        log.carry_out(placement("a-2"))
    elif moved == "update":
        log.end(status="blocked")
    elif moved == "end":
        log.end()
    else:
        command = replace(command, plan=replace(command.plan, eval_id="none"))

    refused = log.refuse(command)

    assert (refused.code, refused.reason) == (RefusalCode.CONFLICT, PLAN_IS_OLD)


def test_a_job_that_was_stopped_is_not_placed(log):
    log.place(placement("a-1"))
    log.accept(stop_job())

    result = log.carry_out(placement("a-2"), stop("a-1"))

    assert result.dropped == ("a-2",)
    assert log.alloc("a-1").desired_status == "stop"


def test_a_job_that_was_purged_is_not_placed(log):
    command = log.plan(placement("a-1"))
    log.accept(stop_job(is_purge=True))

    told = log.accept(command)

    assert told.plan.dropped == ("a-1",)
    assert log.state.allocations == {}


def test_a_plan_for_a_purged_job_is_dropped_although_its_id_is_registered_again(log):
    version = version_key(log.job())
    log.place(placement("a-1"))
    log.accept(stop_job(is_purge=True))
    log.accept(register_job())

    result = log.carry_out(placement("a-2"), version=version)

    assert result.dropped == ("a-2",)


def test_an_older_version_may_still_be_placed(log):
    version = version_key(log.job())
    log.accept(register_job(job("web", group(count=1))))

    result = log.carry_out(placement("a-1"), version=version)

    assert result.placed_count == 1
    assert log.alloc("a-1").job_version == 0


def test_a_stop_of_a_stopped_or_unknown_allocation_is_skipped(log):
    place_one(log)
    log.carry_out(stop("a-1"))

    result = log.carry_out(stop("a-1"), stop("none"), stop("a-1", N2))

    assert (result.stopped_count, result.dropped) == (0, ())


def test_a_stopping_allocation_can_still_be_marked_lost(log):
    place_one(log)
    log.carry_out(stop("a-1"))

    log.carry_out(stop("a-1", description="down", is_lost=True))

    lost = log.alloc("a-1")
    assert (lost.client_status, lost.desired_status) == ("lost", "stop")
    assert lost.desired_description == "down"


def test_an_allocation_reported_complete_is_not_marked_lost(log):
    log.place(placement("a-1"))
    log.accept(report(reported("a-1", "complete")))
    log.accept(evaluate_job())

    log.carry_out(stop("a-1", is_lost=True))

    assert log.alloc("a-1").client_status == "complete"


# Nodes that take nothing


def rejected(log, *parts, **fields):
    result = log.carry_out(*parts, **fields)
    assert bool(result.rejected) == bool(result.refresh_index)
    return result.rejected


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (purge(N1), NO_NODE),
        (status(NodeStatus.DOWN), NOT_READY),
        (status(NodeStatus.INITIALIZING), NOT_READY),
        (drain(), DRAINING),
        (eligibility("ineligible"), NOT_ELIGIBLE),
    ],
)
def test_a_node_that_is_not_ready_takes_nothing(log, command, reason):
    log.place(placement("a-1"))
    log.accept(command)
    log.accept(evaluate_job())

    found = rejected(log, placement("a-2"), placement("a-3", N2), stop("a-1"))

    assert found == (RejectedNode(N1, reason),)
    assert "a-2" not in log.state.allocations
    assert log.alloc("a-1").desired_status == "run"
    assert log.alloc("a-3").node_key == N2


def test_an_external_node_takes_nothing(log):
    external = replace(log.state.nodes[N1], external=True)
    log.accept(purge(N1))
    log.state.put_at(State.nodes, N1, external)

    (found,) = rejected(log, placement("a-1"))

    assert found == RejectedNode(N1, NO_NODE)
    assert not log.state.allocations


@pytest.mark.parametrize("command", [purge(N1), status(NodeStatus.DOWN), drain()])
def test_a_plan_of_only_stops_applies_on_a_purged_down_or_draining_node(log, command):
    log.place(placement("a-1"))
    log.accept(command)
    log.accept(evaluate_job())

    assert rejected(log, stop("a-1")) == ()
    assert log.alloc("a-1").desired_status == "stop"


def test_updates_in_place_need_no_open_node(log):
    log.place(placement("a-1"))
    log.accept(eligibility("ineligible"))
    log.accept(evaluate_job())
    update = InPlaceUpdate(id="a-1", node_key=N1, resources=resources())

    assert rejected(log, updates=(update,)) == ()


def test_an_update_in_place_must_still_fit(log):
    place_one(log)
    update = InPlaceUpdate(id="a-1", node_key=N1, resources=resources(1001))

    assert rejected(log, updates=(update,)) == (RejectedNode(N1, "cpu"),)


def test_a_placement_that_exactly_fills_a_node_is_accepted(log):
    full(log)

    assert rejected(log, placement("a-2", resources=resources(100))) == ()


def test_a_stop_in_the_same_plan_makes_room(log):
    full(log)

    assert rejected(log, stop("a-1"), placement("a-2", resources=BIG)) == ()


def test_a_stop_listed_twice_frees_its_resources_once(log):
    log.place(placement("a-1", resources=resources(500)))
    log.accept(evaluate_job())
    twice = (stop("a-1"), stop("a-1"), placement("a-2", resources=resources(1001)))

    assert rejected(log, *twice) == (RejectedNode(N1, "cpu"),)


def test_an_allocation_stopped_by_a_plan_is_not_also_updated_in_place(log):
    place_one(log)
    update = InPlaceUpdate(id="a-1", node_key=N1, resources=resources(120))

    result = log.carry_out(stop("a-1"), updates=(update,))

    assert (result.stopped_count, result.updated_count) == (1, 0)
    assert log.alloc("a-1").allocated_resources == resources()


def test_a_stopping_allocation_holds_its_resources_until_it_has_ended(log):
    full(log)
    log.carry_out(stop("a-1"))

    assert rejected(log, placement("a-2", resources=BIG)) == (RejectedNode(N1, "cpu"),)
    log.accept(report(reported("a-1", "complete")))

    assert rejected(log, placement("a-2", resources=BIG)) == ()


def test_placements_of_one_plan_must_fit_on_the_node_together(log):
    found = rejected(
        log, placement("a-1", resources=BIG), placement("a-2", resources=BIG)
    )

    assert found == (RejectedNode(N1, "cpu"),)
    assert log.state.allocations == {}


def test_a_placement_on_a_used_port_is_rejected(log):
    network = NetworkResource(
        device="eth0", ip="10.0.0.3", dynamic_ports=[Port(label="p", value=20_001)]
    )
    log.accept(
        register(
            registration(
                N3,
                node_resources=replace(
                    ROOM,
                    networks=[
                        NetworkResource(device="eth0", cidr="10.0.0.3/32", mbits=100)
                    ],
                ),
            )
        )
    )
    with_port = resources(networks=[network])
    log.carry_out(placement("a-1", N3, resources=with_port))

    found = rejected(log, placement("a-2", N3, resources=with_port))

    assert found == (RejectedNode(N3, "reserved port collision"),)


def test_cpu_is_still_checked_on_a_node_whose_allocations_have_networks(log):
    network = NetworkResource(device="", ip="10.0.0.1")
    with_network = resources(900, networks=[network])
    log.place(placement("a-1", resources=with_network))
    log.accept(evaluate_job())

    found = rejected(log, placement("a-2", resources=resources(101)))

    assert found == (RejectedNode(N1, "cpu"),)


def test_a_node_without_resources_rejects_a_placement_that_needs_cpu(log):
    log.accept(register(registration(N3, node_resources=NodeResources())))

    found = rejected(log, placement("a-1", N3))

    assert found == (RejectedNode(N3, "cpu"),)


# All or nothing, and halves


def test_a_plan_for_the_deployment_of_another_version_is_dropped_whole(log):
    other = Deployment(id="d", job_id=log.job().id, job_version=9)

    result = log.carry_out(
        placement("a-1"), rollout=DeploymentPlan(deployment=other, is_changed=True)
    )

    assert result == PlanResult(dropped=("a-1",), refresh_index=log.index)
    assert not log.state.allocations


def test_all_at_once_is_all_or_nothing(log):
    log.place(placement("a-1", N2))
    log.accept(evaluate_job())

    result = log.carry_out(
        placement("a-2"), placement("a-3", key(9)), stop("a-1", N2), is_all_at_once=True
    )

    assert result.dropped == ("a-1", "a-2", "a-3")
    assert result.refresh_index == log.index
    assert log.alloc("a-1").desired_status == "run"


@pytest.mark.parametrize("version", [SUCCESSORS_VERSION - 1, SUCCESSORS_VERSION])
def test_a_paired_stop_is_dropped_when_its_replacement_is_rejected(log, version):
    place_one(log)
    set_version(log.state, version)

    result = log.carry_out(
        stop("a-1", only_with="a-2"),
        placement("a-2", key(9), previous_allocation="a-1"),
    )

    assert result.dropped == ("a-1", "a-2")
    assert log.alloc("a-1").desired_status == "run"
    assert log.alloc("a-1").next_allocation == ""


def test_a_replacement_is_dropped_when_its_paired_stop_is_dropped(log):
    full(log)

    result = log.carry_out(
        stop("a-1", only_with="a-2"),
        placement("a-2", N2, previous_allocation="a-1"),
        placement("a-3", resources=resources(1001)),
    )

    assert result.dropped == ("a-1", "a-2", "a-3")


def test_a_dropped_stop_frees_no_resources(log):
    full(log)

    result = log.carry_out(
        stop("a-1", only_with="a-2"),
        placement("a-2", key(9), previous_allocation="a-1"),
        placement("a-3", resources=BIG),
    )

    assert [node.key for node in result.rejected] == [N1, key(9)]
    assert list(log.state.allocations) == ["a-1"]


def test_an_unpaired_stop_applies_although_its_replacement_is_rejected(log):
    place_one(log)

    log.carry_out(stop("a-1"), placement("a-2", key(9), previous_allocation="a-1"))

    assert log.alloc("a-1").desired_status == "stop"


TOO_BIG_FOR_N1 = placement("a-9", resources=resources(1001))
"""Makes N1 refuse all its parts of a plan."""
SUCCESSORS = {
    "named": placement("a-2", N2, previous_allocation="a-1"),
    "of the same name": placement("a-2", N2, name="web.g[1]"),
}


@pytest.mark.parametrize("kind", SUCCESSORS)
def test_a_successor_is_dropped_with_the_stop_of_its_predecessor(log, kind):
    place_one(log)

    result = log.carry_out(
        stop("a-1"), TOO_BIG_FOR_N1, SUCCESSORS[kind], placement("a-3", N2)
    )

    assert result.dropped == ("a-1", "a-2", "a-9")
    assert result.refresh_index == log.index
    assert [node.key for node in result.rejected] == [N1]
    assert list(log.state.allocations) == ["a-1", "a-3"]
    assert log.alloc("a-1").next_allocation == ""


@pytest.mark.parametrize("kind", SUCCESSORS)
def test_an_older_state_places_a_successor_without_the_stop(log, kind):
    place_one(log)
    set_version(log.state, SUCCESSORS_VERSION - 1)

    result = log.carry_out(stop("a-1"), TOO_BIG_FOR_N1, SUCCESSORS[kind])

    assert result.dropped == ("a-1", "a-9")


@pytest.mark.parametrize("kind", SUCCESSORS)
def test_a_stop_that_is_no_longer_needed_drops_no_successor(log, kind):
    place_one(log)
    log.carry_out(stop("a-1"))

    result = log.carry_out(stop("a-1"), TOO_BIG_FOR_N1, SUCCESSORS[kind])

    assert result.dropped == ("a-9",)


@pytest.mark.parametrize("kind", SUCCESSORS)
def test_a_successor_is_dropped_if_the_lost_predecessors_node_has_returned(log, kind):
    place_one(log)
    log.state.put_at(State.silences, N1, Silence(returned_ns=1))

    result = log.carry_out(stop("a-1", is_lost=True), SUCCESSORS[kind])

    assert (result.dropped, result.rejected) == (("a-1", "a-2"), ())


def test_a_dropped_successor_takes_its_paired_stop_and_that_stops_successor_along(log):
    log.place(placement("a-1"), placement("a-3", N2))
    log.accept(evaluate_job())

    result = log.carry_out(
        stop("a-3", N2, only_with="a-2"),
        stop("a-1"),
        TOO_BIG_FOR_N1,
        placement("a-2", N2, name="web.g[1]", previous_allocation="a-3"),
        placement("a-4", N2, name="web.g[3]"),
    )

    assert result.dropped == ("a-1", "a-2", "a-3", "a-4", "a-9")


def test_a_system_jobs_allocation_on_another_node_is_no_successor():
    log = WorkLog(register_job(job("web", group(), type=JobType.SYSTEM)))
    place_one(log)

    result = log.carry_out(stop("a-1"), TOO_BIG_FOR_N1, SUCCESSORS["of the same name"])

    assert result.dropped == ("a-1", "a-9")


def test_the_update_of_batch_work_that_has_just_finished_takes_no_room():
    log = WorkLog(register_job(job("web", group(count=2), type=JobType.BATCH)))
    full(log)
    log.accept(report(reported("a-1", "complete")))

    result = log.carry_out(
        placement("a-2", resources=BIG),
        updates=(InPlaceUpdate(id="a-1", node_key=N1, resources=BIG),),
    )

    assert (result.dropped, result.updated_count) == ((), 1)


@pytest.mark.parametrize("id_", ["a-1", "unknown"])
def test_batch_work_that_was_stopped_or_is_gone_gets_no_update(id_):
    log = WorkLog(register_job(job("web", group(count=2), type=JobType.BATCH)))
    place_one(log)
    log.carry_out(stop("a-1"))
    log.accept(report(reported("a-1", "complete")))
    log.accept(evaluate_job())
    update = InPlaceUpdate(id=id_, node_key=N1, resources=resources())

    assert log.carry_out(updates=(update,)).updated_count == 0


def test_allocations_are_found_by_job_evaluation_and_node(log):
    log.place(placement("a-2", N2), placement("a-1"))
    log.accept(evaluate_job())

    first = log.alloc("a-1").eval_id
    assert [item.id for item in log.state.allocations_of(WEB)] == ["a-1", "a-2"]
    assert [item.id for item in log.state.allocations_from(first)] == ["a-1", "a-2"]
    assert [item.id for item in log.state.allocations_on(N1)] == ["a-1"]


# Plans that meet a full node


def test_a_partly_rejected_plan_places_the_rest_and_returns_a_refresh_index(log):
    full(log)

    result = log.carry_out(
        placement("a-2", resources=resources(101)), placement("a-3", N2)
    )

    assert result.rejected == (RejectedNode(N1, "cpu"),)
    assert result.dropped == ("a-2",)
    assert log.alloc("a-3").node_key == N2
    # A plan is checked as its entry is applied: that is the state it was checked against.
    assert result.refresh_index == log.index


def test_an_in_place_update_may_fill_the_whole_node(log):
    full(log)
    update = InPlaceUpdate(id="a-1", node_key=N1, resources=resources(1000))

    result = log.carry_out(updates=(update,))

    assert (result.rejected, result.updated_count) == ((), 1)


@pytest.mark.parametrize("case", ["gone", "stopped", "elsewhere"])
def test_an_annotation_of_a_stopped_unknown_or_misplaced_allocation_is_skipped(
    case, log
):
    full(log)
    if case == "stopped":
        log.carry_out(stop("a-1"))
    note = Annotation(
        id="none" if case == "gone" else "a-1",
        node_key=N2 if case == "elsewhere" else N1,
        followup_eval_id="later",
    )
    before = log.state.allocations.copy()

    log.carry_out(annotations=(note,))

    assert log.state.allocations == before


def test_a_version_that_is_not_kept_any_more_is_not_placed(log):
    full(log)
    version = replace(version_key(log.job()), version=99)

    result = log.carry_out(placement("a-2", N2), version=version)

    assert result.dropped == ("a-2",)
    assert "a-2" not in log.state.allocations


def test_updating_a_successor_in_place_leaves_its_predecessor_unchanged(log):
    full(log)
    log.carry_out(stop("a-1"), placement("a-2", N2, previous_allocation="a-1"))
    replaced = log.alloc("a-1")
    update = InPlaceUpdate(id="a-2", node_key=N2, resources=resources(120))

    log.carry_out(updates=(update,))

    assert log.alloc("a-2").modify_index == log.index
    assert log.alloc("a-1") == replaced


# Ports that are still held


def holding(value=7311, cpu=100):
    port = Port(label="p", value=value)
    return resources(
        cpu, networks=[NetworkResource(ip="10.0.0.1", reserved_ports=[port])]
    )


def with_holder(log, version, cpu=100):
    """Switch the state to this version, and let a-1 hold a port on N1."""
    set_version(log.state, version)
    log.place(placement("a-1", resources=holding(cpu=cpu)))
    log.accept(evaluate_job())


def hand_over(log, cpu=100):
    successor = placement("a-2", resources=holding(cpu=cpu), previous_allocation="a-1")
    assert log.carry_out(stop("a-1"), successor).placed_count == 1


COLLISION = (RejectedNode(N1, "reserved port collision"),)


@pytest.mark.parametrize(("version", "expected"), [(4, COLLISION), (5, ())])
@pytest.mark.parametrize("wanted", [resources(), holding(20_001)])
def test_a_port_handover_does_not_block_other_placements_on_the_node(
    log, wanted, version, expected
):
    with_holder(log, version)
    hand_over(log)

    assert log.carry_out(placement("a-3", resources=wanted)).rejected == expected


@pytest.mark.parametrize(("version", "expected"), [(4, ()), (5, COLLISION)])
def test_a_stop_frees_a_port_only_for_the_successor(log, version, expected):
    with_holder(log, version)

    result = log.carry_out(stop("a-1"), placement("a-2", resources=holding()))

    assert result.rejected == expected


def test_a_predecessor_that_is_not_stopped_keeps_its_port(log):
    with_holder(log, 5)
    successor = placement("a-2", resources=holding(), previous_allocation="a-1")

    assert log.carry_out(successor).rejected == COLLISION


def test_two_placements_of_a_plan_do_not_share_a_port(log):
    with_holder(log, 5)
    twins = (placement(id_, resources=holding(80)) for id_ in ("a-2", "a-3"))

    assert log.carry_out(*twins).rejected == COLLISION


@pytest.mark.parametrize("cpu", [100, 900])
@pytest.mark.parametrize(("version", "updated_count"), [(4, 0), (5, 1)])
def test_a_handover_does_not_block_an_update_in_place(log, cpu, version, updated_count):
    with_holder(log, version, cpu)
    hand_over(log, cpu)
    update = InPlaceUpdate(id="a-2", node_key=N1, resources=holding(cpu=cpu))

    assert log.carry_out(updates=(update,)).updated_count == updated_count
