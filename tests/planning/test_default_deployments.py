"""Tests that a service without an update block gets the default one, which paces only
running instances.
"""

import pytest

from nodestate.jobspec.defaults import complete_job
from nodestate.model.command import PauseDeployment, RaiseVersion, ScaleJob
from nodestate.model.job import DEFAULT_UPDATE
from nodestate.model.outcome import Accepted
from nodestate.planning.scheduling import Scheduling
from tests.build import new_state
from tests.planning.clusters import roomy
from tests.planning.rolling import DEADLINE_S, Rolling, running

OWN = {"Update": {"MaxParallel": 1}}
HEALTHY_S = DEFAULT_UPDATE.min_healthy_time // 10**9


def group(user, name="web", **fields):
    tasks = [{"Name": "app", "Driver": "exec", "User": user}]
    return {"Name": name, "Count": 4, "Tasks": tasks, **fields}


def service(user="old", *others, **fields):
    return complete_job({"ID": "job", "TaskGroups": [group(user, **fields), *others]})


def fresh(*nodes):
    cluster = Rolling()
    cluster.add(*(nodes or [roomy(0)]))
    return cluster


def start(cluster):
    """Report what is pending as running, as an agent that knows nothing of health."""
    pending = [one for one in cluster.live() if one.client_status == "pending"]
    return cluster.report(*pending, client_status="running").lead()


def test_a_broken_version_fails_its_deployment_after_taking_down_one_instance():
    cluster = running(service())
    assert (cluster.deployment.status, cluster.job.stable) == ("successful", True)

    cluster.register(service("broken")).lead()
    cluster.judge(*cluster.unjudged(), is_healthy=False).wait(DEADLINE_S)

    assert (cluster.serving(), cluster.deployment.status) == (3, "failed")


@pytest.mark.parametrize("block", [{}, {"Canary": 0}, {"AutoRevert": False}])
def test_a_job_level_block_without_max_parallel_has_the_default(block):
    job = complete_job({"ID": "job", "Update": block, "TaskGroups": [group("old")]})

    assert (job.task_groups[0].update, job.update.max_parallel) == (DEFAULT_UPDATE, 1)


def test_a_job_stored_before_the_upgrade_is_deployed_from_its_next_version_on():
    cluster = Rolling(new_state(version=4))
    cluster.add(roomy(0)).register(service()).rest().register(service("new")).lead()
    assert cluster.versions() == [1] * 4
    cluster.rest().upgrade()
    assert not cluster.register(service("new")).rest().state.deployments

    cluster.register(service("newer")).lead()

    assert cluster.versions() == [2, 1, 1, 1]


@pytest.mark.parametrize(("block", "replaced_count"), [({}, 4), (OWN, 1)])
def test_allocations_that_are_still_pending_are_replaced_at_once(block, replaced_count):
    cluster = fresh().register(service(**block)).lead()

    cluster.register(service("new", **block)).lead()

    assert sum(cluster.versions()) == replaced_count


def test_replacing_pending_allocations_uses_up_max_parallel_for_running_ones():
    cluster = fresh().register(service()).lead()
    cluster.judge(*cluster.instances()[:2])

    cluster.register(service("new")).lead()

    assert cluster.versions() == [0, 0, 1, 1]


def test_an_allocation_that_restarts_is_not_taken_for_one_that_never_ran():
    cluster = running(service())
    cluster.register(service("broken")).lead()

    cluster.report(cluster.instances()[-1], client_status="pending")

    assert cluster.register(service("broken")).lead().versions() == [1, 0, 0, 0]


@pytest.mark.parametrize(("block", "replaced_count"), [({}, 4), (OWN, 1)])
def test_a_groups_default_pacing_is_unaffected_by_another_groups_update_block(
    block, replaced_count
):
    other = group("db", "db", Count=1, Update={"MinHealthyTime": 1})
    cluster = fresh().register(service("old", other, **block)).lead()

    cluster.register(service("new", other, **block)).lead()

    web = [one for one in cluster.live() if one.task_group == "web"]
    assert sum(one.job_version for one in web) == replaced_count


def test_where_the_agent_reports_no_health_running_counts_as_healthy():
    cluster = start(fresh().register(service()).lead())
    cluster.wait(HEALTHY_S - 1)
    assert cluster.serving() == 0
    cluster.wait(1)
    assert cluster.deployment.status == "successful"

    cluster.register(service("new")).lead()
    for done in range(1, 5):
        assert (sum(cluster.versions()), cluster.serving()) == (done, 3)
        start(cluster).wait(HEALTHY_S)

    assert (cluster.deployment.status, cluster.progress.healthy_allocs) == (
        "successful",
        4,
    )


@pytest.mark.parametrize(
    ("block", "attributes"),
    [(OWN, None), ({}, {"nomad.revision": "abc"}), ({}, {"nodestate.version": "1"})],
)
def test_health_is_not_presumed_with_an_explicit_update_block_or_a_known_agent(
    block, attributes
):
    cluster = fresh(roomy(0, attributes=attributes)).register(service(**block)).lead()

    start(cluster).wait(HEALTHY_S)

    assert cluster.serving() == 0


def test_health_is_not_presumed_where_the_agent_has_reported_any():
    cluster = running(service(), node_count=1)

    start(cluster.register(service("new")).lead()).wait(HEALTHY_S)

    assert (cluster.versions(), cluster.serving()) == ([1, 0, 0, 0], 3)


def test_an_agent_that_reports_health_only_once_does_not_stall_an_in_place_update():
    cluster = running(service())

    cluster.register(service(Count=3)).lead().wait(HEALTHY_S)

    assert (cluster.deployment.status, cluster.versions()) == ("successful", [1] * 3)


def test_missing_and_failed_allocations_are_placed_after_a_failed_deployment():
    cluster = running(service(), node_count=1, cpu=300)
    cluster.wait(DEADLINE_S)
    assert (cluster.deployment.status, cluster.serving()) == ("failed", 3)

    cluster.fail(cluster.live()[0]).add(roomy(1)).rest().wait(30)

    assert cluster.rest().serving() == 4


def test_a_paused_deployment_replaces_nothing():
    cluster = fresh().register(service()).lead()
    cluster.judge(*cluster.live()).lead().register(service("new")).lead()

    cluster.ask(PauseDeployment, is_paused=True)

    assert cluster.rest().versions() == [1, 0, 0, 0]


@pytest.mark.parametrize(("block", "is_accepted"), [({}, True), (OWN, False)])
def test_a_deployment_without_an_explicit_update_block_does_not_block_scaling(
    block, is_accepted
):
    cluster = fresh().register(service(**block)).lead()

    outcome = cluster.ask(ScaleJob, group="web", count=6)

    assert isinstance(outcome, Accepted) is is_accepted


@pytest.mark.parametrize(("version", "stopped_count"), [(7, 4), (8, 1)])
def test_an_update_that_was_planned_before_there_were_deployments_is_paced(
    version, stopped_count
):
    cluster = Rolling(new_state(version=0)).add(roomy(1))
    cluster.register(service()).rest().register(service("new"))
    (evaluation,) = cluster.pending()
    early = cluster.plan(Scheduling(evaluation), evaluation)
    cluster.accept(RaiseVersion(at_ns=cluster.now_ns, version=version))

    cluster.accept(early)
    cluster.settle()

    assert sum(one.is_stopping for one in cluster.on(1)) == stopped_count
