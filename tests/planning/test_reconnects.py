"""Tests that the allocations left over from a node's reconnect do not mislead later plans."""

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.allocation import DeploymentStatus
from nodestate.model.command import EvaluateJob, PromoteDeployment
from nodestate.planning import roster
from tests.planning.clusters import roomy
from tests.planning.doubting import (
    IN_PLACE,
    NEVER_TWO,
    PATIENT,
    STICKY,
    job,
    running,
    spread_over,
)
from tests.planning.rolling import home

CANARY = {"Update": {"Canary": 1, "MaxParallel": 1}}


@pytest.mark.sweep
@pytest.mark.parametrize("then", ["nothing", "canary", "loser is lost"])
def test_a_sticky_replacement_follows_the_kept_original_and_not_the_loser_of_a_reconnect(
    then,
):
    block = {**PATIENT["Disconnect"], "Reconcile": "keep_original"}
    fields = {"Disconnect": block, **STICKY, **CANARY}
    cluster = running(job(**fields), 2)
    (original,) = cluster.live()
    cluster.lose(1).rest().after(60).back(1).lead()
    if then == "loser is lost":
        cluster.purge(2).rest()
    else:
        cluster.rest().set_eligibility(2, "ineligible")
    if then == "canary":
        cluster.register(job(user="new", **fields)).rest()

    cluster.drain(1, -1).rest().set_eligibility(1, "eligible").rest()

    assert [one.previous_allocation for one in cluster.instances()] == [original.id]


def test_a_promotion_keeps_a_canary_that_has_reconnected():
    cluster = running(job(**CANARY), 1)
    cluster.register(job(user="a", **CANARY)).rest().ask(PromoteDeployment, is_all=True)
    cluster.rest().set_eligibility(1, "ineligible").add(roomy(2))
    (canary,) = cluster.register(job(user="b", **CANARY)).rest().canaries()
    cluster.lose(home(canary)).rest().back(home(canary)).rest()

    cluster.ask(PromoteDeployment, is_all=True)

    assert [one.id for one in cluster.rest().live()] == [canary.id]


def test_a_second_deployment_waits_only_for_outdated_instances():
    cluster = spread_over(1, 1, **PATIENT).set_eligibility(2, "eligible")
    cluster.lose(1).rest().after(60)
    cluster.register(replace(cluster.job, priority=60)).rest()
    first = cluster.deployment
    cluster.lose(2).rest().after(120)

    cluster.back(1).rest().back(2).rest()

    assert cluster.deployment.id != first.id
    assert cluster.deployment.status == "successful"


@pytest.mark.parametrize("roster_min", [0, 64], ids=["roster", "from scratch"])
@pytest.mark.parametrize("original", ["returns", "stays away", "is purged"])
def test_a_copy_that_wins_a_reconnect_joins_the_originals_deployment(
    original, roster_min, monkeypatch
):
    monkeypatch.setattr(roster, "ROSTER_ALLOCATIONS_MIN", roster_min)
    block = {**PATIENT["Disconnect"], "Reconcile": "keep_replacement"}
    cluster = running(job(Disconnect=block), 2).lose(1).rest().after(60)
    (copy,) = cluster.on(2)
    cluster.set_eligibility(1, "ineligible").set_eligibility(2, "ineligible")
    cluster.register(replace(cluster.job, priority=60)).rest().lose(2).after(120)
    # The original returns, and is updated in place by a second deployment of this version.
    second = cluster.back(1).lead().deployment
    assert second.is_active
    cluster.lose(1).lead()
    if original == "returns":
        cluster.back(1)
    elif original == "is purged":
        cluster.purge(1)

    cluster.back(2).rest()

    assert cluster.state.allocations[copy.id].deployment_id == second.id
    assert cluster.state.deployments[second.id].status == "successful"


def beside_a_stopped_twin(status="running", **twin_fields):
    """Instance 0 has a stopped twin in a second deployment, which lacks both live instances."""
    cluster = running(job(Count=2), 1)
    one = min(cluster.live(), key=lambda x: x.index)
    first = cluster.deployment
    second = replace(
        first, id="second", status=status, create_index=first.create_index + 1
    )
    twin = replace(
        one,
        **{"id": "twin", "deployment_id": second.id, **twin_fields},
        desired_status="stop",
        client_status="complete",
    )
    cluster.state.put(State.deployments, second)
    cluster.state.put(State.allocations, twin)
    return cluster


@pytest.mark.parametrize("roster_min", [0, 64], ids=["roster", "from scratch"])
@pytest.mark.parametrize(
    ("fields", "joining"),
    [
        ({}, 1),
        ({"status": "failed"}, 0),
        ({"deployment_id": ""}, 0),
        ({"deployment_status": DeploymentStatus(canary=True)}, 0),
    ],
)
def test_an_instance_joins_its_stopped_twins_deployment_unless_inactive_or_the_twin_is_a_canary(
    fields, joining, roster_min, monkeypatch
):
    monkeypatch.setattr(roster, "ROSTER_ALLOCATIONS_MIN", roster_min)
    cluster = beside_a_stopped_twin(**fields)
    before = cluster.live()
    cluster.rosters = roster.Rosters()

    cluster.ask(EvaluateJob)
    cluster.settle()

    assert len([one for one in cluster.live() if one not in before]) == joining


def test_an_unknown_instance_gets_no_update():
    fields = {"Disconnect": PATIENT["Disconnect"] | IN_PLACE["Disconnect"]}
    cluster = running(job(**fields), 2).lose(1).rest().after(60)

    cluster.register(job(user="new", **fields)).rest()

    assert [(x.job_version, x.is_unknown) for x in cluster.live()] == [(0, True)]


def test_a_promoted_canary_that_has_to_move_takes_over_from_a_failed_instance():
    cluster = running(job(**CANARY, **NEVER_TWO), 1)
    (old,) = cluster.live()
    cluster.register(job(user="new", **CANARY, **NEVER_TWO)).rest()
    (canary,) = cluster.canaries()
    cluster.ask(PromoteDeployment, is_all=True)
    cluster.add(roomy(2)).drain(1).mark(canary).fail(old)

    cluster.settle()

    assert [one.previous_allocation for one in cluster.live()] == [canary.id]
