"""Tests what happens when a job is purged and run again before the scheduler has
planned the purge.
"""

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.command import (
    EvaluateJob,
    EvaluationChange,
    FailDeployment,
    PromoteDeployment,
    UpdateEvaluations,
)
from nodestate.planning import plan, roster
from nodestate.planning.forecast import dry_run
from nodestate.planning.purges import awaits_purge
from nodestate.planning.scheduling import Scheduling
from tests.fsm.saving import restoring
from tests.planning.clusters import JOB, roomy
from tests.planning.doubting import (
    BATCH,
    FENCED,
    STATELESS,
    STICKY,
    SYSTEM,
    job,
    running,
)
from tests.steps import finish

CANARY = {"Update": {"Canary": 1, "MaxParallel": 1}}


@pytest.fixture(autouse=True, params=[0, 64], ids=["roster", "from scratch"])
def _with_and_without_a_roster(request, monkeypatch):
    monkeypatch.setattr(roster, "ROSTER_ALLOCATIONS_MIN", request.param)


def raced(count=4, **fields):
    """Purge a job and run it again, without planning; return the cluster and the old work's ids."""
    wanted = job(Count=count, **fields)
    cluster = running(wanted)
    old_ids = live_ids(cluster)
    return cluster.deregister(is_purge=True).register(wanted), old_ids


def live_ids(cluster):
    return {one.id for one in cluster.live()}


def cancel_the_purges_evaluation(cluster):
    purge = cluster.pending()[0]
    change = EvaluationChange(replace(purge, status="canceled"), purge.modify_index)
    cluster.accept(UpdateEvaluations(at_ns=cluster.now_ns, changes=(change,)))


def as_nomad_plans_it(cluster, monkeypatch, evaluations=None):
    """Plan the new job as an update of the purged one, as Nomad and 0.10.0 do."""
    with monkeypatch.context() as patch:
        patch.setattr(plan, "awaits_purge", lambda *_: False, raising=False)
        return cluster.evaluate(evaluations[-1]) if evaluations else cluster.rest()


@pytest.mark.parametrize("fields", [CANARY, STATELESS, STICKY, BATCH])
def test_the_purged_work_is_stopped_and_the_new_job_starts_afresh(fields):
    cluster, old_ids = raced(**fields)

    cluster.rest()

    assert not old_ids & live_ids(cluster)
    assert [one.previous_allocation for one in cluster.live()] == [""] * 4
    assert {one.status for one in cluster.state.deployments.values()} <= {"successful"}


def test_purged_work_is_stopped_although_the_purges_evaluation_was_cancelled():
    cluster, old_ids = raced(**CANARY)

    cancel_the_purges_evaluation(cluster)

    assert not old_ids & live_ids(cluster.rest())


def test_purged_work_that_takes_several_plans_to_stop_is_all_stopped(monkeypatch):
    monkeypatch.setattr(plan, "STOPS_MAX", 2)
    cluster, old_ids = raced(7, **CANARY)

    cluster.rest()

    assert not old_ids & live_ids(cluster)
    assert len(cluster.instances()) == 7


def test_a_node_that_is_closed_during_the_first_plan_keeps_no_purged_work():
    cluster, old_ids = raced(**CANARY)
    evaluation = cluster.pending()[0]
    scheduling = Scheduling(evaluation)
    command = cluster.plan(scheduling, evaluation)

    cluster.set_eligibility(1, "ineligible").propose(scheduling, command)

    assert not old_ids & live_ids(cluster.rest())


@pytest.mark.parametrize("fields", [STICKY, STICKY | CANARY])
def test_a_sticky_allocation_waits_for_the_end_of_the_purged_jobs_allocation(fields):
    cluster, (old_id,) = raced(1, **fields)

    (new,) = cluster.lead().live()

    assert (new.waits_for.alloc_id, new.waits_for.limit) == (old_id, None)
    assert cluster.rest().started() != []


def test_a_single_writer_waits_until_purged_work_on_a_silent_node_must_have_stopped():
    cluster, _ = raced(1, **FENCED, **CANARY)

    (new,) = cluster.lose(1).lead().live()

    assert new.waits_for.limit > 0


def test_a_system_job_still_replaces_the_purged_work_node_by_node():
    cluster, old_ids = raced(1, **SYSTEM)

    cluster.rest()

    assert {one.previous_allocation for one in cluster.live()} == old_ids


def test_a_dry_run_shows_the_stops_and_the_placements():
    cluster, _ = raced(**CANARY)

    found = finish(dry_run(cluster.state, cluster.job, cluster.index, cluster.now_ns))

    changes = found.changes["g"]
    assert (changes.stopped, changes.placed, changes.canaries) == (4, 4, 0)


@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize("deployment", ["unpromoted", "failed", "collected"])
def test_purged_work_that_a_deployment_has_taken_over_keeps_serving(
    deployment, is_restored, monkeypatch
):
    cluster, old_ids = raced(**CANARY)
    as_nomad_plans_it(cluster, monkeypatch)
    if deployment != "unpromoted":
        cluster.ask(FailDeployment)
        as_nomad_plans_it(cluster, monkeypatch).collect()
    if deployment == "collected":  # Nomad also removes that of the current version
        cluster.state.remove(State.deployments, cluster.deployment.id)
    for command in restoring(cluster.state) if is_restored else ():
        cluster.accept(command)

    cluster.ask(EvaluateJob)

    assert old_ids <= live_ids(cluster.add(roomy(4)).rest())


def test_purged_work_keeps_serving_after_the_failed_deployment_that_took_it_over_is_removed(
    monkeypatch,
):
    cluster, old_ids = raced(**CANARY)
    cancel_the_purges_evaluation(cluster)
    as_nomad_plans_it(cluster, monkeypatch).ask(FailDeployment)
    as_nomad_plans_it(cluster, monkeypatch)
    cluster.state.remove(State.deployments, cluster.deployment.id)

    cluster.ask(EvaluateJob)

    assert old_ids <= live_ids(cluster.rest())


def test_a_deployment_begun_before_the_purge_was_planned_replaces_purged_work_on_promotion(
    monkeypatch,
):
    cluster, old_ids = raced(**CANARY)
    as_nomad_plans_it(cluster, monkeypatch, cluster.pending())
    assert old_ids <= live_ids(cluster.rest())

    cluster.ask(PromoteDeployment, is_all=True)

    assert not old_ids & live_ids(cluster.rest())
    assert cluster.state.latest_deployment(JOB).status == "successful"


def test_one_evaluation_stops_the_purged_work_and_places_the_new():
    cluster, _ = raced(2, **BATCH)
    cancel_the_purges_evaluation(cluster)
    (evaluation,) = cluster.pending()

    cluster.evaluate(evaluation)

    assert [x.job_create_index for x in cluster.live()] == [
        cluster.job.create_index
    ] * 2


def test_the_new_jobs_own_work_is_not_taken_for_purged_work():
    cluster, _ = raced(1, **BATCH)
    evaluation = cluster.pending()[0]
    scheduling = Scheduling(evaluation)
    for _ in ("stop", "place"):
        cluster.propose(scheduling, cluster.plan(scheduling, evaluation))
    cluster.state.put(State.evaluations, evaluation)  # as if a third plan were to come

    assert len(cluster.live()) == 1
    assert not awaits_purge(cluster.state, cluster.job)


def test_awaits_purge_is_false_once_the_purges_evaluation_has_run(
    monkeypatch,
):
    cluster, _ = raced(1, **CANARY)
    as_nomad_plans_it(cluster, monkeypatch, cluster.pending()[:1])

    cluster.state.remove(State.deployments, cluster.deployment.id)

    assert not awaits_purge(cluster.state, cluster.job)


def test_purged_work_does_not_wait_for_its_turn_in_an_update():
    cluster, old_ids = raced(3, Update={"MaxParallel": 1})
    evaluation = cluster.pending()[0]

    command = cluster.plan(scheduling := Scheduling(evaluation), evaluation)
    cluster.propose(scheduling, command)

    assert {one.id for one in cluster.stopped()} == old_ids


def test_awaits_purge_is_false_for_a_system_job():
    cluster, _ = raced(1, **SYSTEM)

    assert not awaits_purge(cluster.state, cluster.job)


def test_a_deployment_keeps_purged_work_although_no_evaluation_has_ended(monkeypatch):
    cluster, _ = raced(1, **CANARY)
    (purge, _) = cluster.pending()
    as_nomad_plans_it(cluster, monkeypatch, [purge])

    cluster.state.put(State.evaluations, purge)  # as after a plan that was cut

    assert not awaits_purge(cluster.state, cluster.job)
