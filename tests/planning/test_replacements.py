"""Tests when work that has ended or gone silent is replaced, and when the replacement must wait."""

import pytest
from msgspec.structs import replace

from nodestate.jobspec.defaults import complete_job
from nodestate.model.allocation import TIMED_OUT, StopReason, TaskEvent, TaskState
from nodestate.model.node import NodeStatus
from nodestate.planning.deployments import view_deployment
from nodestate.planning.rescheduling import COMPLETED_AGAIN_NS
from tests.build import new_state
from tests.planning.clusters import roomy
from tests.planning.flaky import HOUR_NS, Flaky, disconnected, running
from tests.planning.rolling import home
from tests.planning.works import SECOND_NS

STOP_AFTER = {"StopAfterClientDisconnect": 120 * SECOND_NS}
STOPPED_AFTER_S = 125
"""With the default kill timeout."""
KILLED = {"app": TaskState(state="dead", events=(TaskEvent(type="Killed"),))}
NEVER = {"Attempts": 0, "Unlimited": False}


def job(kind="service", user="", **group):
    tasks = [{"Name": "app", "Driver": "exec", "User": user}]
    groups = [{"Name": "g", "Tasks": tasks, **group}]
    return complete_job({"ID": "job", "Type": kind, "TaskGroups": groups})


def complete_on(cluster, number, **fields):
    live = [one for one in cluster.on(number) if not one.is_client_terminal]
    return cluster.report(*live, client_status="complete", **fields)


# An allocation that reports `complete` while it is wanted


@pytest.mark.parametrize("kind", ["service", "system"])
def test_a_wanted_allocation_that_completes_is_replaced(kind):
    cluster = running(job(kind)).purge(2).rest()

    complete_on(cluster, 1).rest()

    (successor,) = cluster.live()
    assert successor.client_status == "running"
    assert successor.previous_allocation == cluster.original.id


def test_a_second_report_of_a_complete_allocation_makes_no_second_evaluation():
    cluster = running(job()).purge(2).rest()
    (evaluation,) = complete_on(cluster, 1).pending()

    cluster.report(cluster.original, client_status="complete", task_states=KILLED)

    assert cluster.original.task_states == KILLED
    assert cluster.pending() == [evaluation]


@pytest.mark.parametrize("kind", ["service", "system"])
def test_a_replacement_that_completes_too_is_replaced_after_a_delay(kind):
    cluster = running(job(kind)).purge(2).rest()
    complete_on(cluster, 1).rest()

    complete_on(cluster, 1).rest().register(job(kind)).rest()
    assert (cluster.live(), len(cluster.evaluations("pending"))) == ([], 1)

    cluster.wait(COMPLETED_AGAIN_NS // SECOND_NS)
    assert len(cluster.live()) == 1


def test_a_system_allocation_that_keeps_completing_holds_up_no_other_on_its_node():
    cluster = running(job("system")).purge(2).rest()
    complete_on(cluster, 1).rest()
    complete_on(cluster, 1).rest()
    wanted = cluster.job
    (first,) = wanted.task_groups

    groups = first, replace(first, name="other")
    cluster.register(replace(wanted, task_groups=groups)).rest()

    assert [one.task_group for one in cluster.live()] == ["other"]


@pytest.mark.parametrize("is_new", [False, True])
def test_an_allocation_that_completes_does_not_stall_a_deployment(is_new):
    update = {"MaxParallel": 1}
    cluster = running(job(Count=3, Update=update))
    cluster.register(job(user="new", Count=3, Update=update)).lead()
    ended = next(one for one in cluster.live() if one.job_version == is_new)

    cluster.report(ended, client_status="complete").rest()

    assert (cluster.deployment.status, cluster.versions()) == ("successful", [1] * 3)


@pytest.mark.parametrize(
    ("group", "states", "runs_again"),
    [
        (STOP_AFTER, KILLED, True),
        (STOP_AFTER, {"app": TaskState(state="dead")}, False),
        ({}, KILLED, False),
    ],
)
def test_batch_work_runs_again_if_its_agent_killed_it_for_a_disconnect(
    group, states, runs_again
):
    cluster = running(job("batch", **group))

    complete_on(cluster, 1, task_states=states).rest()

    assert len(cluster.live()) == runs_again


@pytest.mark.parametrize(
    ("kind", "group"), [("batch", {}), ("batch", STOP_AFTER), ("sysbatch", {})]
)
def test_work_that_has_timed_out_never_runs_again(kind, group):
    limited = job(kind, MaxRunDuration=HOUR_NS, **group)
    cluster = running(limited).register(limited).rest()
    ids = set(cluster.state.allocations)

    cluster.report(
        *cluster.live(),
        client_status="complete",
        client_description=TIMED_OUT,
        task_states=KILLED,
    )
    cluster.rest().register(limited).rest().wait(3600)
    cluster.drain(1).rest().stop_drain(1, mark_eligible=True).rest()
    cluster.register(limited).rest()

    assert set(cluster.state.allocations) == ids


@pytest.mark.parametrize("kind", ["batch", "sysbatch"])
def test_a_new_max_run_duration_is_an_update_in_place(kind):
    cluster = running(job(kind)).purge(2).rest()
    ids = set(cluster.state.allocations)

    cluster.register(job(kind, MaxRunDuration=HOUR_NS)).rest()

    assert {(one.id, one.job_version) for one in cluster.live()} == {
        (x, 1) for x in ids
    }


# A disconnect follows the reschedule policy


@pytest.mark.parametrize("kind", ["service", "batch"])
@pytest.mark.parametrize(
    "block", [{"MaxClientDisconnect": HOUR_NS}, {"Disconnect": {"LostAfter": HOUR_NS}}]
)
def test_without_attempts_an_unknown_allocation_is_replaced_only_once_it_is_lost(
    kind, block
):
    cluster = disconnected(job(kind, ReschedulePolicy=NEVER, **block))
    cluster.wait(3000)
    cluster.register(job(kind, ReschedulePolicy=NEVER, **block)).rest()
    assert cluster.statuses() == ["unknown"]

    cluster.wait(600)

    assert cluster.statuses() == ["lost", "pending"]


def test_an_unknown_allocation_is_replaced_after_the_reschedule_delay():
    cluster = running(job(MaxClientDisconnect=HOUR_NS))
    cluster.miss(1).rest().wait(28)
    assert cluster.statuses() == ["unknown"]

    cluster.wait(2)

    (successor,) = cluster.on(2)
    (event,) = successor.reschedule_tracker.events
    assert (event.prev_alloc_id, event.delay) == (cluster.original.id, 30 * SECOND_NS)


def test_a_node_that_is_back_within_the_delay_causes_no_replacement():
    cluster = running(job(MaxClientDisconnect=HOUR_NS))

    cluster.miss(1).rest().back(1).rest().wait(60)

    assert cluster.statuses() == ["running"]


def test_replacing_a_disconnected_allocation_uses_up_a_reschedule_attempt():
    cluster = disconnected(job("batch", MaxClientDisconnect=HOUR_NS))

    cluster.add(roomy(3)).miss(2).rest().wait(60)

    assert cluster.statuses() == ["unknown", "unknown"]


# `stop_after_client_disconnect` holds the replacement back


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["service", "batch"])
@pytest.mark.parametrize(
    "meanwhile",
    [
        lambda cluster, _: cluster,
        lambda cluster, kind: cluster.register(job(kind, "new", **STOP_AFTER)),
        lambda cluster, kind: cluster.deregister().register(job(kind, **STOP_AFTER)),
        lambda cluster, _: cluster.set_status(1, NodeStatus.READY),
        lambda cluster, _: cluster.purge(1),
    ],
)
def test_a_lost_allocation_is_replaced_once_its_agent_has_stopped_it(kind, meanwhile):
    cluster = running(job(kind, **STOP_AFTER))
    cluster.miss(1).rest().wait(STOPPED_AFTER_S - 1)
    cluster.collect()
    meanwhile(cluster, kind).rest()
    assert cluster.statuses() == ["lost"]

    cluster.wait(1)

    assert cluster.statuses() == ["lost", "pending"]
    assert cluster.evaluations("pending") == []


def test_a_migration_from_a_down_node_waits_for_stop_after_client_disconnect():
    cluster = running(job(**STOP_AFTER))
    cluster.drain(1, deadline_s=-1).mark(cluster.original).miss(1).rest()
    assert cluster.statuses() == ["lost"]

    cluster.wait(STOPPED_AFTER_S)

    assert cluster.statuses() == ["lost", "pending"]


@pytest.mark.parametrize("kind", ["service", "batch"])
def test_the_wait_for_stop_after_client_disconnect_ends_when_the_agent_reports_the_kill(
    kind,
):
    cluster = running(job(kind, **STOP_AFTER))
    cluster.miss(1).rest().set_status(1, NodeStatus.READY).rest()

    cluster.report(cluster.original, client_status="complete", task_states=KILLED)

    ended = "failed" if kind == "batch" else "complete"
    assert cluster.rest().statuses() == [ended, "running"]


def test_other_instances_are_placed_while_one_waits():
    cluster = running(job(**STOP_AFTER))

    cluster.miss(1).rest().register(job(Count=2, **STOP_AFTER)).rest()

    assert [one.index for one in cluster.live()] == [1]


def test_an_update_counts_the_waiting_instance_as_down():
    group = {"Count": 2, "Update": {"MaxParallel": 1}}
    spread = {"Constraints": [{"Operand": "distinct_hosts"}], **group, **STOP_AFTER}
    cluster = running(job(**spread))
    cluster.miss(1).rest().set_status(1, NodeStatus.READY)

    cluster.register(job(user="new", **group, **STOP_AFTER)).rest()
    assert (cluster.versions(), cluster.evaluations("failed")) == ([0], [])

    cluster.wait(STOPPED_AFTER_S)
    assert cluster.rest().versions() == [1, 1]


def test_a_lost_canarys_replacement_waits_for_stop_after_client_disconnect():
    group = {"Update": {"Canary": 1}, **STOP_AFTER}
    cluster = running(job(**group)).set_eligibility(1, "ineligible")
    cluster.register(job(user="new", **group)).rest().add(roomy(3)).miss(2).rest()
    assert cluster.canaries() == []

    cluster.wait(STOPPED_AFTER_S)

    assert len(cluster.canaries()) == 1


def test_a_new_job_with_the_index_of_a_purged_one_replaces_its_allocations():
    """A restore into a shorter log keeps the job's `create_index`, which comes again."""
    cluster = running(job())
    created_index = cluster.job.create_index
    cluster.deregister(is_purge=True).index = created_index - 1

    cluster.register(job(user="new")).rest()

    assert [
        cluster.state.job_of(one).task_groups[0].tasks[0].user for one in cluster.live()
    ] == ["new"]


def test_a_deployment_says_that_it_waits_for_the_replacement():
    cluster = running(job(Name="web", **STOP_AFTER))
    cluster.register(job(user="new", Name="web", **STOP_AFTER)).lead()
    (lost,) = cluster.live()

    cluster.miss(home(lost)).rest()

    (progress,) = view_deployment(cluster.state, cluster.deployment)
    assert (progress.waits, progress.allocation_ids) == ("reschedule", (lost.id,))


def test_before_the_upgrade_a_complete_allocation_makes_no_evaluation():
    """Servers of the earlier releases apply the same report."""
    cluster = Flaky(new_state(version=4))
    cluster.add(roomy(1)).register(job()).rest()

    assert complete_on(cluster, 1).pending() == []


# An allocation that was scaled away, and is lost before its agent has stopped it


def test_a_surplus_allocation_that_is_lost_does_not_come_back_beside_canaries():
    cluster = running(job(Count=4))
    cluster.register(job(Count=2)).lead()
    surplus = [one for one in cluster.on(1) + cluster.on(2) if one.is_server_terminal]
    cluster.register(job(user="new", Count=4, Update={"Canary": 1})).lead()

    cluster.set_status(home(surplus[0]), NodeStatus.DOWN).lead()
    cluster.register(job(user="new", Count=4, Update={"Canary": 1})).lead()

    lost = cluster.state.allocations[surplus[0].id]
    assert (lost.client_status, lost.next_allocation) == ("lost", "")
    assert lost.desired_description == StopReason.NOT_NEEDED
    assert len(cluster.instances()) == 2
