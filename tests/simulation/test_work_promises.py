"""Tests the checkers of replacements and of update limits, on states that break their promises."""

import pytest
from msgspec.structs import replace

from cluster.checkers.replacements import repeated_work, shown_as_live, unexplained_gaps
from cluster.checkers.rollouts import check_entry
from nodestate.fsm.state import State
from nodestate.jobspec.defaults import complete_job
from nodestate.model.allocation import STOP, StopReason, TaskEvent, TaskState
from nodestate.model.command import UpdateEvaluations
from nodestate.model.event import AllocationPlaced, AllocationUpdated, StateRestored
from tests.planning.rolling import running

NOTHING = UpdateEvaluations(at_ns=0, changes=())
NEVER = {"Attempts": 0, "Unlimited": False}


def job(kind="service", user="old", **fields):
    tasks = [{"Name": "app", "Driver": "exec", "User": user}]
    group = {"Name": "web", "Count": 1 if kind == "system" else 4, "Tasks": tasks}
    return complete_job({"ID": "job", "Type": kind, "TaskGroups": [group | fields]})


def change(cluster, *allocations, **fields):
    """Write allocations behind the state machine's back; return the events."""
    changed = [replace(one, **fields) for one in allocations]
    for one in changed:
        cluster.state.put(State.allocations, one)
    return [AllocationUpdated(one) for one in changed]


def gaps(cluster):
    return list(unexplained_gaps(cluster.state, [StateRestored("any")]))


@pytest.mark.parametrize(
    ("kind", "status"),
    [
        ("service", "complete"),
        ("service", "failed"),
        ("service", "lost"),
        ("system", "complete"),
        ("batch", "failed"),
    ],
)
def test_an_ended_allocation_without_replacement_or_evaluation_is_found(kind, status):
    cluster = running(job(kind))
    ended = cluster.live()[0]

    events = change(cluster, ended, client_status=status)

    (text,) = unexplained_gaps(cluster.state, events)
    assert text.startswith(f"{ended.name} on {ended.node_name} is {status}")


@pytest.mark.parametrize(
    ("kind", "status", "task_state", "event", "count"),
    [
        ("batch", "lost", "dead", TaskEvent(type="Terminated"), 0),
        ("batch", "lost", "dead", TaskEvent(type="Terminated", exit_code=1), 1),
        ("batch", "lost", "dead", TaskEvent(type="Killed"), 1),
        ("batch", "lost", "pending", TaskEvent(type="Terminated"), 1),
        ("batch", "failed", "dead", TaskEvent(type="Terminated"), 1),
        ("service", "lost", "dead", TaskEvent(type="Terminated"), 1),
    ],
)
def test_only_lost_batch_work_that_was_done_must_get_no_replacement(
    kind, status, task_state, event, count
):
    cluster = running(job(kind))
    tasks = {"app": TaskState(state=task_state, events=(event,))}
    old = cluster.live()[0]
    placed = AllocationPlaced(replace(old, id="new", previous_allocation=old.id))

    events = change(cluster, old, client_status=status, task_states=tasks)

    assert len([*unexplained_gaps(cluster.state, events)]) == count
    assert len([*repeated_work(cluster.state, [placed])]) == 1 - count


@pytest.mark.parametrize("kind", ["service", "system"])
def test_a_pending_evaluation_excuses_a_missing_replacement(kind):
    cluster = running(job(kind))

    cluster.report(cluster.live()[0], client_status="complete")
    assert gaps(cluster) == []

    assert gaps(cluster.lead()) == []


@pytest.mark.parametrize(
    ("wanted", "status"),
    [
        (job(ReschedulePolicy=NEVER), "failed"),
        (job("system"), "failed"),
        (job("batch"), "complete"),
    ],
)
def test_an_ended_allocation_that_needs_no_replacement_is_no_violation(wanted, status):
    cluster = running(wanted)

    change(cluster, cluster.live()[0], client_status=status)

    assert gaps(cluster) == []


def test_a_completed_service_needs_replacing_even_without_reschedule_attempts():
    cluster = running(job(ReschedulePolicy=NEVER))

    change(cluster, cluster.live()[0], client_status="complete")

    assert len(gaps(cluster)) == 1


@pytest.mark.parametrize(("status", "count"), [("failed", 0), ("complete", 1)])
def test_a_running_deployment_excuses_a_failed_but_not_a_complete_allocation(
    status, count
):
    cluster = running(job()).register(job(user="new")).lead()

    change(cluster, *cluster.unjudged(), client_status=status)

    assert len(gaps(cluster)) == count


def test_an_ended_task_that_is_shown_as_running_is_found():
    cluster = running(job())
    hidden, reported, *_ = cluster.live()
    cluster.report(reported, client_status="complete")

    (text,) = shown_as_live(cluster.state, {hidden.id, reported.id})

    assert text.startswith(f"{hidden.name} has ended")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("block", "limit"),
    [({}, 1), ({"Update": {"MaxParallel": 2}}, 2), ({"Update": {"MaxParallel": 0}}, 4)],
)
@pytest.mark.parametrize("stopped_count", [1, 2, 3])
def test_an_update_that_stops_more_than_max_parallel_is_found(
    block, limit, stopped_count
):
    cluster = running(job(**block))
    for deployment in cluster.state.deployments_of(cluster.job.key):
        cluster.state.remove(State.deployments, deployment.id)  # the limit needs none
    before, stopped = cluster.state.shallow_copy(), cluster.live()[:stopped_count]

    events = change(
        cluster, *stopped, desired_status=STOP, desired_description=StopReason.UPDATING
    )

    found = list(check_entry(before, cluster.state, NOTHING, events))
    assert len(found) == (stopped_count > limit)


@pytest.mark.parametrize(("policy", "count"), [(NEVER, 0), (None, 1)])
def test_a_lost_allocation_counts_as_replaced_by_one_with_a_higher_name_index(
    policy, count
):
    cluster = running(job(Count=1, ReschedulePolicy=policy))
    (first,) = cluster.live()
    change(cluster, first, client_status="lost")

    higher = replace(first, id="later", name="job.web[1]", create_index=cluster.index)
    change(cluster, higher, client_status="failed")

    assert [text.split()[0] for text in gaps(cluster)] == ["job.web[1]"] * count


@pytest.mark.parametrize(("entries_later", "count"), [(0, 2), (1, 3)])
def test_a_failed_allocation_with_a_higher_name_index_excuses_one_earlier_lost_one(
    entries_later, count
):
    cluster = running(job(Count=3, ReschedulePolicy=NEVER))
    lost, lost_index = cluster.live(), cluster.index + entries_later
    change(cluster, *lost, client_status="lost", modify_index=lost_index)

    higher = replace(lost[0], id="later", name="job.web[3]", create_index=cluster.index)
    change(cluster, higher, client_status="failed")

    assert len(gaps(cluster)) == count


@pytest.mark.parametrize(("is_gap", "count"), [(False, 0), (True, 1)])
def test_an_allocation_kept_in_a_scale_down_excuses_only_one_that_had_ended_by_then(
    is_gap, count
):
    cluster = running(job(Count=3, ReschedulePolicy=NEVER))
    cluster.fail(*(one for one in cluster.live() if one.index == 1)).rest()
    cluster.register(job(Count=2, ReschedulePolicy=NEVER)).rest()
    first, ended, kept = sorted(
        cluster.state.allocations.values(), key=lambda x: x.index
    )

    cluster.state.put(State.jobs, replace(cluster.job, version=2))
    kept = replace(kept, job_version=2)  # a later update in place

    completed = first if is_gap else ended
    change(cluster, completed, client_status="complete", modify_index=cluster.index)
    change(cluster, kept, client_status="failed", modify_index=cluster.index + 1)

    assert len(gaps(cluster)) == count
