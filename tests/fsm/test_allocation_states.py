"""Tests that the rules on an allocation's state decide as in release 0.5.0, for every input.

Logs of that release are replayed for ever, so the copies of its rules here must not change.
"""

from itertools import product

import pytest
from msgspec import UNSET

from nodestate.fsm.allocations import is_expendable
from nodestate.fsm.availability import (
    first_verdict,
    health_to_remember,
    is_available,
    is_failed_or_judged_unhealthy,
    is_serving,
)
from nodestate.model.allocation import (
    _STILL_WANTED,
    CLIENT_STATUSES,
    NOT_WORKING,
    UNKNOWN,
    Allocation,
    DeploymentStatus,
    Health,
    StopReason,
    present_health,
)
from nodestate.model.node import NodeStatus
from nodestate.planning.reconciled import lost_stop, stop
from tests.build import node

# Health, as released


def checks_of(one):
    status = None if one.client_status == "failed" else one.deployment_status
    return (status.checks or "") if status else ""


def health_of(one):
    return None if one.deployment_status is None else one.deployment_status.healthy


def health_now(one):
    checks = checks_of(one)
    return checks == "passing" if checks else health_of(one)


def is_ailing(one):
    return checks_of(one) in ("failing", "recovering")


def is_broken(one):
    return one.client_status == "failed" or health_of(one) is False


def is_hopeless(one):
    return is_broken(one) and not checks_of(one)


def is_sick(one):
    return is_hopeless(one) or checks_of(one) == "failing"


def every_allocation():
    """Return an allocation for each combination of the fields that health depends on."""
    verdicts = (None, True, False)
    standings = (UNSET, "", "failing", "recovering", "passing", "of a later release")
    statuses = [
        DeploymentStatus(healthy=verdict, checks=standing)
        for verdict, standing in product(verdicts, standings)
    ]
    return [
        Allocation(
            client_status=client_status,
            deployment_status=status,
            was_healthy=was_healthy,
        )
        for client_status, status, was_healthy in product(
            (*CLIENT_STATUSES, UNKNOWN), (None, *statuses), (UNSET, True, False)
        )
    ]


class ReadyNodes:
    def node(self, _key):
        return node(status=NodeStatus.READY)

    def is_suspected(self, _key):
        return False


def test_the_sample_allocations_cover_every_health_value():
    assert set(map(present_health, every_allocation())) == set(Health)


def test_health_values_agree_with_the_last_releases_health_functions():
    for one in every_allocation():
        health = present_health(one)

        assert (health is Health.FAILING) == (checks_of(one) == "failing"), one
        assert (health is Health.RECOVERING) == (checks_of(one) == "recovering"), one
        assert (health in (Health.FAILING, Health.RECOVERING)) == is_ailing(one), one
        assert (health in (Health.NEVER_HEALTHY, Health.TASKS_FAILED)) == is_hopeless(
            one
        ), one
        assert (health in NOT_WORKING) == is_sick(one), one
        # The released function gave the first verdict of a failed allocation. Only
        # `health_to_remember` depends on that.
        if health is not Health.TASKS_FAILED:
            assert (health is Health.HEALTHY) == (health_now(one) is True), one
            assert (health is Health.UNJUDGED) == (health_now(one) is None), one


def test_the_rules_on_health_decide_as_released():
    view = ReadyNodes()
    for one in every_allocation():
        is_running = one.client_status == "running"
        remembered = one.was_healthy if health_now(one) is None else health_now(one)

        assert first_verdict(one) is health_of(one), one
        assert is_failed_or_judged_unhealthy(one) is is_broken(one), one
        assert is_expendable(one) is is_hopeless(one), one
        assert health_to_remember(one) is remembered, one
        assert is_available(view, one) is (is_running and health_now(one) is True), one
        assert is_serving(view, one) is (is_running and remembered is True), one


# Reasons for a stop, as released

MIGRATING = "alloc is being migrated"
NODE_DOWN = "alloc is lost since its node is down"
NODE_TAINTED = "alloc not needed as node is tainted"
DRAIN_CANCELLED = "alloc not needed as the drain was cancelled"
TEXTS = {
    "",
    MIGRATING,
    NODE_DOWN,
    NODE_TAINTED,
    DRAIN_CANCELLED,
    "alloc not needed due to job update",
    "alloc is being updated due to job update",
    "alloc was rescheduled because it failed",
    "alloc not needed as its predecessor has finished the work",
    "alloc not needed due to disconnected client reconnect",
    "alloc is lost since its node's agent comes from another cluster",
    "alloc not needed as the hold of its node rule has ended",
}


def test_stop_reasons_keep_their_released_texts_and_each_has_a_still_wanted_row():
    assert set(StopReason) == TEXTS
    assert set(_STILL_WANTED) == set(StopReason)


@pytest.mark.parametrize("text", [*sorted(TEXTS), "a text of Nomad"])
def test_each_stop_reason_leaves_the_same_work_wanted_as_in_the_last_release(text):
    ended = Allocation(desired_description=text)
    replaced = Allocation(desired_description=text, next_allocation="a2")

    assert ended.is_instance_wanted is (
        text in ("", NODE_DOWN, DRAIN_CANCELLED, MIGRATING)
    )
    assert ended.is_work_wanted is (text in (MIGRATING, NODE_DOWN, NODE_TAINTED))
    assert ended.is_unreplaced is (text in (MIGRATING, NODE_DOWN))
    assert not replaced.is_unreplaced


@pytest.mark.parametrize("make", [stop, lost_stop])
def test_a_stop_holds_the_plain_text_of_its_reason(make):
    description = make(Allocation(), StopReason.MIGRATING).description

    assert (type(description), description) == (str, MIGRATING)
