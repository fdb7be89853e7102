"""Tests jobs in the state machine: versions, indexes, evaluations, and how long
versions are kept.
"""

import pytest
from msgspec.structs import replace

from nodestate.fsm.jobs import is_same_spec
from nodestate.fsm.state import State
from nodestate.model.allocation import AllocMetric
from nodestate.model.command import ScaleJob
from nodestate.model.job import (
    JOB_VERSIONS_MAX,
    GroupSummary,
    JobKey,
    JobStatus,
    JobType,
    Task,
)
from nodestate.model.node import NetworkResource
from nodestate.model.outcome import JOB_NOT_FOUND, RefusalCode
from tests.build import group, job
from tests.fsm.entries import (
    N1,
    N2,
    START_NS,
)
from tests.fsm.work import (
    WEB,
    WorkLog,
    collect,
    evaluate_job,
    mark,
    placement,
    register_job,
    report,
    reported,
    stop,
    stop_job,
)


@pytest.fixture
def log():
    return WorkLog(register_job())


def test_a_new_job_has_the_entrys_index_and_an_evaluation():
    log = WorkLog()

    told = log.accept(register_job(job(priority=70)))

    stored = log.job()
    assert (stored.create_index, stored.modify_index) == (log.index, log.index)
    assert (stored.job_modify_index, stored.version) == (log.index, 0)
    assert stored.submit_time == START_NS
    assert told.job_modify_index == told.index == told.eval_create_index == log.index
    evaluation = log.state.evaluations[told.eval_ids[0]]
    assert (evaluation.triggered_by, evaluation.status) == ("job-register", "pending")
    assert (evaluation.priority, evaluation.type) == (70, JobType.SERVICE)
    assert evaluation.job_modify_index == log.index
    assert (evaluation.node_id, evaluation.node_modify_index) == ("", 0)


def test_a_registration_ignores_sent_status_version_and_indexes(log):
    log.place(placement("a-1"))
    claimed = {"status": JobStatus.DEAD, "status_description": "x", "stable": True}
    sent = job(priority=60, version=9, create_index=9, **claimed)

    log.accept(replace(register_job(sent), at_ns=7))

    expected = job(
        priority=60,
        status=JobStatus.RUNNING,
        version=1,
        submit_time=7,
        create_index=1001,
        modify_index=log.index,
        job_modify_index=log.index,
    )
    assert log.job() == log.state.versions_of(WEB)[0] == expected


def test_a_registration_can_keep_counts_and_resources_except_networks():
    log = WorkLog(register_job(job("web", group(count=5, ask=(500, 512, 10)))))
    network = NetworkResource(mbits=1)
    sent = group(network=network)
    more = replace(sent.tasks[0], name="more")
    sent = job("web", replace(sent, tasks=(*sent.tasks, more)), group("new"))

    log.accept(register_job(sent, keeps_counts=True, keeps_resources=True))

    kept = group(count=5, ask=(500, 512, 10), network=network)
    kept = replace(kept, tasks=(*kept.tasks, more))
    assert log.job().task_groups == (kept, group("new"))


def test_a_registrations_outcome_names_the_namespace_it_creates(log):
    first, second = (
        log.accept(register_job(job(name, namespace="new"), eval_priority=9))
        for name in "ab"
    )

    assert (first.written_ids, second.written_ids) == (("new",), ())
    assert log.state.evaluations[first.eval_ids[0]].priority == 9


def test_a_change_is_a_new_version_of_the_same_job(log):
    created = log.job()

    log.accept(register_job(job("web", group(count=5))))

    stored = log.job()
    assert (stored.version, stored.create_index) == (1, created.create_index)
    assert stored.job_modify_index == log.index
    assert [each.version for each in log.state.versions_of(WEB)] == [1, 0]


def test_registering_an_unchanged_job_only_makes_an_evaluation(log):
    created = log.job()

    told = log.accept(register_job(job(status=JobStatus.DEAD, version=9)))

    assert log.job() == created
    assert told.job_modify_index == created.job_modify_index < log.index
    assert len(told.eval_ids) == 1
    assert told.index == log.index


def test_the_answer_has_the_index_of_the_jobs_newest_version(log):
    registered_index = log.index
    scaling = ScaleJob(at_ns=1, key=WEB, group=log.job().task_groups[0].name, seed=b"s")

    assert log.accept(evaluate_job()).job_modify_index == registered_index
    assert log.accept(scaling).job_modify_index == registered_index
    assert log.accept(replace(scaling, count=7)).job_modify_index == log.index


def test_config_values_1_and_true_make_different_job_specs():
    one, true = (
        job("web", group(tasks=(Task(name="t", config={"x": value}),)))
        for value in (1, True)
    )

    assert one == true
    assert not is_same_spec(one, true)
    assert is_same_spec(one, replace(one, version=7, submit_time=5, stable=True))


@pytest.mark.parametrize(
    ("enforced", "reason"),
    [
        (0, "Enforcing job modify index 0: job already exists"),
        (7, "Enforcing job modify index 7: job exists with conflicting job modify index: 1001"),
    ],
)  # fmt: skip
def test_a_registration_with_a_wrong_enforced_index_is_refused(enforced, reason, log):

    refused = log.refuse(
        register_job(job(priority=1), is_index_enforced=True, enforced_index=enforced)
    )

    assert (refused.code, refused.reason) == (RefusalCode.CONFLICT, reason)


def test_a_new_job_needs_an_enforced_index_of_0():
    log = WorkLog()

    refused = log.refuse(register_job(is_index_enforced=True, enforced_index=7))

    assert refused.reason == "Enforcing job modify index 7: job does not exist"
    log.accept(register_job(is_index_enforced=True))


def test_a_registration_with_the_current_enforced_index_is_accepted(log):
    index = log.job().job_modify_index

    log.accept(
        register_job(job(priority=1), is_index_enforced=True, enforced_index=index)
    )

    assert log.job().priority == 1


def test_a_job_keeps_its_type(log):

    refused = log.refuse(register_job(job(type=JobType.BATCH)))

    assert refused.reason == 'cannot update job from type "service" to "batch"'
    assert refused.code is RefusalCode.INVALID


def test_stopping_a_job_makes_a_new_version_and_an_evaluation():
    log = WorkLog(register_job(job(priority=70)))

    told = log.accept(stop_job())

    stored = log.job()
    assert (stored.stop, stored.version) == (True, 1)
    assert stored.job_modify_index == told.job_modify_index == log.index
    evaluation = log.state.evaluations[told.eval_ids[0]]
    assert evaluation.triggered_by == "job-deregister"
    assert (evaluation.job_modify_index, evaluation.priority) == (log.index, 70)


def test_stopping_twice_writes_no_version():
    log = WorkLog(register_job(), stop_job())
    stopped = log.job()

    told = log.accept(stop_job())

    assert log.job().version == stopped.version
    assert told.job_modify_index == stopped.job_modify_index
    assert len(told.eval_ids) == 1


def test_registering_a_stopped_job_restarts_it_with_the_next_version():
    log = WorkLog(register_job(), stop_job())

    log.accept(register_job())

    assert (log.job().stop, log.job().version) == (False, 2)


def test_a_purge_removes_the_job_its_summary_and_its_versions(log):

    told = log.accept(stop_job(is_purge=True))

    assert log.state.job(WEB) is None
    assert log.state.job_summaries == {}
    assert log.state.versions_of(WEB) == []
    assert told.job_modify_index == log.index
    assert log.evaluation().triggered_by == "job-deregister"


def test_a_job_registered_after_a_purge_starts_at_version_0(log):
    log.place(placement("a-1"))
    log.accept(stop_job(is_purge=True))

    log.accept(register_job())

    assert (log.job().create_index, log.job().version) == (log.index, 0)
    former = log.state.job_of(log.alloc("a-1"))
    assert former.create_index < log.index
    assert log.summary().summary["g"].starting == 0


def test_versions_of_a_purged_job_are_removed_with_its_last_allocation(log):
    log.place(placement("a-1"))
    log.accept(stop_job(is_purge=True))
    log.accept(register_job())
    assert len(log.state.versions_of(WEB)) == 2
    log.accept(report(reported("a-1", "complete")))

    log.accept(collect("a-1"))

    (kept,) = log.state.versions_of(WEB)
    assert kept.create_index == log.job().create_index


def test_stopping_an_unknown_job_writes_nothing():
    log = WorkLog()

    told = log.accept(stop_job())

    assert (told.index, told.eval_ids, told.job_modify_index) == (0, (), 0)


def test_versions_are_kept_while_they_are_recent_or_run(log):
    log.place(placement("a-1"))

    for count in range(3, JOB_VERSIONS_MAX + 5):
        log.accept(register_job(job("web", group(count=count))))

    kept = [each.version for each in log.state.versions_of(WEB)]
    assert kept == [*range(log.job().version, log.job().version - JOB_VERSIONS_MAX, -1), 0]  # fmt: skip
    ran = log.state.job_of(log.alloc("a-1"))
    assert ran.version == 0


def test_a_forced_evaluation_marks_failed_unstopped_allocations_for_rescheduling():
    log = WorkLog(register_job(job("web", group(count=3))))
    log.place(placement("a-1"), placement("a-2"), placement("a-3"))
    log.accept(report(reported("a-1", "failed"), reported("a-2", "failed")))
    log.carry_out(stop("a-2"))

    told = log.accept(evaluate_job(is_forced=True))

    marked = [
        item.id
        for item in log.state.allocations_on(N1)
        if item.desired_transition.force_reschedule
    ]
    assert marked == ["a-1"]
    assert log.alloc("a-1").modify_index == log.index
    assert log.alloc("a-1").alloc_modify_index < log.index
    evaluation = log.state.evaluations[told.eval_ids[0]]
    assert evaluation.triggered_by == "job-register"
    assert evaluation.job_modify_index == log.job().modify_index


def test_an_unknown_job_is_not_evaluated():
    refused = WorkLog().refuse(evaluate_job(JobKey(("default", "none"))))

    assert (refused.code, refused.reason) == (RefusalCode.NOT_FOUND, JOB_NOT_FOUND)


# Status and numbers of jobs, as their work changes


FAILED = {"g": AllocMetric(nodes_evaluated=1)}


def numbers(log, name="g"):
    return log.summary().summary[name]


def placed():
    log = WorkLog(register_job())
    log.place(placement("a-1"), placement("a-2", N2))
    return log


# Status


def test_a_new_job_is_pending_until_something_runs(log):
    assert log.job().status is JobStatus.PENDING

    log.carry_out(placement("a-1"))

    assert log.job().status is JobStatus.RUNNING
    assert log.job().modify_index == log.index
    assert log.job().job_modify_index < log.index


def test_a_job_that_waits_for_room_is_pending(log):

    log.end(status="blocked")
    assert log.job().status is JobStatus.PENDING


def test_a_job_with_nothing_left_to_do_is_dead():
    log = WorkLog(register_job(job(type=JobType.BATCH)))
    log.place(placement("a-1"), placement("a-2", N2))
    log.accept(report(reported("a-1", "complete")))
    assert log.job().status is JobStatus.RUNNING

    log.accept(report(reported("a-2", "complete"), node_key=N2))

    assert log.job().status is JobStatus.DEAD


def test_a_system_job_runs_until_it_is_stopped():
    log = WorkLog(register_job(job(type=JobType.SYSTEM)))
    assert log.job().status is JobStatus.RUNNING
    log.end()
    assert log.job().status is JobStatus.RUNNING

    log.accept(stop_job())

    assert log.job().status is JobStatus.DEAD


def test_a_stopped_job_runs_until_its_allocations_stop():
    log = placed()

    log.accept(stop_job())
    assert log.job().status is JobStatus.RUNNING
    log.carry_out(stop("a-1"), stop("a-2", N2))
    assert log.job().status is JobStatus.PENDING
    log.end()

    assert log.job().status is JobStatus.DEAD


def test_marking_an_allocation_does_not_change_the_job_status():
    log = placed()

    assert log.followed(mark("a-1")) == ["allocation.marked", "evaluation.created"]


# Numbers


def test_a_new_jobs_summary_has_a_row_for_each_group():
    log = WorkLog(register_job(job("web", group("a"), group("b"))))

    assert log.summary().summary == {"a": GroupSummary(), "b": GroupSummary()}
    assert log.summary().create_index == log.summary().modify_index == log.index


def test_the_summary_counts_unplaced_allocations_as_queued(log):

    log.end(queued_allocations={"g": 2, "gone": 5}, failed_tg_allocs=FAILED)

    assert log.summary().summary == {"g": GroupSummary(queued=2)}


def test_a_placement_moves_the_summary_count_from_queued_to_starting(log):
    log.end(status="blocked", queued_allocations={"g": 2})

    log.carry_out(placement("a-1"))
    assert numbers(log) == GroupSummary(queued=1, starting=1)
    log.carry_out(placement("a-2"), placement("a-3"))

    assert numbers(log) == GroupSummary(queued=0, starting=3)


def test_agent_reports_update_the_summary_counts():
    log = placed()

    log.accept(report(reported("a-1", "running")))
    assert numbers(log) == GroupSummary(starting=1, running=1)
    log.accept(report(reported("a-1", "failed")))

    assert numbers(log) == GroupSummary(starting=1, failed=1)


def test_the_summary_counts_a_lost_allocation_as_complete_once_so_reported():
    log = placed()
    log.accept(report(reported("a-1")))
    log.accept(mark("a-1"))
    log.carry_out(stop("a-1", is_lost=True))
    assert numbers(log) == GroupSummary(starting=1, lost=1)

    log.accept(report(reported("a-1", "complete")))

    assert numbers(log) == GroupSummary(starting=1, complete=1)


def test_the_summary_keeps_the_counts_of_a_removed_group():
    log = placed()

    log.accept(register_job(job("web", group("other"))))

    assert log.summary().summary == {
        "g": GroupSummary(starting=2),
        "other": GroupSummary(),
    }


def test_the_summary_ignores_allocations_of_a_purged_job_with_the_same_id():
    log = placed()
    log.accept(stop_job(is_purge=True))
    log.accept(register_job())

    log.accept(report(reported("a-1", "failed")))

    assert numbers(log) == GroupSummary()
    assert log.state.work_of(WEB).live_allocations == 1


def test_an_unchanged_summary_is_not_written():
    log = placed()
    before = log.summary()

    assert log.followed(report(reported("a-1", "pending"), at_ns=START_NS)) == []
    assert log.summary() is before


def test_a_job_that_no_entry_registered_is_left_alone():
    """States of before there were jobs have such; their entries do what they did."""
    log = WorkLog()
    log.state.put(State.jobs, job())

    log.accept(mark())
    log.put_allocation("a-1", node_key=N1, task_group="g")
    assert log.followed(mark("a-1")) == ["allocation.marked", "evaluation.created"]

    assert log.state.job(JobKey(("default", "web"))) == job()


def test_the_summary_keeps_its_lost_count_after_gc(log):
    log.place(placement("a-1"))
    log.accept(evaluate_job())
    log.carry_out(stop("a-1", is_lost=True))
    assert log.summary().summary["g"].lost == 1

    log.accept(collect("a-1"))

    assert log.state.allocations == {}
    assert log.summary().summary["g"].lost == 1
