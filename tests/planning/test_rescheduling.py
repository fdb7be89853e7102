"""Tests when failed allocations are rescheduled: the delays and the limits of their policy."""

import pytest
from msgspec.structs import replace

from nodestate.model.allocation import Allocation, TaskState
from nodestate.model.job import ReschedulePolicy
from nodestate.model.text import Timestamp
from nodestate.planning.rescheduling import (
    due_at_ns,
    failed_at_ns,
    may_reschedule,
    next_delay_ns,
    tracker_after,
)
from tests.planning.works import ALWAYS, NEVER, NOW_NS, SECOND_NS, failed, tracker

EXPONENTIAL = replace(ALWAYS, delay_function="exponential")
FIBONACCI = replace(ALWAYS, delay_function="fibonacci")
LIMITED = ReschedulePolicy(
    attempts=2, interval=600 * SECOND_NS, delay=5 * SECOND_NS, delay_function="constant"
)


def failure(*events, ago_s=0):
    return Allocation(
        id="a0", node_id="n0", reschedule_tracker=tracker(*events), **failed(ago_s)
    )


def test_the_failure_time_is_when_the_last_task_finished():
    states = {
        name: TaskState(finished_at=Timestamp(at_ns))
        for name, at_ns in (("a", 5), ("b", 9), ("c", 0))
    }
    one = Allocation(task_states=states, modify_time=99)

    assert failed_at_ns(one) == 9
    assert failed_at_ns(Allocation(modify_time=99)) == 99
    assert (
        failed_at_ns(Allocation(task_states={"c": states["c"]}, modify_time=99)) == 99
    )


def test_the_failure_time_is_never_later_than_the_allocations_modify_time():
    """Whatever the clock of its agent says."""
    state = TaskState(finished_at=Timestamp(2**64 - 1))

    assert failed_at_ns(Allocation(task_states={"a": state}, modify_time=99)) == 99


def test_an_agent_whose_clock_is_behind_skips_no_delay():
    states = {"a": TaskState(finished_at=Timestamp(NOW_NS - 7200 * SECOND_NS))}
    one = Allocation(task_states=states, create_time=NOW_NS, modify_time=NOW_NS + 1)

    assert due_at_ns(one, ALWAYS, int) == NOW_NS + ALWAYS.delay


@pytest.mark.parametrize("events", [(), ((1, (2**63 - 1) // SECOND_NS),)])
def test_a_reschedule_delay_is_capped_to_fit_64_bits(events):
    policy = replace(EXPONENTIAL, delay=2**64 - 1)
    one = failure(*events)

    assert next_delay_ns(one, policy) == 2**63 - 1
    assert due_at_ns(one, policy, int) < 2**64


@pytest.mark.parametrize(
    ("policy", "delays", "delay_s"),
    [
        (ALWAYS, [], 5),
        (ALWAYS, [5, 5], 5),
        (EXPONENTIAL, [], 5),
        (EXPONENTIAL, [5], 10),
        (EXPONENTIAL, [5, 10, 20], 40),
        (FIBONACCI, [], 5),
        (FIBONACCI, [5], 5),
        (FIBONACCI, [5, 5], 10),
        (FIBONACCI, [5, 10], 15),
    ],
)
def test_reschedule_delays_follow_the_delay_function(policy, delays, delay_s):
    one = failure(*((1, delay) for delay in delays))

    assert next_delay_ns(one, policy) == delay_s * SECOND_NS
    assert due_at_ns(one, policy, int) == NOW_NS + delay_s * SECOND_NS


@pytest.mark.parametrize(
    ("lived_s", "delay_s"), [(59, 60), (60, 60), (60.001, 5), (600, 5)]
)
def test_a_delay_over_max_delay_resets_after_a_long_enough_run(lived_s, delay_s):
    policy = replace(EXPONENTIAL, max_delay=60 * SECOND_NS)

    assert next_delay_ns(failure((lived_s, 40)), policy) == delay_s * SECOND_NS


@pytest.mark.parametrize("lived_s", [1, 600])
def test_a_delay_that_just_reaches_max_delay_is_not_reset(lived_s):
    policy = replace(EXPONENTIAL, max_delay=60 * SECOND_NS)

    assert next_delay_ns(failure((lived_s, 30)), policy) == 60 * SECOND_NS


def test_a_fibonacci_series_restarts_after_a_reset_from_max_delay():
    policy = replace(FIBONACCI, max_delay=60 * SECOND_NS)

    assert next_delay_ns(failure((9, 60), (1, 5)), policy) == 5 * SECOND_NS


@pytest.mark.parametrize(
    ("policy", "events", "is_allowed"),
    [
        (None, [], False),
        (NEVER, [], False),
        (ALWAYS, [(1, 5)] * 50, True),
        (LIMITED, [], True),
        (LIMITED, [(1, 5)], True),
        (LIMITED, [(1, 5), (1, 5)], False),
        (LIMITED, [(1, 5), (600, 5)], True),
        (LIMITED, [(1, 5), (599.999, 5)], False),
        (replace(LIMITED, interval=5 * SECOND_NS), [], False),
        (replace(LIMITED, interval=6 * SECOND_NS), [], True),
    ],
)
def test_a_policy_allows_only_its_attempts_within_its_interval(
    policy, events, is_allowed
):
    assert may_reschedule(failure(*events), policy) is is_allowed


def test_a_stopped_allocation_is_not_rescheduled():
    assert not may_reschedule(replace(failure(), desired_status="stop"), ALWAYS)


def test_a_limited_policy_tracks_only_the_reschedules_within_its_interval():
    one = failure((601, 1), (600, 2), (1, 3))
    remembered = tracker_after(one, LIMITED, NOW_NS).events

    assert [event.delay // SECOND_NS for event in remembered] == [2, 3, 5]
    newest = remembered[-1]
    assert (newest.prev_alloc_id, newest.prev_node_id) == ("a0", "n0")
    assert newest.reschedule_time == NOW_NS


def test_an_unlimited_policy_tracks_the_last_six_reschedules():
    one = failure(*((700 - delay, delay) for delay in (5, 10, 20, 40, 80, 160)))
    remembered = tracker_after(one, EXPONENTIAL, NOW_NS).events

    delays = [event.delay // SECOND_NS for event in remembered]
    assert delays == [10, 20, 40, 80, 160, 320]


def test_a_forced_reschedule_without_a_policy_is_tracked_too():
    assert [one.delay for one in tracker_after(failure(), None, NOW_NS).events] == [0]
