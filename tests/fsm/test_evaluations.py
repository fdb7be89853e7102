"""Tests which evaluations a change of a node creates, their ids, and how evaluations end."""

import uuid

import pytest
from msgspec.structs import replace

from nodestate.fsm.evaluations import (
    AppliedEntry,
    decide_node_evaluations,
    derived_id,
)
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation, AllocMetric
from nodestate.model.command import (
    DeleteEvaluations,
    EvaluationChange,
    UpdateEvaluations,
    UpdateSetting,
)
from nodestate.model.evaluation import (
    Evaluation,
    Trigger,
)
from nodestate.model.event import (
    AllocationUpdated,
    EvaluationUpdated,
)
from nodestate.model.job import Job, JobKey, JobStatus, JobType
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import (
    EVALUATION_IS_OLD,
    RefusalCode,
    Refused,
)
from nodestate.model.settings import SchedulerSettings
from nodestate.model.text import Timestamp
from tests.build import allocation, evaluation, id_of, job, new_state, node
from tests.fsm.entries import (
    N1,
    N2,
    SEED,
    START_NS,
    Log,
    evaluate,
    purge,
    register,
    registration,
)
from tests.fsm.work import (
    WorkLog,
    evaluate_job,
    placement,
    register_job,
    stop_job,
)

CAUSE = AppliedEntry(entry_index=77, at_ns=START_NS, seed=SEED)
WEB = JobKey(("default", "web"))


def decide(state):
    decided = decide_node_evaluations(state, N1, node(), CAUSE, node_modify_index=5)
    return [event.evaluation for event in decided]


def change_to(evaluation):
    return EvaluationChange(evaluation, evaluation.modify_index)


def with_allocation(**fields):
    state = new_state()
    state.put(State.allocations, allocation(**fields))
    return state


def test_a_node_evaluation_records_its_job_node_and_trigger():
    state = with_allocation(namespace="apps", job_type=JobType.BATCH, job_priority=33)

    assert decide(state) == [
        Evaluation(
            id=derived_id(SEED, N1, JobKey(("apps", "web"))),
            namespace="apps",
            priority=33,
            type=JobType.BATCH,
            triggered_by="node-update",
            job_id="web",
            node_id=id_of(N1),
            node_modify_index=5,
            status="pending",
            create_time=START_NS,
            modify_time=START_NS,
            create_index=77,
            modify_index=77,
        )
    ]


@pytest.mark.parametrize(
    ("kind", "desired", "client", "is_made"),
    [
        ("service", "run", "running", True),
        ("service", "run", "failed", True),
        ("service", "stop", "running", True),
        ("service", "stop", "complete", False),
        ("service", "evict", "lost", False),
        ("system", "stop", "failed", False),
        ("batch", "run", "running", True),
        ("batch", "run", "complete", False),
        ("batch", "stop", "running", True),
    ],
)
def test_a_node_update_makes_no_evaluation_for_a_finished_allocation(
    kind, desired, client, is_made
):
    state = with_allocation(
        job_type=JobType(kind), desired_status=desired, client_status=client
    )

    assert bool(decide(state)) is is_made


@pytest.mark.parametrize(
    ("fields", "is_made"),
    [
        ({}, True),
        ({"stop": True}, False),
        ({"datacenters": ("dc2",)}, False),
        ({"datacenters": ("dc2", "dc1")}, True),
        ({"datacenters": ()}, False),
        ({"type": JobType.SERVICE}, False),
        ({"type": JobType.BATCH}, False),
    ],
)
def test_a_node_update_evaluates_the_unstopped_system_jobs_of_its_datacenter(
    fields, is_made
):
    state = new_state()
    state.put(
        State.jobs,
        Job(
            **{"id": "logs", "type": JobType.SYSTEM, "datacenters": ("dc1",), **fields}
        ),
    )

    assert bool(decide(state)) is is_made


def test_a_node_update_makes_one_evaluation_per_job_in_key_order():
    state = new_state()
    for job_id in ("z", "a"):
        state.put(State.jobs, Job(id=job_id, type=JobType.SYSTEM, datacenters=("dc1",)))
    state.put(
        State.jobs,
        Job(id="b", namespace="apps", type=JobType.SYSTEM, datacenters=("dc1",)),
    )
    for number, job_id in enumerate(("z", "web", "web")):
        state.put(
            State.allocations,
            Allocation(
                id=f"a{number}",
                job_id=job_id,
                job_type=JobType.SYSTEM,
                job_priority=number,
                node_key=N1,
            ),
        )

    made = decide(state)

    assert [(each.namespace, each.job_id) for each in made] == [
        ("apps", "b"), ("default", "a"), ("default", "web"), ("default", "z"),
    ]  # fmt: skip
    # Of several allocations the last by id speaks; a job's own record does not.
    assert [each.priority for each in made] == [50, 50, 2, 0]


def test_a_derived_evaluation_id_is_a_deterministic_uuid4():
    made = derived_id(SEED, N1, WEB)

    assert made == "e2100d9c-b3ee-4cc8-b218-c16982f78a2b"
    assert str(uuid.UUID(made)) == made
    assert uuid.UUID(made).version == 4
    assert uuid.UUID(made).variant == uuid.RFC_4122


def test_another_seed_node_or_job_gives_another_id():
    made = {
        derived_id(SEED, N1, WEB),
        derived_id(bytes(16), N1, WEB),
        derived_id(SEED, N2, WEB),
        derived_id(SEED, N1, JobKey(("default", "db"))),
        derived_id(SEED, N1, JobKey(("apps", "web"))),
    }

    assert len(made) == 5


def test_a_node_registered_twice_in_a_batch_has_its_jobs_evaluated_once():
    log = Log()
    log.put_system_job()

    outcome = log.accept(register(registration(name="a"), registration(name="b")))

    assert [len(result.eval_ids) for result in outcome.registrations] == [1, 0]
    assert len(log.state.evaluations) == 1


@pytest.mark.parametrize(("asked", "priority"), [(0, 33), (90, 90)])
def test_a_job_evaluation_records_its_job_priority_and_trigger(asked, priority):
    sent = job(namespace="apps", type=JobType.BATCH, priority=33)

    log = Log(register_job(sent, eval_priority=asked))

    (made,) = log.state.evaluations.values()
    assert made == Evaluation(
        id=made.id,
        namespace="apps",
        job_id="web",
        type=JobType.BATCH,
        priority=priority,
        triggered_by="job-register",
        job_modify_index=log.index,
        status="pending",
        create_time=START_NS,
        modify_time=START_NS,
        create_index=log.index,
        modify_index=log.index,
    )


# What becomes of evaluations


def test_an_ended_evaluation_takes_the_schedulers_status_and_keeps_its_create_index():
    log = WorkLog(register_job())
    before = log.evaluation()

    # A scheduler's word does not count for when the evaluation was created.
    applied = log.apply(
        log.ending(status_description="done", create_time=1, create_index=1)
    )

    after = log.state.evaluations[before.id]
    assert applied.events[0] == EvaluationUpdated(after)
    assert (after.status, after.status_description) == ("complete", "done")
    assert (after.create_index, after.create_time) == (before.create_index, START_NS)
    assert (after.modify_index, after.modify_time) == (log.index, START_NS + 1)


def test_a_new_evaluation_gets_the_index_and_time_of_its_entry():
    log = WorkLog(register_job())
    blocked = Evaluation(id="b", job_id="web", status="blocked", create_index=5)
    command = UpdateEvaluations(at_ns=7, changes=(EvaluationChange(blocked),))

    told = log.accept(command)

    stored = log.state.evaluations["b"]
    assert (stored.create_index, stored.modify_index) == (log.index, log.index)
    assert (stored.create_time, stored.modify_time) == (7, 7)
    assert told.eval_ids == ("b",)
    assert log.state.blocked_evaluations() == [stored]


@pytest.mark.parametrize("case", ["moved", "over", "there", "gone"])
def test_a_stale_evaluation_change_is_skipped_or_if_atomic_refused(case):
    log = WorkLog(register_job())
    command = log.ending(status_description="late")
    if case == "moved":
        log.carry_out(placement("a-1"))
    elif case == "over":
        log.end()
        (over,) = log.state.evaluations.values()
        again = EvaluationChange(over, over.modify_index)
        command = UpdateEvaluations(at_ns=7, changes=(again,))
    elif case == "there":
        new = EvaluationChange(log.evaluation())
        command = UpdateEvaluations(at_ns=7, changes=(new,))
    else:
        unknown = EvaluationChange(Evaluation(id="none"), 7)
        command = UpdateEvaluations(at_ns=7, changes=(unknown,))

    assert log.accept(command).index == 0
    refused = log.refuse(replace(command, is_atomic=True))

    assert (refused.code, refused.reason) == (RefusalCode.CONFLICT, EVALUATION_IS_OLD)


def test_a_change_sees_the_earlier_changes_of_its_entry():
    log = WorkLog(register_job())
    first, second = (log.ending(status=word).changes for word in ("complete", "failed"))

    log.accept(UpdateEvaluations(at_ns=START_NS, changes=first + second))

    assert [one.status for one in log.state.evaluations.values()] == ["complete"]


def test_a_successful_evaluation_cancels_the_jobs_blocked_evaluation():
    log = WorkLog(register_job())
    log.end(status="blocked")
    blocked = log.state.blocked_evaluations()[0]
    told = log.accept(evaluate_job())
    (successful,) = told.eval_ids
    ended = replace(log.state.evaluations[successful], status="complete")

    log.accept(UpdateEvaluations(at_ns=START_NS, changes=(change_to(ended),)))

    canceled = log.state.evaluations[blocked.id]
    assert canceled.status == "canceled"
    assert canceled.status_description == f'evaluation "{successful}" successful'
    assert log.state.blocked_evaluations() == []


def test_an_evaluation_with_failed_placements_keeps_the_blocked_evaluation():
    log = WorkLog(register_job())
    log.end(status="blocked")
    log.accept(evaluate_job())
    newest = max(log.state.evaluations.values(), key=lambda item: item.create_index)
    failed = replace(newest, status="complete", failed_tg_allocs={"g": AllocMetric()})

    log.accept(UpdateEvaluations(at_ns=START_NS, changes=(change_to(failed),)))

    assert len(log.state.blocked_evaluations()) == 1


def test_a_node_update_evaluates_the_nodes_jobs_and_each_system_job():
    log = Log(register())
    log.put_allocation(job_id="A", job_type=JobType.BATCH, job_priority=33)
    log.put_system_job("S")
    entry = AppliedEntry(entry_index=77, at_ns=START_NS, seed=SEED)

    decided = decide_node_evaluations(log.state, N1, node(), entry, node_modify_index=1)

    made = [event.evaluation for event in decided]
    assert [(one.job_id, one.type, one.priority) for one in made] == [
        ("A", JobType.BATCH, 33),
        ("S", JobType.SYSTEM, 70),
    ]
    for one in made:
        assert (one.triggered_by, one.status) == ("node-update", "pending")
        assert (one.node_id, one.node_modify_index) == (id_of(N1), 1)
        assert one.create_index == 77


def test_evaluating_a_node_without_work_makes_no_evaluation():
    log = Log(register())

    told = log.accept(evaluate())

    assert log.state.evaluations == {}
    assert (told.eval_ids, told.eval_create_index, told.index) == ((), 0, 0)


def test_jobs_of_one_name_in_two_namespaces_get_separate_evaluations():
    log = Log(register())
    for namespace in ("x", "y"):
        log.put_allocation(namespace, job_id="a", namespace=namespace)

    told = log.accept(evaluate())

    made = [log.state.evaluations[id_] for id_ in told.eval_ids]
    assert [(one.namespace, one.job_id) for one in made] == [("x", "a"), ("y", "a")]


def test_a_node_that_registers_as_down_has_its_jobs_evaluated():
    log = Log(register())
    log.put_allocation()

    told = log.accept(register(registration(status=NodeStatus.DOWN)))

    assert len(told.registrations[0].eval_ids) == 1
    (evaluation,) = log.state.evaluations.values()
    assert evaluation.create_index == evaluation.node_modify_index == log.index


def test_a_purge_evaluates_only_the_jobs_on_the_purged_node():
    log = Log(register(registration(N1), registration(N2)))
    log.put_allocation("a1", job_id="one")
    log.put_allocation("a2", job_id="two", node_key=N2)

    told = log.accept(purge(N1))

    assert log.evaluated_jobs(told.eval_ids) == ["one"]
    assert log.state.node_keys == [N2]
    assert log.state.allocations.keys() == {"a1", "a2"}
    assert [one.id for one in log.state.allocations_on(N1)] == ["a1"]


def test_a_successful_evaluation_cancels_all_blocked_evaluations_of_its_job_only():
    log = WorkLog(register_job(), register_job(job("other")))
    waiting = [
        Evaluation(id=id_, job_id=job_id, status="blocked")
        for id_, job_id in (("b1", "web"), ("b2", "web"), ("b3", "other"))
    ]
    changes = tuple(EvaluationChange(one) for one in waiting)
    log.accept(UpdateEvaluations(at_ns=START_NS, changes=changes))
    ended = next(
        one
        for one in log.state.evaluations.values()
        if (one.job_id, one.status) == ("web", "pending")
    )
    change = EvaluationChange(replace(ended, status="complete"), ended.modify_index)

    log.accept(UpdateEvaluations(at_ns=START_NS, changes=(change,)))

    statuses = {one.id: log.state.evaluations[one.id].status for one in waiting}
    assert statuses == {"b1": "canceled", "b2": "canceled", "b3": "blocked"}


def test_a_successful_evaluation_cancels_a_blocked_evaluation_from_the_same_entry():
    log = WorkLog(register_job())
    made = tuple(
        EvaluationChange(Evaluation(id=id_, job_id=job_id, status=word))
        for id_, job_id, word in (
            ("b1", "web", "blocked"),
            ("b2", "other", "blocked"),
            ("p", "web", "pending"),
        )
    )
    ended = log.evaluation()
    change = EvaluationChange(replace(ended, status="complete"), ended.modify_index)

    told = log.accept(UpdateEvaluations(at_ns=START_NS, changes=(*made, change)))

    statuses = [(id_, log.state.evaluations[id_].status) for id_ in told.eval_ids]
    assert statuses == [("b1", "canceled"), ("b2", "blocked"), ("p", "pending")]


def test_a_jobs_stop_cancels_the_evaluations_that_wait_to_replace_its_allocations():
    log = WorkLog(register_job())
    later = Timestamp(START_NS + 1000)
    waiting = evaluation("later", triggered_by=Trigger.ALLOC_FAILURE, wait_until=later)
    log.state.put(State.evaluations, waiting)
    log.put_allocation("a1", client_status="failed", followup_eval_id="later")
    log.put_allocation("a2", client_status="failed", followup_eval_id="other")
    failed = log.alloc("a1")

    events = log.apply(replace(stop_job(), at_ns=START_NS + 5)).events

    canceled = replace(
        waiting,
        status="canceled",
        status_description="canceled because the job is stopped",
        modify_index=log.index,
        modify_time=START_NS + 5,
    )
    forgetting = replace(failed, followup_eval_id="", modify_index=log.index)
    updates = [x for x in events if type(x) in (EvaluationUpdated, AllocationUpdated)]
    assert updates == [EvaluationUpdated(canceled), AllocationUpdated(forgetting)]


# Deleting


PAUSE = UpdateSetting(at_ns=START_NS, setting=SchedulerSettings(pause_eval_broker=True))


def test_evaluations_are_deleted_all_or_none_while_the_broker_is_paused():
    log = WorkLog(register_job())
    id_ = log.evaluation().id
    delete = DeleteEvaluations(at_ns=START_NS, ids=(id_,))

    assert log.refuse(delete) == Refused(
        RefusalCode.CONFLICT,
        "eval broker is enabled; eval broker must be paused to delete evals",
    )
    log.accept(PAUSE)
    refused = log.refuse(replace(delete, ids=(id_, "none")))
    assert refused == Refused(RefusalCode.NOT_FOUND, "eval not found")
    log.accept(delete)

    assert id_ not in log.state.evaluations


@pytest.mark.parametrize(
    ("stored", "placed", "is_safe"),
    [
        (job(), {"client_status": "running"}, False),
        (job(), {"client_status": "unknown"}, False),
        (job(), {"client_status": "failed"}, False),
        (job(), {"client_status": "failed", "next_allocation": "a2"}, True),
        (job(), {"client_status": "complete"}, True),
        (job(), {"client_status": "running", "eval_id": "other"}, True),
        (job(stop=True), {"client_status": "running"}, True),
        (job(status=JobStatus.DEAD), {"client_status": "failed"}, True),
        (job("other"), {"client_status": "running"}, True),
    ],
)
def test_an_evaluation_is_not_deleted_while_its_job_needs_its_allocations(
    stored, placed, is_safe
):
    log = Log(PAUSE)
    log.state.put(State.jobs, stored)
    log.state.put(State.evaluations, evaluation("e"))
    log.put_allocation(**{"eval_id": "e", **placed})

    outcome = log.apply(DeleteEvaluations(at_ns=START_NS, ids=("e",))).outcome

    assert ("e" not in log.state.evaluations) is is_safe
    unsafe = Refused(RefusalCode.CONFLICT, "eval e is not safe to delete")
    assert is_safe or outcome == unsafe
