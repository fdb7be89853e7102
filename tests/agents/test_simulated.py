"""Tests the state machine that simulates an allocation: its starts, restarts,
health and reports.
"""

import msgspec
import pytest
from hypothesis import given, settings, strategies as st
from msgspec.structs import replace

from nodestate.agents.fates import Behaviour, Span
from nodestate.agents.simulated import AdoptedMachine, Phase, TaskMachine
from nodestate.model.allocation import TIMED_OUT, DeploymentStatus
from tests.agents.assigned import SECOND, assigned

START = 1_700_000_000 * SECOND
STEADY = Behaviour(
    start=Span(SECOND, SECOND),
    run=Span(20 * SECOND, 20 * SECOND),
    life=Span(5 * SECOND, 5 * SECOND),
    kill=Span(2 * SECOND, 2 * SECOND),
)
FAILING = replace(STEADY, failure_rate=1.0, exit_codes=(3,))
CRASHING = replace(STEADY, crash_rate=1.0)


def machine(*args, behaviour=STEADY, now=0, **fields):
    return TaskMachine(
        assigned(*args, **fields), behaviour, "seed", START + now * SECOND
    )


def at(seconds):
    return START + round(seconds * SECOND)


def steps(work, until):
    """Return the client status after each step, and when it was due."""
    seen = []
    while work.due_at_ns is not None and work.due_at_ns <= at(until):
        due_ns = work.due_at_ns
        work.advance(due_ns)
        seen.append(((due_ns - START) / SECOND, work.client_status))
    return seen


def as_stored(work, **fields):
    """Return the allocation as the servers have it after the report."""
    report, revision = work.report()
    work.confirm(revision)
    stored = replace(
        work.assignment,
        client_status=report.client_status,
        task_states=report.task_states,
        deployment_status=report.deployment_status,
    )
    return replace(stored, **fields)


def test_a_new_allocation_is_reported_as_received():
    work = machine(tasks=("a", "b"))

    report, _ = work.report()

    assert work.is_unreported
    assert report.client_status == "pending"
    assert report.client_description == "No tasks have started"
    assert {task.state for task in report.task_states.values()} == {"pending"}


def test_a_service_starts_becomes_healthy_and_goes_on():
    work = machine()

    assert steps(work, 1000) == [(1, "running"), (11, "running")]
    report, _ = work.report()
    assert report.deployment_status.healthy is True
    assert report.deployment_status.timestamp.ns == at(11)
    assert work.due_at_ns is None


def test_a_batch_task_ends_and_has_no_health():
    work = machine("batch")

    assert steps(work, 1000) == [(1, "running"), (21, "complete")]
    report, _ = work.report()
    assert report.deployment_status is None
    assert report.task_states["web"].is_successful
    assert work.is_over


@pytest.mark.parametrize(
    ("behaviour", "limit_s", "end_s", "is_timed_out"),
    [
        (STEADY, 10, 12, True),
        (FAILING, 10, 10, True),
        (replace(STEADY, speed=2.0), 10, 6, True),
        (STEADY, 30, 21, False),
        (STEADY, -1, 21, False),
    ],
)
def test_batch_work_ends_at_its_max_run_duration(
    behaviour, limit_s, end_s, is_timed_out
):
    group = {"MaxRunDuration": limit_s * SECOND}
    work = machine("batch", behaviour=behaviour, group=group)

    assert steps(work, 1000)[-1] == (end_s, "complete")
    assert (work.report()[0].client_description == TIMED_OUT) == is_timed_out


def test_max_run_duration_survives_a_simulator_restart_and_follows_an_update():
    work = machine("batch", group={"MaxRunDuration": 10 * SECOND})
    work.advance(at(5))

    work = TaskMachine(as_stored(work), STEADY, "seed", at(5))
    assert work.due_at_ns == at(10)
    work.see(as_stored(work, job=assigned("batch").job), at(6))
    assert work.due_at_ns == at(21)
    shorter = assigned("batch", group={"MaxRunDuration": SECOND}).job
    work.see(as_stored(work, job=shorter), at(7))
    assert steps(work, 1000) == [(7, "running"), (9, "complete")]


def test_a_failing_task_is_restarted_as_often_as_its_policy_says():
    work = machine("batch", behaviour=FAILING)

    assert steps(work, 1000) == [
        (1, "running"),
        (6, "pending"),
        (22, "running"),  # 15 s of delay, 1 s to start
        (27, "pending"),
        (43, "running"),
        (48, "failed"),
    ]
    report, _ = work.report()
    assert report.task_states["web"].failed
    assert report.task_states["web"].restarts == 2
    lines = report.task_states["web"].events
    assert lines[-2].exit_code == 3


def test_restarts_begin_anew_with_each_interval():
    policy = {
        "Attempts": 1,
        "Interval": 10 * SECOND,
        "Delay": 15 * SECOND,
        "Mode": "fail",
    }
    work = machine("batch", group={"RestartPolicy": policy}, behaviour=FAILING)

    assert "failed" not in dict(steps(work, 200)).values()


def test_a_restart_policy_in_delay_mode_waits_for_the_next_interval():
    policy = {"Attempts": 0, "Interval": 60 * SECOND, "Delay": SECOND, "Mode": "delay"}
    work = machine("batch", group={"RestartPolicy": policy}, behaviour=FAILING)

    assert steps(work, 80)[:3] == [(1, "running"), (6, "pending"), (67, "running")]


def test_a_failed_service_was_not_healthy():
    work = machine(behaviour=FAILING)

    assert steps(work, 1000)[-1] == (48, "failed")
    assert work.report()[0].deployment_status.healthy is False


def test_a_crash_resets_the_min_healthy_time():
    work = machine(behaviour=CRASHING)

    assert steps(work, 1000) == [
        (1, "running"),
        (6, "pending"),
        (22, "running"),
        (32, "running"),
    ]
    assert work.report()[0].deployment_status.healthy is True


def test_an_allocation_that_misses_its_healthy_deadline_is_unhealthy():
    migrate = {"MinHealthyTime": 50 * SECOND, "HealthyDeadline": 20 * SECOND}
    work = machine(group={"Migrate": migrate})

    assert steps(work, 1000) == [(1, "running"), (20, "running")]
    assert work.report()[0].deployment_status.healthy is False


def test_a_failed_task_stops_its_siblings():
    policy = {"Attempts": 0, "Interval": SECOND, "Delay": SECOND, "Mode": "fail"}
    work = machine(
        tasks=("a", "b", "c"), group={"RestartPolicy": policy}, behaviour=FAILING
    )

    steps(work, 100)

    report, _ = work.report()
    assert {task.state for task in report.task_states.values()} == {"dead"}
    assert sum(task.failed for task in report.task_states.values()) == 1


def test_siblings_run_on_while_one_task_is_restarted():
    work = machine(tasks=("a", "b"), behaviour=FAILING)

    assert steps(work, 6)[-1] == (6, "running")
    report, _ = work.report()
    assert sorted(task.state for task in report.task_states.values()) == [
        "pending",
        "running",
    ]


@pytest.mark.parametrize("desired", ["stop", "evict"])
def test_a_stopped_allocation_is_complete_once_its_task_is_killed(desired):
    work = machine()
    steps(work, 30)

    work.see(as_stored(work, desired_status=desired), at(40))

    assert not work.is_unreported
    assert steps(work, 1000) == [(42, "complete")]
    assert work.is_unreported
    report, _ = work.report()
    lines = report.task_states["web"].events
    assert lines is not None
    assert [line.type for line in lines][-2:] == ["Killing", "Killed"]


def test_a_repeated_stop_does_not_delay_completion():
    work = machine()
    steps(work, 30)
    stopped = as_stored(work, desired_status="stop")

    work.see(stopped, at(40))
    work.see(stopped, at(41))

    assert steps(work, 1000) == [(42, "complete")]


def test_an_allocation_that_has_not_started_stops_at_once():
    work = machine()

    work.see(as_stored(work, desired_status="stop"), at(0.5))
    work.advance(at(0.5))

    assert work.client_status == "complete"


def test_a_lost_allocation_that_runs_is_stopped_and_reported():
    work = machine()
    steps(work, 30)

    work.see(as_stored(work, desired_status="stop", client_status="lost"), at(40))

    assert steps(work, 1000) == [(42, "complete")]


def test_a_completed_allocation_marked_lost_is_reported_again():
    work = machine("batch")
    steps(work, 1000)
    stored = as_stored(work)
    assert not work.is_unreported

    work.see(replace(stored, desired_status="stop", client_status="lost"), at(50))

    assert work.is_unreported
    assert work.report()[0].client_status == "complete"


def test_a_report_is_due_until_it_is_confirmed_and_again_after_the_next_step():
    work = machine()
    _, revision = work.report()
    work.advance(at(1))

    work.confirm(revision)

    assert work.is_unreported
    work.confirm(work.report()[1])
    assert not work.is_unreported


@pytest.mark.parametrize("status", ["complete", "failed"])
def test_a_terminal_allocation_stays_terminal_after_a_simulator_restart(status):
    work = machine(ClientStatus=status, TaskStates={"web": {"State": "dead"}})

    assert work.is_over
    assert not work.is_unreported
    assert work.due_at_ns is None


def test_a_lost_allocation_is_reported_complete_after_a_simulator_restart():
    work = machine(ClientStatus="lost", DesiredStatus="stop")

    work.advance(at(0))

    assert work.client_status == "complete"
    assert work.is_unreported


@pytest.mark.parametrize("kind", ["service", "batch"])
@pytest.mark.parametrize("behaviour", [STEADY, FAILING, CRASHING])
def test_a_running_allocation_keeps_its_schedule_over_a_simulator_restart(
    kind, behaviour
):
    """Where work runs: what has not begun to run begins to start again."""
    work = machine(kind, behaviour=behaviour)
    steps(work, 5)
    again = TaskMachine(as_stored(work), behaviour, "seed", at(5))

    assert not again.is_unreported
    assert again.phase is Phase.RUNNING
    assert again.due_at_ns == work.due_at_ns
    assert steps(again, 1000) == steps(work, 1000)


def test_a_task_in_its_restart_delay_starts_after_a_simulator_restart():
    work = machine(behaviour=CRASHING)
    steps(work, 7)
    again = TaskMachine(as_stored(work), CRASHING, "seed", at(8))

    assert (again.phase, again.client_status) == (Phase.STARTING, "pending")
    assert steps(again, 10) == [(9, "running")]
    assert again.report()[0].task_states["web"].restarts == 1


def test_deployment_health_that_is_already_set_is_not_evaluated_again():
    work = machine(
        ClientStatus="running",
        TaskStates={"web": {"State": "running", "StartedAt": "2023-11-14T22:13:20Z"}},
        DeploymentStatus={"Healthy": False},
    )

    assert work.due_at_ns is None
    assert work.report()[0].deployment_status == DeploymentStatus(healthy=False)


def test_speed_shortens_the_start_and_the_healthy_time():
    work = machine(behaviour=replace(STEADY, speed=10.0))

    assert steps(work, 1000) == [(0.1, "running"), (1.1, "running")]


def test_healthy_after_overrides_the_min_healthy_time():
    work = machine(behaviour=replace(STEADY, healthy_after_ns=2 * SECOND))

    assert steps(work, 1000) == [(1, "running"), (3, "running")]


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    looks=st.lists(st.integers(0, 200_000), max_size=12),
    kind=st.sampled_from(["service", "batch", "system"]),
    seed=st.integers(0, 10**6).map(str),
)
def test_the_report_does_not_depend_on_how_often_the_machine_is_advanced(
    looks, kind, seed
):
    behaviour = Behaviour(failure_rate=0.3, crash_rate=0.3)
    looked_at = TaskMachine(assigned(kind), behaviour, seed, START)
    left_alone = TaskMachine(assigned(kind), behaviour, seed, START)

    for milliseconds in sorted(looks):
        looked_at.advance(START + milliseconds * 1_000_000)
    looked_at.advance(at(200))
    left_alone.advance(at(200))

    assert msgspec.to_builtins(looked_at.report()[0], enc_hook=repr) == (
        msgspec.to_builtins(left_alone.report()[0], enc_hook=repr)
    )


UPDATE = {"Update": {"MinHealthyTime": 4 * SECOND, "HealthyDeadline": 60 * SECOND}}


def test_a_new_deployment_gets_a_new_health_verdict_while_the_tasks_run_on():
    work = machine(group=UPDATE, DeploymentID="first")
    work.advance(at(100))
    updated = as_stored(work, deployment_id="second", deployment_status=None)

    work.see(updated, at(100))

    assert work.report()[0].deployment_status is None
    assert steps(work, 500) == [(104, "running")]
    assert work.is_unreported
    assert work.report()[0].deployment_status.healthy is True
    assert work.report()[0].task_states == updated.task_states


def test_a_canary_becomes_healthy_like_any_other_allocation():
    work = machine(group=UPDATE, DeploymentID="d", DeploymentStatus={"Canary": True})

    assert steps(work, 500) == [(1, "running"), (5, "running")]
    assert work.report()[0].deployment_status.healthy is True


@pytest.mark.parametrize(
    ("kind", "status"), [("service", "running"), ("batch", "complete")]
)
def test_an_allocation_marked_unknown_is_reported_with_its_real_status(kind, status):
    work = machine(kind)
    work.advance(at(100))

    work.see(as_stored(work, client_status="unknown"), at(100))

    assert work.is_unreported
    assert steps(work, 500) == []
    assert work.report()[0].client_status == status


# Allocations that a real agent has begun

LONG_AGO = {"State": "running", "StartedAt": "2020-01-01T00:00:00Z"}
HEALTHY = {"Healthy": True, "Timestamp": "2020-01-01T00:00:10Z"}
WITH_POSTSTOP = {
    "Tasks": [{"Name": "web"}, {"Name": "tidy", "Lifecycle": {"Hook": "poststop"}}]
}


def adopted(*args, instance_ids=(), **fields):
    fields = {
        "ClientStatus": "running",
        "TaskStates": {"web": LONG_AGO},
        "DeploymentStatus": HEALTHY,
    } | fields
    return AdoptedMachine(assigned(*args, **fields), STEADY, "s", START, instance_ids)


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"TaskStates": None},
        {"TaskStates": {"web": LONG_AGO, "init": {"State": "dead"}}},
        {"TaskStates": {"web": LONG_AGO, "tidy": {}}, "group": WITH_POSTSTOP},
        {"ClientStatus": "lost", "DesiredStatus": "stop"},
        {"ClientStatus": "failed"},
    ],
)
def test_there_is_nothing_to_report_of_an_adopted_allocation(fields):
    work = adopted(**fields)

    assert (work.is_unreported, work.due_at_ns) == (False, None)
    assert work.client_status == work.assignment.client_status


def test_an_adopted_pending_task_starts():
    work = adopted(tasks=("web", "side"), TaskStates={"web": LONG_AGO, "side": {}})

    work.advance(at(1))

    states = work.report()[0].task_states
    assert states["side"].state == "running"
    assert states["web"] == work.assignment.task_states["web"]


def test_adopted_batch_work_runs_from_the_adoption():
    assert steps(adopted("batch"), 60) == [(20, "complete")]


@pytest.mark.parametrize("year", [2020, 2030])
def test_the_healthy_time_of_an_adopted_allocation_counts_from_the_adoption(year):
    task = {"State": "running", "StartedAt": f"{year}-01-01T00:00:00Z"}
    work = adopted(DeploymentStatus=None, TaskStates={"web": task})

    assert steps(work, 600) == [(10, "running")]
    assert work.report()[0].deployment_status.healthy


def test_adopted_services_are_registered_only_if_the_registry_lacks_them():
    group = {"Services": [{"Name": "web", "Provider": "nomad"}]}

    known = adopted(group=group, instance_ids={"theirs"})

    assert not known.has_service_news
    assert known.registration.instance_ids == {"theirs"}
    assert adopted(group=group).has_service_news


def test_an_adopted_unknown_allocation_is_reported_as_still_running():
    work = adopted(ClientStatus="unknown")

    report, _ = work.report()

    assert (work.is_unreported, report.client_status) == (True, "running")
    assert report.task_states["web"].started_at.ns < START


def test_the_task_that_is_told_to_fail_exits_at_once_and_at_every_start():
    tasks = [{"Name": "b", "Meta": {"simulated_failure": "no"}}, {"Name": "a"}]
    work = machine(group={"Tasks": tasks})

    steps(work, until=100)

    states = work.report()[0].task_states
    assert work.client_status == "failed"
    assert (states["b"].failed, states["b"].restarts) == (True, 2)
    assert not states["a"].failed
