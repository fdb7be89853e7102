"""Tests the functions that move a task to its next state, record its events and
count its restarts.
"""

from nodestate.agents import tasks
from nodestate.model.allocation import TASK_EVENTS_MAX
from nodestate.model.job import RestartPolicy
from nodestate.model.text import Timestamp


def types(task):
    return [line.type for line in task.events]


def test_a_task_that_ends_well_is_received_started_and_terminated():
    task = tasks.terminated(tasks.started(tasks.received(1), 2), 3, 0)

    assert types(task) == ["Received", "Started", "Terminated"]
    assert [line.time for line in task.events] == [1, 2, 3]
    assert task.is_successful
    assert (task.started_at, task.finished_at) == (Timestamp(2), Timestamp(3))


def test_a_task_restart_is_counted_and_its_event_gives_the_delay():
    task = tasks.terminated(tasks.started(tasks.received(1), 2), 3, 7)
    task = tasks.restarting(task, 3, 15_000_000_000)

    assert task.state == "pending"
    assert task.restarts == 1
    assert task.last_restart == Timestamp(3)
    assert task.events[-2].exit_code == 7
    assert task.events[-1].start_delay == 15_000_000_000
    assert task.events[-1].display_message == "Task restarting in 15s"


def test_a_task_that_is_given_up_names_its_allowed_attempts():
    tried = tasks.given_up(tasks.received(1), 2, 2)
    untried = tasks.given_up(tasks.received(1), 2, 0)

    assert tried.failed
    assert tried.events[-1].fails_task
    assert "Exceeded allowed attempts 2" in tried.events[-1].restart_reason
    assert untried.events[-1].restart_reason == "Policy allows no restarts"


def test_a_stop_records_killing_and_then_killed():
    task = tasks.killed(tasks.killing(tasks.received(1), 2), 3)

    assert types(task) == ["Received", "Killing", "Killed"]
    assert task.finished_at == Timestamp(3)


def test_only_the_newest_task_events_are_kept():
    task = tasks.received(0)
    for at in range(1, 30):
        task = tasks.restarting(task, at, 0)

    assert len(task.events) == TASK_EVENTS_MAX
    assert task.events[-1].time == 29


def test_each_interval_of_a_restart_policy_has_all_its_attempts():
    policy = RestartPolicy(attempts=2, interval=100, delay=1, mode="delay")
    restarts = tasks.Restarts()

    starts = [restarts.next_ns(policy, at) for at in (10, 20, 30, 110, 120, 130)]

    assert starts == [11, 21, 110, 111, 121, 210]
