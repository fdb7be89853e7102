"""Tests how the state machine applies agents' reports on allocations, and the
marks that move them.
"""

from functools import partial

import pytest
from msgspec.structs import replace

from nodestate.fsm.allocations import group_budget, is_forced, is_unfinished
from nodestate.fsm.state import State
from nodestate.model.allocation import (
    TASK_EVENTS_MAX,
    TIMED_OUT,
    Allocation,
    AllocMetric,
    DeploymentStatus,
    DesiredTransition,
    NetworkStatus,
    RescheduleEvent,
    RescheduleTracker,
    TaskEvent,
    TaskState,
)
from nodestate.model.command import (
    AgentReport,
    ReportAllocations,
    SeenJob,
    SeenNode,
)
from nodestate.model.job import JobKey, JobType, Lifecycle, MigrateStrategy
from nodestate.model.node import DrainStrategy, NodeKey, NodeStatus
from nodestate.model.outcome import (
    ALLOCATION_NOT_FOUND,
    NODE_NOT_FOUND,
    NODE_SECRET_MISMATCH,
    Accepted,
    RefusalCode,
)
from nodestate.model.text import Timestamp
from nodestate.model.versions import LATEST_VERSION
from tests import build
from tests.build import group, job, key, set_version
from tests.fsm.entries import (
    N1,
    N2,
    OTHER_SECRET,
    SECRET,
    SEED,
    START_NS,
    drain,
    purge,
    status,
)
from tests.fsm.saving import restoring
from tests.fsm.work import (
    LIMITED,
    WEB,
    WorkLog,
    collect,
    evaluate_job,
    healthy,
    mark,
    placement,
    register_job,
    report,
    reported,
    stop,
    stop_job,
)

SYSTEM = JobKey(("default", "system"))
HEALTHY = DeploymentStatus(healthy=True, timestamp=Timestamp(5))


@pytest.fixture
def log():
    log = WorkLog(register_job(job("web", group(count=3, reschedule_policy=LIMITED))))
    log.place(placement("a-1"), placement("a-2"), placement("a-3", N2))
    return log


# Reports


def test_a_report_moves_modify_index_but_not_alloc_modify_index(log):
    before = log.alloc("a-1")

    log.accept(report(reported("a-1", client_description="up"), at_ns=START_NS + 9))

    after = log.alloc("a-1")
    assert (after.client_status, after.client_description) == ("running", "up")
    assert (after.modify_index, after.modify_time) == (log.index, START_NS + 9)
    assert after.alloc_modify_index == before.alloc_modify_index < log.index
    assert after.create_index == before.create_index


def test_an_allocation_remembers_its_network_and_that_its_agent_judges_health(log):
    network = NetworkStatus(address="10.0.0.1")

    def after(**fields):
        log.accept(report(reported("a-1", **fields)))
        return log.alloc("a-1").has_reported_health, log.alloc("a-1").network_status

    assert after(deployment_status=DeploymentStatus()) == (False, None)
    assert after(deployment_status=HEALTHY, network_status=network) == (True, network)
    assert after(client_description="up") == (True, network)


def test_a_repeated_report_writes_nothing(log):
    log.accept(report(reported("a-1")))

    assert log.accept(report(reported("a-1"))).index == 0


@pytest.mark.parametrize(
    ("version", "last_event", "is_stopped", "expected"),
    [
        (LATEST_VERSION, "Killed", False, "failed"),
        (LATEST_VERSION, "Killed", True, "complete"),
        (LATEST_VERSION, "Terminated", False, "complete"),
        (6, "Killed", False, "complete"),
    ],
)
def test_killed_batch_work_has_failed_if_a_restore_has_undone_its_stop(
    version, last_event, is_stopped, expected
):
    batch = job("web", type=JobType.BATCH)
    log = WorkLog(register_job(batch), version=version)
    log.place(placement("a-1"))
    if is_stopped:
        log.accept(evaluate_job())
        log.place(stop("a-1"))
    for command in restoring(log.state):
        log.accept(command)
    ended = TaskState(state="dead", events=(TaskEvent(type=last_event),))
    states = {one.name: ended for one in batch.task_groups[0].tasks}

    for _ in range(2):
        log.accept(report(reported("a-1", "complete", task_states=states)))
        assert log.alloc("a-1").client_status == expected


TASK = group().tasks[0]
SIDECAR = replace(TASK, name="side", lifecycle=Lifecycle(hook="prestart", sidecar=True))
LEADER = replace(TASK, name="lead", leader=True)


@pytest.mark.parametrize(
    ("tasks", "killed", "failed"),
    [
        ((TASK, SIDECAR), {"side"}, set()),
        ((TASK, SIDECAR), {"t", "side"}, {"t"}),
        ((TASK, LEADER), {"t"}, set()),
        ((TASK, LEADER), {"t", "lead"}, {"lead"}),
    ],
)
def test_after_a_restore_only_the_kill_of_a_main_task_fails_batch_work(
    tasks, killed, failed
):
    log = WorkLog(register_job(job("web", group(tasks=tasks), type=JobType.BATCH)))
    log.place(placement("a-1"))
    for command in restoring(log.state):
        log.accept(command)
    log.accept(evaluate_job())
    log.place(placement("a-2"))
    events = TaskEvent(type="Started"), TaskEvent(type="Killed")
    states = {
        one.name: TaskState(events=events[: 1 + (one.name in killed)]) for one in tasks
    }

    log.accept(
        report(*(reported(x, "complete", task_states=states) for x in ("a-1", "a-2")))
    )

    restored = log.alloc("a-1")
    assert {name for name, one in restored.task_states.items() if one.failed} == failed
    assert (restored.client_status, restored.client_description) == (
        ("failed", "Tasks were killed before their work was done")
        if failed
        else ("complete", "")
    )
    assert log.alloc("a-2").client_status == "complete"


def test_work_that_has_timed_out_is_complete_after_a_restore_too():
    batch = job("web", type=JobType.BATCH)
    log = WorkLog(register_job(batch))
    log.place(placement("a-1"))
    for command in restoring(log.state):
        log.accept(command)
    ended = TaskState(state="dead", events=(TaskEvent(type="Killed"),))
    states = {one.name: ended for one in batch.task_groups[0].tasks}

    log.accept(
        report(
            reported(
                "a-1", "complete", task_states=states, client_description=TIMED_OUT
            )
        )
    )

    assert log.alloc("a-1").client_status == "complete"


def test_the_last_status_of_an_allocation_in_a_report_wins(log):
    log.accept(report(reported("a-1", "running"), reported("a-1", "complete")))

    assert log.alloc("a-1").client_status == "complete"


def test_a_report_skips_unknown_allocations_and_those_of_other_nodes(log):
    told = log.accept(report(reported("none"), reported("a-3"), reported("a-1")))

    assert told.index == log.index
    assert log.alloc("a-3").client_status == "pending"
    assert log.alloc("a-1").client_status == "running"


@pytest.mark.parametrize("word", ["lost", "unknown", ""])
def test_a_reported_status_of_lost_unknown_or_empty_is_ignored(log, word):
    assert log.accept(report(reported("a-1", word))).index == 0


@pytest.mark.parametrize("ended", ["complete", "failed"])
def test_an_ended_allocation_ignores_a_report_of_running(log, ended):
    log.accept(report(reported("a-1", ended)))

    assert log.accept(report(reported("a-1", "running"))).index == 0


def test_a_lost_allocation_can_be_reported_complete_but_not_running(log):
    log.accept(mark("a-1"))
    log.carry_out(stop("a-1", is_lost=True))

    assert log.accept(report(reported("a-1", "running"))).index == 0
    log.accept(report(reported("a-1", "complete")))

    assert log.alloc("a-1").client_status == "complete"
    assert log.alloc("a-1").desired_status == "stop"


def test_a_report_without_task_states_keeps_the_stored_task_states(log):
    states = {"t": TaskState(state="running")}
    log.accept(report(reported("a-1", task_states=states)))

    log.accept(report(reported("a-1", client_description="again")))

    assert log.alloc("a-1").task_states == states


def test_only_the_newest_task_events_are_kept(log):
    lines = tuple(TaskEvent(time=time) for time in range(TASK_EVENTS_MAX + 2))

    log.accept(report(reported("a-1", task_states={"t": TaskState(events=lines)})))

    kept = log.alloc("a-1").task_states["t"].events
    assert [line.time for line in kept] == [*range(2, TASK_EVENTS_MAX + 2)]


@pytest.mark.parametrize(
    ("version", "sent", "times", "wanted"),
    [
        (
            LATEST_VERSION,
            "pending",
            ((1,), (1, 2)),
            "running",
        ),  # overtaken by the stored report
        (LATEST_VERSION, "pending", ((1, 2, 3), (1, 2)), "pending"),  # a restart
        (
            LATEST_VERSION,
            "pending",
            ((1, 2, -9), (1, 2)),
            "pending",
        ),  # after the node's clock went back
        (LATEST_VERSION, "pending", ((1,), (1, 2, 3)), "pending"),  # one task has news
        (LATEST_VERSION, "pending", ((), ()), "pending"),
        (LATEST_VERSION, "failed", ((1,), (1,)), "failed"),
        (3, "pending", ((1,), (1, 2)), "pending"),
    ],
)
def test_a_delayed_report_does_not_undo_a_newer_one(log, version, sent, times, wanted):
    def tasks(*times):
        return {
            name: TaskState(events=tuple(TaskEvent(time=time) for time in each))
            for name, each in zip("ab", times, strict=True)
        }

    set_version(log.state, version)
    log.accept(report(reported("a-1", task_states=tasks((1, 2), (1, 2)))))

    log.accept(report(reported("a-1", sent, task_states=tasks(*times))))

    assert log.alloc("a-1").client_status == wanted


# Health


def test_deployment_status_has_the_index_of_its_report(log):
    log.accept(report(reported("a-1", deployment_status=HEALTHY)))

    assert log.alloc("a-1").deployment_status == replace(
        HEALTHY, modify_index=log.index
    )


@pytest.mark.parametrize(
    "told", [None, DeploymentStatus(), replace(HEALTHY, timestamp=Timestamp(9))]
)
def test_a_report_without_a_new_health_verdict_keeps_the_deployment_status(log, told):
    log.accept(report(reported("a-1", deployment_status=HEALTHY)))
    known = log.alloc("a-1").deployment_status

    log.accept(report(reported("a-1", client_description="x", deployment_status=told)))

    assert log.alloc("a-1").deployment_status == known


def test_a_healthy_allocation_can_be_reported_unhealthy(log):
    log.accept(report(reported("a-1", deployment_status=HEALTHY)))

    log.accept(
        report(
            reported(
                "a-1", deployment_status=DeploymentStatus(healthy=False, canary=True)
            )
        )
    )

    assert log.alloc("a-1").deployment_status == DeploymentStatus(
        healthy=False, modify_index=log.index
    )


# Evaluations that a report calls for


def test_two_failures_of_a_job_call_for_one_evaluation(log):
    told = log.accept(report(reported("a-1", "failed"), reported("a-2", "failed")))

    (id_,) = told.eval_ids
    evaluation = log.state.evaluations[id_]
    assert (evaluation.triggered_by, evaluation.job_id) == ("alloc-failure", "web")
    assert (evaluation.node_id, evaluation.status) == ("", "pending")
    assert told.eval_create_index == told.index == log.index


def test_a_failure_with_no_reschedule_attempts_left_makes_no_evaluation(log):
    events = (RescheduleEvent(reschedule_time=START_NS - 1),)
    log.state.put(
        State.allocations,
        replace(log.alloc("a-1"), reschedule_tracker=RescheduleTracker(events=events)),
    )

    assert log.accept(report(reported("a-1", "failed"))).eval_ids == ()


def test_a_failure_with_a_followup_evaluation_makes_no_new_evaluation(log):
    log.state.put(
        State.allocations, replace(log.alloc("a-1"), followup_eval_id="later")
    )

    assert log.accept(report(reported("a-1", "failed"))).eval_ids == ()


def test_a_failure_of_a_stopping_allocation_makes_no_evaluation(log):
    log.accept(mark("a-1"))
    log.carry_out(stop("a-1"))

    assert log.accept(report(reported("a-1", "failed"))).eval_ids == ()


def test_a_failure_in_a_removed_group_makes_no_evaluation(log):
    log.accept(register_job(job("web", group("other"))))

    assert log.accept(report(reported("a-1", "failed"))).eval_ids == ()


def test_a_running_allocation_of_a_purged_job_makes_a_deregister_evaluation(log):
    log.accept(stop_job(is_purge=True))

    assert log.accept(report(reported("a-2", "failed"))).eval_ids == ()
    told = log.accept(report(reported("a-1", "running")))

    assert log.state.evaluations[told.eval_ids[0]].triggered_by == "job-deregister"


# Who may report


def test_a_wrong_secret_is_refused(log):
    refused = log.refuse(report(reported("a-1"), secret=OTHER_SECRET))

    assert (refused.code, refused.reason) == (RefusalCode.FORBIDDEN, NODE_SECRET_MISMATCH)  # fmt: skip


def test_an_unknown_node_is_refused(log):
    refused = log.refuse(report(reported("a-1"), node_key=key(9)))

    assert (refused.code, refused.reason) == (RefusalCode.NOT_FOUND, NODE_NOT_FOUND)


def test_of_many_reports_each_is_accepted_or_refused_by_itself(log):
    reports = (
        AgentReport(N1, OTHER_SECRET, (reported("a-1"),)),
        AgentReport(N1, SECRET, (reported("a-2"),)),
        AgentReport(NodeKey(N2), SECRET, (reported("a-3", "failed"),)),
    )

    told = log.accept(ReportAllocations(at_ns=START_NS, reports=reports, seed=SEED))

    assert [each.number for each in told.refused_reports] == [0]
    assert told.index == log.index
    statuses = [log.alloc(id_).client_status for id_ in ("a-1", "a-2", "a-3")]
    assert statuses == ["pending", "running", "failed"]


# Marks


def test_an_operators_mark_and_its_evaluation_are_one_entry(log):
    before = log.alloc("a-1")

    told = log.accept(mark("a-1"))

    marked = log.alloc("a-1")
    assert marked.is_migrating
    assert marked.modify_index == log.index
    assert marked.alloc_modify_index == before.alloc_modify_index
    assert marked.modify_time == before.modify_time
    evaluation = log.state.evaluations[told.eval_ids[0]]
    assert (evaluation.triggered_by, evaluation.job_modify_index) == ("alloc-stop", 0)


@pytest.mark.parametrize("order", [1, -1])
def test_setting_one_transition_flag_keeps_the_other_flags(log, order):
    flags = ["migrate", "reschedule", "force_reschedule", "no_shutdown_delay"]

    for flag in flags[::order]:
        log.accept(mark("a-1", transition=DesiredTransition(**{flag: True})))

    expected = DesiredTransition(**dict.fromkeys(flags, True))
    assert log.alloc("a-1").desired_transition == expected


def test_a_stopping_allocation_is_marked_only_to_skip_its_shutdown_delay(log):
    log.accept(evaluate_job())
    log.place(stop("a-1"), stop("a-2"))
    log.accept(report(reported("a-2", "complete")))
    before, hurry = log.alloc("a-1"), DesiredTransition(no_shutdown_delay=True)
    assert log.accept(mark("a-1")).index == 0

    log.accept(mark("a-2", "a-1", "a-3", transition=hurry))

    assert log.alloc("a-1") == replace(
        before,
        desired_transition=hurry,
        modify_index=log.index,
        alloc_modify_index=log.index,
    )
    assert log.alloc("a-2").modify_index < log.alloc("a-3").modify_index == log.index
    assert log.accept(mark("a-1", transition=hurry)).index == 0


def test_an_operators_mark_on_an_unknown_allocation_is_refused(log):
    refused = log.refuse(mark("none"))

    assert (refused.code, refused.reason) == (RefusalCode.NOT_FOUND, ALLOCATION_NOT_FOUND)  # fmt: skip


def test_marks_of_a_drain_make_one_evaluation_per_job(log):
    log.accept(drain(-1))

    told = log.accept(mark("a-1", "a-2", "a-3", "none", is_drain=True))

    assert [log.alloc(id_).is_migrating for id_ in ("a-1", "a-2", "a-3")] == [True, True, False]  # fmt: skip
    (id_,) = told.eval_ids
    evaluation = log.state.evaluations[id_]
    assert (evaluation.triggered_by, evaluation.node_id) == ("node-drain", "")


def test_drain_marks_on_a_node_that_is_not_draining_write_nothing(log):
    assert log.accept(mark("a-1", is_drain=True)).index == 0


def test_a_repeated_drain_mark_writes_nothing(log):
    log.accept(drain(-1))
    log.accept(mark("a-1", is_drain=True))

    assert log.accept(mark("a-1", is_drain=True)).index == 0


def test_paced_drain_marks_stay_within_the_groups_migration_budget(log):
    for id_, node_key in (("a-1", N1), ("a-2", N1), ("a-3", N2)):
        log.accept(healthy(id_, node_key))
    log.accept(drain())

    log.accept(mark("a-2", "a-1", is_drain=True, is_paced=True))

    assert log.alloc("a-2").is_migrating
    assert not log.alloc("a-1").is_migrating
    assert log.accept(mark("a-1", is_drain=True, is_paced=True)).index == 0


def test_forced_marks_wait_if_the_drain_was_given_more_time_meanwhile(log):
    """What was planned when the deadline was over must not hold for the new one."""
    for id_, node_key in (("a-1", N1), ("a-2", N1), ("a-3", N2)):
        log.accept(healthy(id_, node_key))
    log.accept(drain(-1))
    log.accept(drain())

    log.accept(mark("a-1", "a-2", is_drain=True))

    assert log.alloc("a-1").is_migrating
    assert not log.alloc("a-2").is_migrating


def test_a_forced_drain_mark_applies_from_the_deadline_on(log):
    log.accept(drain(60 * 10**9))

    early = log.accept(mark("a-1", is_drain=True, at_ns=START_NS + 60 * 10**9 - 1))
    log.accept(mark("a-1", is_drain=True, at_ns=START_NS + 60 * 10**9))

    assert early.index == 0
    assert log.alloc("a-1").is_migrating


def test_a_drain_marks_system_allocations_only_after_the_others_have_ended(log):
    log.accept(register_job(job("system", type=JobType.SYSTEM)))
    log.place(placement("s-1"), of=SYSTEM)
    log.accept(drain())

    assert log.accept(mark("s-1", is_drain=True)).index == 0
    for id_ in ("a-1", "a-2"):
        log.accept(report(reported(id_, client_status="complete")))
    log.accept(mark("s-1", is_drain=True))

    assert log.alloc("s-1").is_migrating


def test_paced_marks_of_a_purged_job_do_nothing(log):
    log.accept(healthy("a-1"))
    log.accept(drain())
    log.accept(stop_job(is_purge=True))

    outcome = log.apply(mark("a-1", is_drain=True, is_paced=True)).outcome

    assert isinstance(outcome, Accepted)
    assert outcome.index == 0


def test_a_purged_nodes_report_is_refused_without_the_rest_of_its_batch():
    log = WorkLog(register_job())
    log.place(placement("a-1"), placement("a-2", N2))
    log.accept(purge(N1))
    reports = tuple(
        AgentReport(node_key, SECRET, (reported(id_, "complete"),))
        for node_key, id_ in ((N1, "a-1"), (N2, "a-2"))
    )

    told = log.accept(ReportAllocations(at_ns=START_NS, reports=reports, seed=SEED))

    assert [each.number for each in told.refused_reports] == [0]
    assert log.alloc("a-2").client_status == "complete"


@pytest.mark.parametrize(
    ("kind", "is_system_ignored", "is_marked"),
    [
        (JobType.SERVICE, True, True),
        (JobType.SYSTEM, True, False),
        (JobType.SYSTEM, False, True),
    ],
)
def test_a_forced_drain_marks_system_allocations_unless_it_ignores_them(
    kind, is_system_ignored, is_marked
):
    log = WorkLog(register_job(job(type=kind)))
    log.place(placement("a-1"))
    log.accept(drain(-1, is_system_ignored=is_system_ignored))

    log.accept(mark("a-1", is_drain=True))

    assert log.alloc("a-1").is_migrating is is_marked


# How many allocations of a group may move at once


MARKED = DesiredTransition(migrate=True)


allocation = partial(build.allocation, deployment_status=HEALTHY)


def budget(*allocations, count=4, max_parallel=2):
    migrate = MigrateStrategy(max_parallel=max_parallel)
    return group_budget(
        group(count=count, migrate=migrate), [(one, 1) for one in allocations]
    )


def test_the_migration_budget_of_a_healthy_group_is_max_parallel():
    assert budget(*[allocation()] * 4) == 2


@pytest.mark.parametrize(
    "other",
    [
        allocation(desired_transition=MARKED),
        allocation(deployment_status=None),
        allocation(deployment_status=DeploymentStatus()),
        allocation(client_status="failed"),
        allocation(desired_status="stop"),
        allocation(task_group="other"),
    ],
)
def test_an_unsettled_allocation_adds_nothing_to_the_migration_budget(other):
    assert budget(*[allocation()] * 3, other) == 1


def test_allocations_judged_unhealthy_count_toward_the_migration_budget():
    assert budget(*[allocation(deployment_status=DeploymentStatus(healthy=False))] * 4) == 2  # fmt: skip


def test_a_group_far_below_its_count_has_no_migration_budget():
    assert budget(allocation()) == 0


def test_a_group_above_its_count_has_a_larger_migration_budget():
    assert budget(*[allocation()] * 4, count=2) == 4


def test_max_parallel_0_gives_no_migration_budget():
    assert budget(*[allocation()] * 4, max_parallel=0) == 0


def test_a_group_without_a_migrate_block_has_no_migration_budget():
    assert group_budget(group(migrate=None), [(allocation(), 4)]) == 0


@pytest.mark.parametrize(
    ("strategy", "at_ns", "expected"),
    [
        (DrainStrategy(deadline=-1), 0, True),
        (DrainStrategy(), 10**18, False),
        (DrainStrategy(deadline=5, force_deadline=Timestamp(100)), 99, False),
        (DrainStrategy(deadline=5, force_deadline=Timestamp(100)), 100, True),
    ],
)
def test_a_drain_is_forced_at_once_at_its_deadline_or_never(strategy, at_ns, expected):
    assert is_forced(strategy, at_ns) is expected


@pytest.mark.parametrize(
    ("kind", "desired", "client", "expected"),
    [
        (JobType.SERVICE, "run", "running", True),
        (JobType.SERVICE, "stop", "running", True),
        (JobType.BATCH, "run", "complete", False),
        (JobType.SYSTEM, "run", "running", False),
    ],
)
def test_a_running_allocation_holds_up_a_drain_unless_its_job_is_a_system_job(
    kind, desired, client, expected
):
    one = Allocation(job_type=kind, desired_status=desired, client_status=client)

    assert is_unfinished(one) is expected


# What is removed, and what is still of use


def worked(**fields):
    """One allocation that its agent has ended, one that runs; all evaluations over."""
    log = WorkLog(register_job(job(**fields)))
    log.place(placement("a-1"), placement("a-2", N2))
    return log


def end_all(log):
    log.accept(report(reported("a-1", "complete")))
    log.accept(report(reported("a-2", "complete"), node_key=N2))


def seen_job(log):
    return (SeenJob(WEB, log.job().modify_index),)


def removed(log, *ids, **fields):
    before = {*log.state.allocations, *log.state.evaluations}
    log.accept(collect(*ids, **fields))
    return before - {*log.state.allocations, *log.state.evaluations}


# Allocations


def test_gc_keeps_a_live_allocation():
    assert removed(worked(), "a-1", "none") == set()


def test_gc_removes_a_complete_service_allocation():
    log = worked()
    end_all(log)

    assert removed(log, "a-1") == {"a-1"}
    assert [item.id for item in log.state.allocations_of(WEB)] == ["a-2"]
    assert log.state.allocations_on(N1) == []


def test_gc_keeps_a_failed_allocation_until_it_is_replaced():
    log = worked()
    log.accept(report(reported("a-1", "failed")))
    assert removed(log, "a-1") == set()

    log.carry_out(stop("a-1"), placement("a-3", N2, previous_allocation="a-1"))

    assert removed(log, "a-1") == {"a-1"}


@pytest.mark.parametrize("command", [status(NodeStatus.DOWN), purge(N1)])
def test_gc_removes_a_stopping_allocation_once_its_node_is_down_or_purged(command):
    log = worked()
    log.accept(evaluate_job())
    log.carry_out(stop("a-1"))
    assert removed(log, "a-1") == set()

    log.accept(command)

    assert removed(log, "a-1") == {"a-1"}


@pytest.mark.parametrize("command", [status(NodeStatus.DOWN), purge(N1)])
def test_gc_keeps_a_purged_jobs_allocation_on_a_lost_node_until_it_is_stopped(command):
    log = worked()
    log.accept(stop_job(is_purge=True))
    log.accept(command)
    assert removed(log, "a-1") == set()

    log.carry_out(stop("a-1"))

    assert removed(log, "a-1") == {"a-1"}


def test_gc_of_an_allocation_that_never_ended_lowers_the_job_summary():
    log = worked()
    log.accept(evaluate_job())
    log.carry_out(stop("a-1"))
    log.accept(status(NodeStatus.DOWN))
    assert log.summary().summary["g"].starting == 2

    log.accept(collect("a-1"))

    assert log.summary().summary["g"].starting == 1


def test_gc_removes_finished_batch_allocations_only_with_their_job():
    log = worked(type=JobType.BATCH)
    end_all(log)
    assert removed(log, "a-1") == set()

    assert removed(log, "a-1", "a-2", jobs=seen_job(log)) == {"a-1", "a-2"}
    assert log.state.job_versions == {}


# Evaluations


def test_gc_removes_an_evaluation_only_with_its_last_allocation():
    log = worked()
    id_ = log.alloc("a-1").eval_id
    end_all(log)
    others = {one.id for one in log.state.evaluations_of(WEB)} - {id_}

    assert removed(log, "a-1", evaluations=(id_,)) == {"a-1"}
    assert removed(log, "a-2", evaluations=(id_, "none")) == {"a-2", id_}
    assert log.state.evaluations.keys() == others


def test_gc_keeps_an_open_evaluation():
    log = worked()
    told = log.accept(evaluate_job())

    assert removed(log, evaluations=told.eval_ids) == set()


# Jobs


def test_gc_removes_a_dead_job_but_keeps_the_version_its_allocations_ran():
    log = worked()
    log.accept(stop_job())
    log.carry_out(stop("a-1"), stop("a-2", N2))
    log.end()

    log.accept(collect(jobs=seen_job(log)))

    assert log.state.job(WEB) is None
    assert log.state.job_of(log.alloc("a-1")) is not None


@pytest.mark.parametrize("case", ["not stopped", "work", "changed", "evaluated"])
def test_gc_keeps_a_job_that_is_unstopped_changed_or_still_evaluated(case):
    log = worked()
    end_all(log)
    seen = seen_job(log)
    if case == "work":
        log = worked()
        seen = seen_job(log)
    elif case != "not stopped":
        log.accept(stop_job())
        if case == "changed":
            log.end()
        else:
            log.end(status="blocked", failed_tg_allocs={"g": AllocMetric()})
            seen = seen_job(log)

    log.accept(collect(jobs=seen))

    assert log.state.job(WEB) is not None


# Nodes


def seen_node(log):
    return (SeenNode(N1, log.node().modify_index),)


def test_gc_removes_a_down_node_once_it_has_no_live_allocation():
    log = worked()
    log.accept(status(NodeStatus.DOWN))
    log.accept(collect(nodes=seen_node(log)))
    assert log.state.node(N1) is not None

    log.carry_out(stop("a-1", is_lost=True))
    log.accept(collect(nodes=seen_node(log)))

    assert log.state.node(N1) is None
    assert N1 not in log.state.node_secrets


def test_gc_keeps_a_node_that_is_ready_again():
    log = WorkLog()
    log.accept(status(NodeStatus.DOWN))
    seen = seen_node(log)
    log.accept(status(NodeStatus.READY))

    assert log.accept(collect(nodes=seen)).index == 0
    assert log.accept(collect(nodes=seen_node(log))).index == 0


def test_gc_keeps_a_node_that_went_down_again_after_the_leader_saw_it():
    log = WorkLog()
    log.accept(status(NodeStatus.DOWN))
    seen = seen_node(log)
    log.accept(status(NodeStatus.READY))
    log.accept(status(NodeStatus.DOWN))

    assert log.accept(collect(nodes=seen)).index == 0
