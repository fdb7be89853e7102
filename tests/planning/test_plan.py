"""Tests what the plan of one scheduling attempt for one job contains, and how a
large plan is cut.
"""

import uuid
from functools import reduce
from operator import or_

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.command import ApplyPlan, MarkAllocations
from nodestate.model.encoding import MSGPACK
from nodestate.model.evaluation import Evaluation, Trigger
from nodestate.model.job import Constraint, EphemeralDisk, JobType
from nodestate.model.node import NodeStatus
from nodestate.planning.plan import (
    TOO_MUCH_AT_ONCE,
    Ids,
    SchedulingAttempt,
    child_of,
    compute_plan,
)
from nodestate.planning.reconciled import Changes
from nodestate.planning.replacements import failed_on
from tests.planning.clusters import JOB, Cluster, roomy
from tests.planning.works import (
    CHANGES,
    MARK,
    SECOND_NS,
    Work,
    changed,
    group,
    job,
    key_of,
    node,
    tracker,
    with_command,
    with_count,
)
from tests.steps import finish

EVALUATION = Evaluation(id="e", job_id="job", priority=70, job_modify_index=5)


def attempt(cluster, **fields):
    known = SchedulingAttempt(
        cluster.state, cluster.index, EVALUATION, cluster.state.job(JOB), cluster.now_ns
    )
    return known._replace(**fields)


def test_ids_are_random_uuids_that_follow_from_a_seed():
    ids = Ids("a", 1)
    made = [ids.new_id() for _ in range(100)]

    assert len(set(made)) == 100
    for one in made:
        parsed = uuid.UUID(one)
        assert str(parsed) == one
        assert (parsed.version, parsed.variant) == (4, uuid.RFC_4122)
    assert made[0] == Ids("a", 1).new_id() != Ids("a", 2).new_id()
    numbers = [uuid.UUID(one).int for one in made]
    varying = reduce(or_, (one ^ numbers[0] for one in numbers))
    assert varying.bit_count() == 122


def test_another_attempt_gives_other_allocation_ids():
    cluster = Cluster().add(roomy(1)).register(job(group(count=1)))

    plans = [
        finish(compute_plan(attempt(cluster, number=number))).plan for number in (0, 1)
    ]

    first, second = (plan.placements[0].id for plan in plans)
    assert first != second


def test_a_follow_up_evaluation_inherits_its_parents_job_and_priority():
    child = child_of(EVALUATION, "c", Trigger.QUEUED_ALLOCS, status="blocked")

    assert child == Evaluation(
        id="c",
        job_id="job",
        priority=70,
        job_modify_index=5,
        triggered_by="queued-allocs",
        status="blocked",
        previous_eval="e",
    )


def test_the_penalised_nodes_include_those_of_earlier_failures():
    (one,) = Work(job()).runs([1], reschedule_tracker=tracker((9, 5))).allocations
    (event,) = one.reschedule_tracker.events
    earlier = replace(event, prev_node_id=node(2).id)
    one = replace(
        one, reschedule_tracker=replace(one.reschedule_tracker, events=(earlier,))
    )

    before = node(2).id.replace("-", "")
    assert failed_on(one) == {before}
    assert failed_on(replace(one, client_status="failed")) == {key_of(1), before}


def sticky(cluster):
    disk = EphemeralDisk(size_mb=10, sticky=True)
    for number in range(1, 6):
        cluster.add(roomy(number))
    return cluster.register(job(group(count=1, ephemeral_disk=disk))).settle()


def test_an_update_with_a_sticky_disk_stays_on_its_node():
    cluster = sticky(Cluster())
    (old,) = cluster.live()

    cluster.register(with_command(cluster.state.jobs[JOB])).settle()

    (new,) = cluster.live()
    assert new.previous_allocation == old.id
    assert new.node_key == old.node_key


def test_a_sticky_disk_moves_off_a_node_that_drains():
    cluster = sticky(Cluster())
    (old,) = cluster.live()
    number = int(old.node_name.rpartition("-")[2])

    cluster.drain(number, -1).mark(old).settle()

    (new,) = cluster.live()
    assert new.previous_allocation == old.id
    assert new.node_key != old.node_key


def test_the_plan_of_a_stopped_job_has_no_version_and_queues_nothing():
    cluster = Cluster().add(roomy(1)).register(job(group(count=2))).settle()
    cluster.deregister()

    computed = finish(compute_plan(attempt(cluster)))

    assert len(computed.plan.stops) == 2
    assert computed.plan.version is None
    assert computed.queued == {"web": 0}
    assert finish(compute_plan(attempt(cluster, job=None))).queued == {}


def test_a_plan_carries_its_jobs_all_at_once_flag():
    cluster = Cluster().add(roomy(1)).register(job(group(count=1), all_at_once=True))

    assert finish(compute_plan(attempt(cluster))).plan.is_all_at_once


def test_a_plan_counts_a_groups_migrated_ignored_and_queued_allocations():
    cluster = Cluster().add(roomy(1)).register(job(group(count=3))).settle()
    first, *_ = cluster.live()
    cluster.state.put(State.allocations, replace(first, desired_transition=MARK))

    computed = finish(compute_plan(attempt(cluster)))

    changes = computed.changes["web"]
    assert (changes.migrated, changes.ignored, changes.placed) == (1, 2, 0)
    assert computed.queued == {"web": 1}
    assert computed.plan.snapshot_index == cluster.index


def test_infeasible_nodes_are_left_out_of_a_system_jobs_plan_counts():
    """Else the plan of a system job that nobody changed never comes to rest."""
    on_one = (
        Constraint(l_target="${node.unique.name}", operand="=", r_target="node-1"),
    )
    wanted = job(group(count=1), kind=JobType.SYSTEM, constraints=on_one)
    cluster = Cluster().add(roomy(1), roomy(2), roomy(3)).register(wanted)
    first = finish(compute_plan(attempt(cluster))).changes["web"]

    cluster.settle()
    again = finish(compute_plan(attempt(cluster))).changes["web"]

    assert first == Changes(placed=1)
    assert again == Changes(ignored=1)


def test_a_system_job_is_only_stopped_on_a_node_that_it_no_longer_fits():
    wanted = job(group(count=1), kind=JobType.SYSTEM)
    cluster = Cluster().add(roomy(1), roomy(2)).register(wanted).settle()
    on_one = (
        Constraint(l_target="${node.unique.name}", operand="=", r_target="node-1"),
    )
    cluster.register(replace(wanted, constraints=on_one))

    changes = finish(compute_plan(attempt(cluster))).changes["web"]

    assert changes == Changes(updated_in_place=1, stopped=1)


# Long plans


@pytest.fixture
def short_plans(monkeypatch):
    monkeypatch.setattr("nodestate.planning.plan.PLACEMENTS_MAX", 3)
    monkeypatch.setattr("nodestate.planning.plan.STOPS_MAX", 2)


def plans(cluster):
    return [one.plan for one in cluster.entries if isinstance(one, ApplyPlan)]


@pytest.mark.usefixtures("short_plans")
@pytest.mark.parametrize("count", [2, 3, 4, 7])
def test_many_placements_are_split_over_several_plans(count):
    cluster = Cluster().add(roomy(1)).register(job(group(count=count))).settle()

    assert sorted(one.index for one in cluster.live()) == list(range(count))
    assert max(len(plan.placements) for plan in plans(cluster)) <= 3
    (evaluation,) = cluster.evaluations()
    assert evaluation.status == "complete"
    assert evaluation.queued_allocations == {"web": 0}


@pytest.mark.usefixtures("short_plans")
@pytest.mark.parametrize("change", CHANGES)
def test_many_updates_are_split_over_several_plans(change):
    cluster = Cluster().add(roomy(1, cpu=9000)).register(job(group(count=7))).settle()
    cluster.entries.clear()

    cluster.register(replace(change(cluster.state.jobs[JOB]), priority=70)).settle()

    sizes = [(len(one.placements), len(one.updates)) for one in plans(cluster)]
    cut = [(2, 0), (2, 0), (2, 0), (1, 0)]  # a replacement counts twice
    assert sizes == (cut if change is with_command else [(0, 3), (0, 3), (0, 1)])
    assert {one.job_version for one in cluster.live()} == {1}
    assert sorted(one.index for one in cluster.live()) == list(range(7))


@pytest.mark.usefixtures("short_plans")
def test_a_split_plan_keeps_each_migration_with_its_replacement():
    cluster = Cluster().add(roomy(1)).register(job(group(count=5))).settle().obey()
    cluster.add(roomy(2)).drain(1, -1).mark(*cluster.live())
    cluster.entries.clear()

    cluster.settle()

    assert {one.node_name for one in cluster.live()} == {"node-2"}
    assert all(one.previous_allocation for one in cluster.live())
    assert max(len(plan.stops) for plan in plans(cluster)) <= 3


@pytest.mark.usefixtures("short_plans")
def test_a_migration_keeps_its_predecessor_link_when_updates_are_split():
    cluster = Cluster().add(roomy(1)).register(job(group(count=7))).settle().obey()
    cluster.add(roomy(2)).drain(1).move()
    (moving,) = [one.id for one in cluster.live() if one.is_migrating]

    cluster.register(replace(changed(cluster.state.jobs[JOB]), priority=70)).settle()

    (moved,) = [one for one in cluster.live() if one.node_name == "node-2"]
    assert moved.previous_allocation == moving


@pytest.mark.usefixtures("short_plans")
def test_split_updates_succeed_on_a_shrunk_node_by_stopping_migrations_first():
    """Its node has less than it had: with it there, no update of the others would fit."""
    cluster = Cluster().add(roomy(1)).register(job(group(count=7))).settle().obey()
    moving = tuple(one.id for one in cluster.live()[:3])
    cluster.add(roomy(1, cpu=400), roomy(2))
    cluster.accept(
        MarkAllocations(
            at_ns=cluster.now_ns, ids=moving, seed=b"m" * 16, transition=MARK
        )
    )

    cluster.register(replace(changed(cluster.state.jobs[JOB]), priority=70)).settle()

    assert {one.status for one in cluster.evaluations()} == {"complete"}
    assert {one.job_priority for one in cluster.live()} == {70}
    assert len(cluster.live()) == 7


@pytest.mark.usefixtures("short_plans")
def test_the_stops_of_a_deregistered_job_are_split_over_several_plans():
    cluster = Cluster().add(roomy(1)).register(job(group(count=5))).settle()
    cluster.entries.clear()

    cluster.deregister().settle()

    assert cluster.live() == []
    assert [len(plan.stops) for plan in plans(cluster)] == [2, 2, 1]


@pytest.mark.usefixtures("short_plans")
@pytest.mark.parametrize("is_at_once", [False, True])
def test_lost_allocations_without_room_are_marked_lost_in_several_plans(is_at_once):
    wanted = job(group(count=5), all_at_once=is_at_once)
    cluster = Cluster().add(roomy(1)).register(wanted).settle()
    cluster.entries.clear()

    cluster.set_status(1, NodeStatus.DOWN).settle()

    assert cluster.live() == []
    assert [len(plan.stops) for plan in plans(cluster)] == [2, 2, 1]
    (blocked,) = cluster.evaluations("blocked")
    cluster.add(roomy(2)).rest()
    assert cluster.state.evaluations[blocked.id].status == "complete"
    assert len(cluster.live()) == 5


def test_delayed_reschedules_are_recorded_in_several_plans(monkeypatch):
    """An entry with 50,000 of them held up all servers for most of a second."""
    monkeypatch.setattr("nodestate.planning.plan.ANNOTATIONS_MAX", 2)
    cluster = Cluster().add(roomy(1, cpu=9000)).register(job(group(count=15))).rest()
    cluster.entries.clear()

    cluster.fail(*cluster.live()).settle()

    sizes = [len(one.annotations) for one in plans(cluster)]
    assert sizes == [2] * 7 + [1]
    assert not cluster.evaluations("failed")

    cluster.now_ns += 5 * SECOND_NS
    assert len(cluster.rest().live()) == 15


@pytest.mark.usefixtures("short_plans")
def test_placements_of_a_split_plan_stay_though_more_allocations_had_failed():
    cluster = Cluster().add(roomy(1)).register(job(group(count=9))).settle()
    cluster.fail(*cluster.live()).settle()
    cluster.entries.clear()

    cluster.register(with_command(job(group(count=5)))).settle()

    assert sum(len(plan.placements) for plan in plans(cluster)) == 5
    assert sorted(one.index for one in cluster.live()) == [0, 1, 2, 3, 4]
    cluster.now_ns += 5 * SECOND_NS
    assert len(cluster.rest().live()) == 5


def test_running_allocations_stay_though_more_had_failed_before_a_scale_down():
    cluster = Cluster().add(roomy(1)).register(job(group(count=9))).settle()
    cluster.fail(*cluster.live()).settle()
    cluster.register(with_command(job(group(count=5)))).rest()
    running = {one.id for one in cluster.live()}
    assert len(running) == 5

    cluster.register(with_command(job(group(count=5), priority=70))).rest()

    assert {one.id for one in cluster.live()} == running


@pytest.mark.parametrize("change", [None, *CHANGES])
def test_a_plan_is_split_at_its_byte_limit(change, monkeypatch):
    monkeypatch.setattr("nodestate.planning.plan.PLAN_BYTES_MAX", 1)
    cluster = Cluster().add(roomy(1)).register(job(group(count=3))).settle()
    if change is not None:
        cluster.entries.clear()
        wanted = replace(change(cluster.state.jobs[JOB]), priority=70)
        cluster.register(wanted).settle()

    assert [len(one.placements + one.updates) for one in plans(cluster)] == [1, 1, 1]
    assert len(cluster.live()) == 3


@pytest.mark.slow
def test_plans_with_large_placement_metrics_fit_into_log_entries():
    """Each says which constraints left nodes out, which is 36 KB of them here."""
    racks = range(1, 101)
    nodes = [roomy(rack, cpu=9000, attributes={"rack": f"r{rack}"}) for rack in racks]
    others = ["|".join(str(one) for one in racks if one != rack) for rack in racks]
    constraints = tuple(
        Constraint(
            l_target="${attr.rack}",
            operand="regexp",
            r_target=f"^r({each}|{'x' * 100})$",
        )
        for each in others[:90]
    )
    wanted = job(group(count=256), constraints=constraints)

    cluster = Cluster().add(*nodes).register(wanted).settle()

    assert len(cluster.live()) == 256
    sizes = [len(MSGPACK.encode(one)) for one in plans(cluster)]
    assert sum(sizes) > 8 << 20
    assert max(sizes) < 5 << 20


@pytest.mark.parametrize("has_work", [False, True])
def test_an_oversized_all_at_once_plan_fails_its_evaluation_with_a_reason(
    has_work, monkeypatch
):
    monkeypatch.setattr("nodestate.planning.plan.ALL_AT_ONCE_BYTES_MAX", 3000)
    cluster = Cluster().add(roomy(1))
    if has_work:
        cluster.register(job(group(count=5))).settle()
    cluster.entries.clear()

    cluster.register(job(group(count=10), all_at_once=True)).settle()

    assert plans(cluster) == []
    newest = cluster.evaluations()[-1]
    assert (newest.status, newest.status_description) == ("failed", TOO_MUCH_AT_ONCE)
    assert not cluster.evaluations("blocked")


def test_allocations_are_marked_lost_though_the_all_at_once_plan_is_oversized(
    monkeypatch,
):
    wanted = job(group(count=6), all_at_once=True)
    cluster = Cluster().add(roomy(1), roomy(2), roomy(3)).register(wanted).settle()
    monkeypatch.setattr("nodestate.planning.plan.ALL_AT_ONCE_BYTES_MAX", 3000)
    cluster.register(with_command(wanted)).settle()
    lost_ids = [one.id for one in cluster.on(1)]
    assert lost_ids

    cluster.set_status(1, NodeStatus.DOWN).settle()

    found = {cluster.state.allocations[id_].client_status for id_ in lost_ids}
    assert found == {"lost"}
    assert len(cluster.live()) == 6 - len(lost_ids)
    assert not cluster.evaluations("pending")


@pytest.mark.usefixtures("short_plans")
@pytest.mark.parametrize("is_stopped", [False, True])
def test_the_stops_of_an_all_at_once_job_may_be_split(is_stopped):
    wanted = job(group(count=6), all_at_once=True)
    cluster = Cluster().add(roomy(1)).register(wanted).settle()
    cluster.entries.clear()

    if is_stopped:
        cluster.deregister().settle()
    else:
        cluster.register(with_count(wanted, 1)).settle()

    assert len(cluster.live()) == (0 if is_stopped else 1)
    assert max(len(one.stops) for one in plans(cluster)) == 2


@pytest.mark.usefixtures("short_plans")
def test_all_at_once_updates_and_placements_share_the_last_plan_after_the_stops():
    old = job(group(count=6), group("api", count=2), all_at_once=True)
    cluster = Cluster().add(roomy(1)).register(old).settle()
    cluster.entries.clear()

    new = job(group(count=1), group("api", count=4), all_at_once=True, priority=70)
    cluster.register(new).settle()

    sizes = [
        (len(one.stops), len(one.updates), len(one.placements))
        for one in plans(cluster)
    ]
    assert sizes == [(2, 0, 0), (2, 0, 0), (1, 3, 2)]


@pytest.mark.usefixtures("short_plans")
def test_all_at_once_placements_are_not_split():
    wanted = job(group(count=7), all_at_once=True)
    cluster = Cluster().add(roomy(1)).register(wanted).settle()

    assert [len(plan.placements) for plan in plans(cluster)] == [7]
