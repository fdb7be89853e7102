"""Tests what each group of an active deployment has reached, and what it waits for."""

import pytest
from msgspec.structs import replace

from nodestate.fsm.deployments import ProgressCounts
from nodestate.model.command import FailDeployment, PauseDeployment
from nodestate.model.job import DEFAULT_UPDATE, Constraint, JobType
from nodestate.planning.deployments import plan_deployments, view_deployment
from tests.planning.clusters import roomy
from tests.planning.flaky import HOUR_NS, Flaky
from tests.planning.rolling import home, running, service, updating, with_group
from tests.planning.works import NOW_NS, SECOND_NS, group, job, with_command
from tests.steps import finish

DUE_NS = NOW_NS + 600 * SECOND_NS
NOWHERE = (Constraint(l_target="${node.class}", operand="=", r_target="none"),)


def view(cluster):
    """Return what each group waits for, with the counts and the deadline behind that."""
    state, deployment = cluster.state, cluster.deployment
    counted, found = ProgressCounts(state, deployment), []
    for name, waits, ids in view_deployment(state, deployment):
        paced = deployment.task_groups.get(name)
        counts = counted.available[name], paced.needed_count if paced else 0
        found.append((name, waits, sorted(ids), *counts, counted.deadlines().get(name)))
    return found


def progress(waits, awaited, available, needed, due_ns=DUE_NS, name="web"):
    return name, waits, sorted(one.id for one in awaited), available, needed, due_ns


@pytest.mark.parametrize(
    ("check", "waits"), [("checks", "health"), ("manual", "manual_health")]
)
def test_a_groups_progress_names_its_most_serious_reason_to_wait(check, waits):
    cluster = updating(5, max_parallel=4, health_check=check)
    well, sick, failing, new = cluster.unjudged()
    assert view(cluster) == [progress(waits, [well, sick, failing, new], 0, 5)]

    cluster.judge(well).judge(sick, is_healthy=False)
    assert view(cluster) == [progress("unhealthy", [sick], 1, 5)]

    cluster.fail(failing)
    assert view(cluster) == [progress("reschedule", [failing], 1, 5)]

    cluster.ask(PauseDeployment, is_paused=True)
    assert view(cluster) == [progress("resume", [], 1, 5, None)]

    cluster.ask(FailDeployment)
    assert view(cluster) == []


def test_a_group_whose_new_allocations_are_all_healthy_waits_for_the_scheduler():
    cluster = updating().obey()

    assert view(cluster) == [progress("scheduler", [], 1, 4)]


def test_progress_counts_only_canaries_until_their_promotion():
    cluster = updating(canary=2)
    first, second = cluster.canaries()

    cluster.judge(first).judge(cluster.instances()[0], is_healthy=False)
    assert view(cluster) == [progress("health", [second], 1, 2)]
    cluster.judge(second)
    assert view(cluster) == [progress("promotion", [], 2, 2, None)]


def test_progress_lists_each_paced_group_and_an_unpaced_one_only_without_room():
    paced = {"update": DEFAULT_UPDATE}
    wanted = job(
        group("plain", 1),
        group("stuck", 1, constraints=NOWHERE),
        group("done", 1, **paced),
        group("slow", 2, **paced),
        group("full", 3, constraints=NOWHERE, **paced),
    )
    cluster = Flaky().add(roomy(1)).register(wanted).lead()
    cluster.judge(*(one for one in cluster.live() if one.task_group == "done"))
    slow = [one for one in cluster.live() if one.task_group == "slow"]

    assert view(cluster) == [
        progress("room", [], 0, 0, None, "stuck"),
        progress("", [], 1, 1, None, "done"),
        progress("health", slow, 0, 2, name="slow"),
        progress("room", [], 0, 3, None, "full"),
    ]


def test_an_old_allocation_on_a_disconnected_node_is_waited_for():
    def patient(command):
        wanted = service(command, 2)
        return with_group(wanted, max_client_disconnect=HOUR_NS, reschedule_policy=None)

    cluster = Flaky().add(roomy(1), roomy(2)).register(patient("old")).rest()
    cluster.register(patient("new")).lead().obey()
    away = cluster.instances()[1]

    cluster.miss(home(away))

    assert view(cluster) == [progress("health", [away], 1, 2)]


def test_only_the_newest_complete_allocation_of_a_name_is_shown_as_awaiting_its_reschedule():
    cluster = Flaky().add(roomy(1)).register(service(count=2)).lead()
    cluster.judge(cluster.instances()[0])
    for _ in range(2):
        ended = cluster.instances()[1]
        cluster.report(ended, client_status="complete")
        assert view(cluster) == [progress("scheduler", [], 1, 2)]
        cluster.lead()

    assert view(cluster) == [progress("reschedule", [ended], 1, 2)]


def system(command):
    update = replace(DEFAULT_UPDATE, max_parallel=2)
    return with_command(
        job(group(count=1, update=update), kind=JobType.SYSTEM), command
    )


def test_a_system_jobs_progress_names_health_or_a_failed_allocation_before_a_full_node():
    cluster = running(system("old"), 2).add(roomy(9, cpu=1))
    first, second = cluster.register(system("new")).lead().unjudged()
    assert view(cluster) == [progress("health", [first, second], 0, 2)]

    cluster.fail(first)
    assert view(cluster) == [progress("unhealthy", [first], 0, 2)]


def test_the_watcher_wakes_for_the_first_deadline_of_all_deployments():
    cluster = Flaky().add(roomy(1))
    for name, seconds in ("a", 700), ("b", 500), ("c", 900):
        wanted = service(count=1, progress_deadline=seconds * SECOND_NS)
        cluster.register(replace(wanted, id=name)).lead()
    due_ns = NOW_NS + 500 * SECOND_NS
    late = cluster.state.latest_deployment(("default", "b"))

    assert finish(plan_deployments(cluster.state, due_ns - 1)) == ((), due_ns)
    assert finish(plan_deployments(cluster.state, due_ns)) == (
        (late.id,),
        NOW_NS + 700 * SECOND_NS,
    )
