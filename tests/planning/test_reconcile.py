"""Tests which allocations the reconciler places, updates and stops for service and batch jobs."""

from functools import partial

import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

from nodestate.model.allocation import Allocation, DesiredTransition
from nodestate.model.job import JobType, ReschedulePolicy
from nodestate.model.node import DrainStrategy
from nodestate.planning.reconciled import VersionComparer, in_order
from tests.planning.works import (
    ALWAYS,
    CHANGES,
    MARK,
    NEVER,
    NOW_NS,
    SECOND_NS,
    Work,
    changed,
    complete,
    draining,
    failed,
    group,
    job,
    key_of,
    tracker,
    with_command,
    with_count,
)

BATCH = JobType.BATCH
ONCE = ReschedulePolicy(
    attempts=1, interval=900 * SECOND_NS, delay=5 * SECOND_NS, delay_function="constant"
)
LATER = replace(ALWAYS, delay=15 * SECOND_NS)


def counted(count):
    return job(group(count=count))


@pytest.mark.parametrize(
    ("count", "there", "placed", "stopped"),
    [
        (10, 0, range(10), ()),
        (10, 5, range(5, 10), ()),
        (10, 20, (), range(10, 20)),
        (0, 20, (), range(20)),
        pytest.param(10, 10, (), (), id="enough"),
        (0, 0, (), ()),
    ],
)
def test_allocations_are_placed_or_stopped_to_match_the_count(
    count, there, placed, stopped
):
    found = Work(counted(count)).runs(range(there)).reconcile()

    assert found.placed == list(placed)
    assert found.stopped == list(stopped)
    assert found.texts <= {"alloc not needed due to job update"}


def test_a_count_of_zero_stops_every_allocation_with_a_duplicate_name():
    found = Work(counted(0)).runs([n % 2 for n in range(20)]).reconcile()

    assert len(found.stopped_ids) == len(set(found.stopped_ids)) == 20


def test_scaling_down_stops_the_highest_indexes_first():
    work = Work(counted(1)).runs([2, 0, 3, 1])
    number_of = {one.id: one.index for one in work.allocations}

    assert [number_of[one.id] for one in work.reconcile().found.stops] == [3, 2, 1]


def test_scaling_down_stops_duplicates_and_keeps_one_allocation_per_name():
    assert Work(counted(2)).runs([0, 0, 1, 1]).reconcile().stopped == [0, 1]


@pytest.mark.parametrize(
    ("count", "stopped", "updated", "placed"),
    [
        (10, (), range(10), ()),
        (15, (), range(10), range(10, 15)),
        (5, range(5, 10), range(5), ()),
    ],
)
@pytest.mark.parametrize("change", [changed, with_command])
def test_a_new_version_updates_in_place_or_replaces_and_adjusts_the_count(
    change, count, stopped, updated, placed
):
    """The update is in place, unless another command is to run."""
    old = counted(10)
    found = Work(with_count(change(old), count)).runs(range(10), old).reconcile()

    assert found.stopped == list(stopped)
    assert found.placed == list(placed)
    both = (found.updated, found.replaced)
    assert both == ((list(updated), []) if change is changed else ([], list(updated)))


def test_a_destructive_update_stops_an_allocation_only_with_its_replacement():
    """Nothing is stopped for a placement that may not come about."""
    old = counted(1)
    found = Work(with_command(old)).runs([0], old).reconcile()

    (wanted,) = found.found.replacements
    assert wanted.is_update
    assert wanted.stop_reason == "alloc is being updated due to job update"
    assert wanted.previous is not None
    assert not found.found.stops


@pytest.mark.parametrize(
    ("count", "stopped", "placed"),
    [
        (10, [0, 1], [0, 1]),
        (15, [0, 1], [0, 1, 10, 11, 12, 13, 14]),
        (5, [0, 1, 7, 8, 9], []),
    ],
)
@pytest.mark.parametrize("is_purged", [False, True])
def test_allocations_on_a_down_node_are_lost_and_replaced_up_to_the_count(
    count, stopped, placed, is_purged
):
    work = Work(counted(count)).runs(range(10)).set_down(0, 1)
    if is_purged:
        del work.nodes[key_of(0)], work.nodes[key_of(1)]

    found = work.reconcile()

    assert (found.stopped, found.placed) == (stopped, placed)
    assert found.lost == [0, 1]
    previous = [w.previous.index for w in found.found.placements if w.previous]
    assert previous == [number for number in placed if number < 2], "D8"


@pytest.mark.parametrize(
    ("marked", "count", "stopped", "placed"),
    [
        ([0, 1], 10, [0, 1], [0, 1]),
        ([0, 1], 15, [0, 1], [10, 11, 12, 13, 14, 0, 1]),
        ([0, 1, 2], 8, [0, 1, 2], [0]),
    ],
)
def test_allocations_marked_to_migrate_are_stopped_and_replaced(
    marked, count, stopped, placed
):
    work = Work(counted(count)).runs(range(10))
    for number in marked:
        work.change(number, desired_transition=MARK)
        work.nodes[key_of(number)] = draining(number)

    found = work.reconcile()

    assert (found.stopped, found.placed) == (stopped, placed)
    moved = [w for w in found.found.placements if w.previous]
    assert [w.name for w in moved] == [w.previous.name for w in moved if w.previous]
    migrating = {
        stop.id
        for stop in found.found.stops
        if stop.description == "alloc is being migrated"
    }
    assert migrating == {w.previous.id for w in moved if w.previous}
    assert not any(w.stop_reason for w in moved), "it stops whatever becomes of them"


@pytest.mark.parametrize("is_purged", [False, True], ids=["stopped", "purged"])
def test_a_stopped_or_purged_job_has_its_live_allocations_stopped(is_purged):
    work = Work(job()).runs(range(5)).change(0, client_status="complete")
    work.change(1, desired_status="stop").change(2, **failed()).set_down(3)
    work.job = None if is_purged else replace(job(), stop=True)

    found = work.reconcile()

    assert (found.stopped, found.lost) == ([3, 4], [3])
    assert found.found.changes["web"].stopped == 2
    assert not found.found.placements


def test_each_group_is_filled_up_to_its_own_count():
    work = Work(job(group("full", 2), group("part", 3)))
    work.runs([0, 1], group_name="full").runs([0], group_name="part")

    names = [wanted.name for wanted in work.reconcile().found.placements]

    assert names == ["job.part[1]", "job.part[2]"]


def work_of(count, policy=ALWAYS, **fields):
    return Work(job(group(count=count, reschedule_policy=policy), **fields))


batch = partial(work_of, kind=BATCH)
OLD = job(group(count=1), kind=BATCH)
DONE, FAILED, STOP = complete(), failed(99), {"desired_status": "stop"}
FORCE = DesiredTransition(force_reschedule=True)


@pytest.mark.parametrize(
    "work",
    [
        pytest.param(work_of(10).runs(range(10)), id="unchanged"),
        pytest.param(work_of(1).runs([0]).set_nodes(0, drain=True, drain_strategy=DrainStrategy()), id="draining"),
        pytest.param(work_of(1).runs([0]).set_nodes(0, scheduling_eligibility="ineligible"), id="ineligible"),
        pytest.param(work_of(2, NEVER).runs([0], **FAILED).runs([1]), id="no attempts"),
        pytest.param(batch(2, NEVER).runs([0], **FAILED).runs([1]), id="no attempts"),
        pytest.param(work_of(1, ONCE).runs([0], reschedule_tracker=tracker((60, 5)), **failed(5)), id="attempts used"),
        pytest.param(work_of(1).runs([0], next_allocation="a001", **FAILED).runs([0]), id="replaced"),
        pytest.param(batch(2).runs([0], **DONE).runs([1]), id="finished"),
        pytest.param(batch(1).runs([0], **DONE, **STOP), id="stopped too"),
        pytest.param(batch(2).runs([0], **DONE, **STOP).runs([0, 1]), id="name reused"),
        pytest.param(Work(changed(OLD)).runs([0], OLD, **DONE).runs([0], **DONE), id="in place"),
        pytest.param(Work(with_command(OLD)).runs([0], OLD, **DONE).runs([0], **DONE), id="destructive"),
        pytest.param(work_of(0).runs([0], **DONE, **STOP).set_down(0), id="complete"),
        pytest.param(work_of(0).runs([0], client_status="lost", **STOP).set_down(0), id="lost"),
    ],
)  # fmt: skip
def test_a_job_that_needs_no_change_gets_an_empty_result(work):
    assert work.reconcile().is_nothing()


# Failures


@pytest.mark.parametrize("kind", [JobType.SERVICE, BATCH])
def test_a_failed_allocation_is_rescheduled_only_after_its_delay(kind):
    wanted = job(group(count=2, reschedule_policy=LATER), kind=kind)
    work = Work(wanted).runs([0, 1]).change(0, **failed(5))

    found = work.reconcile()

    assert found.later == [(NOW_NS + 10 * SECOND_NS, [0])]
    assert (found.placed, found.stopped) == ([], [])


def test_reschedules_due_together_share_one_follow_up_evaluation():
    work = Work(job(group(count=7, reschedule_policy=LATER))).runs(range(7))
    for number in range(5):
        work.change(number, **failed(0))
    for number in (5, 6):
        work.change(number, **failed(-10))

    assert work.reconcile().later == [
        (NOW_NS + 15 * SECOND_NS, [0, 1, 2, 3, 4]),
        (NOW_NS + 25 * SECOND_NS, [5, 6]),
    ]


@pytest.mark.parametrize(("apart_s", "windows"), [(4.999, 1), (5, 2)])
def test_reschedules_less_than_five_seconds_apart_are_batched(apart_s, windows):
    work = Work(job(group(count=2, reschedule_policy=LATER))).runs([0, 1])
    work.change(0, **failed(0)).change(1, **failed(-apart_s))

    assert len(work.reconcile().later) == windows


@pytest.mark.parametrize("kind", [JobType.SERVICE, BATCH])
@pytest.mark.parametrize(
    ("ago_s", "is_now"), [(20, True), (15, True), (14, True), (13.999, False)]
)
def test_a_failed_allocation_is_rescheduled_from_a_second_before_it_is_due(
    kind, ago_s, is_now
):
    wanted = job(group(count=1, reschedule_policy=LATER), kind=kind)
    found = Work(wanted).runs([0]).change(0, **failed(ago_s)).reconcile()

    assert found.placed == ([0] if is_now else [])
    assert not found.found.stops, "it stops with its replacement, W18"
    if is_now:
        (placement,) = found.found.placements
        assert placement.is_rescheduling
        assert placement.stop_reason == "alloc was rescheduled because it failed"


@pytest.mark.parametrize("followup", ["eval", "other"])
def test_only_its_follow_up_evaluation_reschedules_an_allocation_early(followup):
    """An allocation that another evaluation will replace is left to that evaluation."""
    wanted = job(group(count=1, reschedule_policy=LATER))
    work = Work(wanted).runs([0]).change(0, followup_eval_id=followup, **failed(0))
    work.evaluations["other"] = replace(work.evaluation, id="other", status="pending")

    found = work.reconcile()

    assert found.placed == ([0] if followup == "eval" else [])
    assert found.later == []


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_failed_allocation_is_due_once_its_follow_up_is_over(
    is_deleted,
):
    wanted = job(group(count=1, reschedule_policy=LATER))
    work = Work(wanted).runs([0]).change(0, followup_eval_id="other", **failed(0))
    if not is_deleted:
        work.evaluations["other"] = replace(
            work.evaluation, id="other", status="complete"
        )

    found = work.reconcile()

    assert (found.placed, found.later) == ([0], [])


@pytest.mark.parametrize(
    "over",
    [
        {**failed(99), "desired_status": "stop"},
        pytest.param({"client_status": "lost", "desired_status": "stop"}, id="lost"),
    ],
)
def test_a_stopped_service_allocation_is_replaced_without_a_predecessor(over):
    found = Work(counted(2)).runs([0, 1]).change(0, **over).reconcile()

    (wanted,) = found.found.placements
    assert (wanted.name, wanted.previous) == ("job.web[0]", None)
    assert not wanted.is_rescheduling
    assert not found.stopped


def test_a_service_that_is_complete_gets_a_successor():
    work = Work(counted(2)).runs([0, 1]).change(0, **complete())

    found = work.reconcile()

    (request,) = found.found.placements
    assert (request.previous, request.is_rescheduling) == (work.allocations[0], False)
    assert not found.stopped


PURGED = {"create_index": 300, "job_modify_index": 300}


@pytest.mark.parametrize(
    ("work", "placed", "stopped", "lost"),
    [
        pytest.param(work_of(5).runs([1, 3]), [0, 2, 4], [], [], id="gaps"),
        pytest.param(work_of(2).runs([0, 0, 1, 2]), [], [0, 2], [], id="shared name"),
        pytest.param(work_of(2).runs([0, 1]).runs([2], **FAILED), [], [2], [], id="surplus failure"),
        pytest.param(work_of(1, NEVER).runs([0], desired_transition=FORCE, **failed()), [0], [], [], id="forced"),
        pytest.param(work_of(1, ONCE).runs([0], **failed(5)), [0], [], [], id="first attempt"),
        pytest.param(batch(1).runs([0], **failed(), **STOP), [0], [], [], id="stopped failure"),
        pytest.param(batch(3).runs([1, 1], **DONE, **STOP), [0, 2], [], [], id="finished twice"),
        pytest.param(batch(1, **PURGED).runs([0], OLD, **DONE), [0], [], [], id="batch"),
        pytest.param(work_of(1, NEVER, **PURGED).runs([0], job(), **FAILED), [0], [], [], id="service"),
        pytest.param(Work(changed(OLD)).runs([0], OLD, **DONE), [0], [], [], id="in place"),
        pytest.param(Work(with_command(OLD)).runs([0], OLD, **DONE), [0], [], [], id="destructive"),
        # On a node that is down:
        pytest.param(work_of(0).runs([0, 1], **STOP).set_down(0), [], [0], [0], id="stopping"),
        pytest.param(work_of(0).runs([0], client_status="pending", **STOP).set_down(0), [], [0], [0], id="pending"),
        pytest.param(work_of(0).runs([0], desired_status="evict").set_down(0), [], [0], [0], id="evicted"),
        pytest.param(work_of(1).runs([0], desired_transition=MARK).set_down(0), [0], [0], [0], id="marked"),
        pytest.param(work_of(1).runs([0], **FAILED).set_down(0), [0], [], [], id="failed"),
        pytest.param(work_of(1).runs([0]).runs([1], desired_transition=MARK).set_down(1), [], [1], [1], id="surplus mark"),
        pytest.param(work_of(1).runs([0]).runs([1], **FAILED).set_down(1), [], [1], [], id="surplus"),
    ],
)  # fmt: skip
def test_edge_cases_give_the_expected_placed_stopped_and_lost_indexes(
    work, placed, stopped, lost
):
    found = work.reconcile()

    assert (found.placed, found.stopped, found.lost) == (placed, stopped, lost)


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("policy", [NEVER, LATER])
def test_a_failed_allocation_beyond_the_count_is_not_replaced(change, policy):
    old = job(group(count=2, reschedule_policy=policy))
    work = Work(with_count(change(old), 0)).runs([0, 1], old).change(1, **failed(0))

    found = work.reconcile()

    assert (found.stopped, found.placed, found.replaced) == ([0, 1], [], [])
    assert found.later == []


@pytest.mark.parametrize("policy", [NEVER, LATER])
def test_scaling_down_drops_failed_allocations_before_running_or_migrating_ones(policy):
    old = job(group(count=4, reschedule_policy=policy))
    work = Work(with_count(changed(old), 2)).runs(range(4), old)
    work.change(0, **failed(0)).change(1, **failed(0))
    work.change(3, desired_transition=MARK)

    found = work.reconcile()

    assert (found.stopped, found.placed, found.updated) == ([0, 1, 3], [3], [2])


# Nodes that are down


@pytest.mark.parametrize("client", ["running", "pending"])
def test_a_running_or_pending_allocation_on_a_down_node_is_lost_and_replaced(client):
    work = Work(counted(1)).runs([0], client_status=client).set_down(0)

    found = work.reconcile()

    assert (found.lost, found.placed) == ([0], [0])
    assert found.texts == {"alloc is lost since its node is down"}


def test_the_allocations_of_an_unchanged_job_are_not_sorted(monkeypatch):
    """By 50,000 numbers, that held the leader up for a fifth of a second at each look."""
    work = Work(job()).runs(range(10))
    monkeypatch.setattr(Allocation, "index", property(lambda _: pytest.fail("read")))

    assert work.reconcile().is_nothing()


# Whatever there is

ANY = st.fixed_dictionaries(
    {},
    optional={
        "desired_status": st.sampled_from(["run", "stop", "evict"]),
        "client_status": st.sampled_from(
            ["pending", "running", "complete", "failed", "lost"]
        ),
        "desired_transition": st.just(MARK),
        "followup_eval_id": st.sampled_from(["eval", "other"]),
        "modify_time": st.integers(NOW_NS - 60 * SECOND_NS, NOW_NS),
    },
)


@pytest.mark.sweep
@given(
    count=st.integers(0, 6),
    there=st.lists(st.tuples(st.integers(0, 8), ANY, st.booleans()), max_size=12),
    down=st.sets(st.integers(0, 8)),
    drained=st.sets(st.integers(0, 8)),
    kind=st.sampled_from([JobType.SERVICE, BATCH]),
    policy=st.sampled_from([NEVER, ALWAYS, LATER, ONCE]),
    change=st.sampled_from(CHANGES),
)
def test_reconciling_any_allocations_never_exceeds_the_count_or_stops_twice(
    *, count, there, down, drained, kind, policy, change
):
    old = job(group(count=3, reschedule_policy=policy), kind=kind)
    work = Work(with_count(change(old), count))
    for number, fields, is_old in there:
        work.runs([number], old if is_old else None, **fields)
    for number in down & {number for number, _, _ in there}:
        work.set_down(number)
    for number in (drained - down) & {number for number, _, _ in there}:
        work.nodes[key_of(number)] = draining(number)

    found = work.reconcile()

    stopped = found.stopped_ids
    assert len(stopped) == len(set(stopped)), "nothing is stopped twice"
    wanted = found.found.placements + found.found.replacements
    previous = [one.previous.id for one in wanted if one.previous]
    assert len(previous) == len(set(previous)), "nothing has two successors"
    leaving = {*stopped, *(one.previous.id for one in wanted if one.previous)}
    staying = [
        one for one in work.allocations if not one.is_terminal and one.id not in leaving
    ]
    assert len(staying) + len(wanted) <= count, "never more than is wanted"
    gone = [one for one in staying if one.index in down]
    assert not gone, "nothing stays where nothing runs"


def test_allocations_of_a_removed_group_are_stopped_once():
    work = Work(changed(job(group("new", 2)))).runs([0, 1], job()).change(1, **STOP)

    found = work.reconcile()

    assert found.stopped == [0]
    assert [one.name for one in found.found.placements] == ["job.new[0]", "job.new[1]"]


def test_a_lost_allocation_beyond_the_count_is_not_replaced():
    old = counted(6)
    work = Work(with_count(changed(old), 2)).runs([0, 1, 5], old).set_down(5)

    found = work.reconcile()

    assert (found.lost, found.placed) == ([5], [])


def test_a_lost_allocation_with_a_duplicate_name_has_no_successor():
    work = Work(job(group(count=2))).runs([0, 0])
    first, second = work.allocations
    work.allocations = [first, replace(second, node_key=key_of(9))]

    found = work.reconcile()

    assert (found.lost, found.placed) == ([0], [1])
    assert found.found.placements[0].previous is None


# Shared with system jobs


def test_allocations_are_in_the_order_in_which_they_were_made():
    work = Work(job()).runs([0, 1, 2])
    second, third, first = (replace(one, create_index=7) for one in work.allocations)
    first = replace(first, create_index=6)

    assert in_order([third, second, first]) == [first, second, third]


def test_an_allocation_of_a_purged_and_recreated_job_needs_replacement():
    old = job()
    work = Work(replace(old, create_index=999)).runs([0], old)
    assert work.job is not None

    assert not VersionComparer(work.job, work).is_current(work.allocations[0])
    assert VersionComparer(work.job, work).needs_replacement(work.allocations[0])


def test_an_allocation_of_an_unknown_job_version_needs_replacement():
    work = Work(changed(job())).runs([0], job())
    work.versions.clear()
    assert work.job is not None

    assert VersionComparer(work.job, work).needs_replacement(work.allocations[0])


def test_a_new_version_with_the_index_of_an_old_one_is_rolled_out():
    """A restore into a shorter log keeps `job_modify_index`, which then comes again."""
    old = job(group(count=2))
    new = replace(with_command(old), job_modify_index=old.job_modify_index)

    assert Work(new).runs(range(2), old).reconcile().replaced == [0, 1]
