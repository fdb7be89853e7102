"""Tests that the health of a service instance follows its checks, its allocation and its node."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.jobspec.features import CONSUL_SERVICES, FEATURES
from nodestate.model.node import NodeStatus
from tests.build import SECOND_NS
from tests.fsm.entries import N1, miss, register, registration, status
from tests.fsm.pooling import raise_version
from tests.fsm.test_services import FIRST, placed
from tests.fsm.work import evaluate_job, stop, update_services


def checked(check_status, **fields):
    return update_services(replace(FIRST, check_status=check_status, **fields))


def health(log):
    stored = log.state.services[FIRST.id]
    return stored.health, stored.is_healthy


def test_only_a_change_of_health_is_written():
    log = placed()

    assert log.followed(checked("pending")) == ["service.registered"]
    assert health(log) == ("pending", False)
    for reported in "passing", "warning", "passing", "critical":
        assert log.followed(checked(reported)) == ["service.health_changed"]
        assert health(log) == (reported, reported == "passing")
        assert log.followed(checked(reported)) == []
    assert log.followed(checked("passing", port=1)) == ["service.registered"]


@pytest.mark.parametrize("before", ["passing", "critical", UNSET])
def test_an_agent_without_results_changes_no_health(before):
    log = placed()
    log.accept(checked(before))

    assert log.followed(checked("pending")) == []


def test_an_instance_without_a_report_is_healthy_whatever_its_agent_claims():
    log = placed()
    log.accept(checked("", health="critical", provider="nomad", meta={}))

    assert health(log) == (UNSET, True)
    assert log.followed(update_services(FIRST)) == []


@pytest.mark.parametrize(
    ("reported", "after"), [("passing", ("stopping", False)), (UNSET, (UNSET, True))]
)
def test_the_entry_that_stops_an_allocation_ends_its_reported_health(reported, after):
    log = placed()
    log.accept(checked(reported))
    log.accept(evaluate_job())

    log.carry_out(stop("a-1"))
    log.accept(checked(reported))

    assert health(log) == after


@pytest.mark.parametrize("back", [status(NodeStatus.READY), register()])
@pytest.mark.parametrize("reported", ["passing", "critical", UNSET])
def test_no_instance_is_healthy_while_its_node_is_disconnected(reported, back):
    log = placed(max_client_disconnect=60 * SECOND_NS)
    log.accept(checked(reported))

    log.accept(miss(N1))
    assert health(log) == ("disconnected", False)
    assert log.followed(checked(reported)) == []
    log.accept(back)

    assert health(log) == (reported, reported != "critical")


@pytest.mark.parametrize(
    ("back", "after"),
    [
        (status(NodeStatus.INITIALIZING), "disconnected"),
        (register(registration(status=NodeStatus.INITIALIZING)), "passing"),
    ],
)
def test_an_initializing_node_gets_its_health_back_only_by_a_registration(back, after):
    """Released servers apply these entries so, and all replicas must agree."""
    log = placed(7, max_client_disconnect=60 * SECOND_NS)
    log.accept(checked("passing"))
    log.accept(miss(N1))

    log.accept(back)

    assert log.state.services[FIRST.id].health == after


def test_an_older_state_keeps_no_health():
    log = placed(6, max_client_disconnect=60 * SECOND_NS)
    log.accept(update_services(FIRST))

    assert log.followed(checked("critical", meta={"a": "b"}, provider="consul")) == []
    assert "service.health_changed" not in log.followed(miss(N1))


def test_the_upgrade_asks_only_agents_with_health_support_to_report_again():
    log = placed(6)
    log.accept(register(registration(N1, attributes={FEATURES: CONSUL_SERVICES})))

    index = log.accept(raise_version(7)).index

    assert log.alloc("a-2").alloc_modify_index < index
    assert log.alloc("a-1").alloc_modify_index == index
