"""Tests that service instances on a node that no server hears have the health `unreachable`."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.model.command import (
    ConditionReport,
    EndDoubt,
    SetConditions,
    SuspectNodes,
)
from nodestate.model.conditions import SERVERS_SOURCE, UNREACHABLE
from nodestate.model.node import NodeStatus
from nodestate.model.versions import LIVENESS_VERSION
from tests.build import SECOND_NS
from tests.fsm.entries import N1, N2, SEED, START_NS, miss, register, status
from tests.fsm.test_service_health import checked, health
from tests.fsm.test_services import FIRST, SECOND, placed, registered
from tests.fsm.work import evaluate_job, stop

SUSPECT = SuspectNodes(at_ns=START_NS, keys=(N1,), seed=SEED)
HEARD = SuspectNodes(at_ns=START_NS, keys=(), heard=(N1,), seed=SEED)
DOUBT = replace(miss(N1), doubt_ns=600 * SECOND_NS)


@pytest.mark.parametrize(
    ("reported", "suspected"),
    [
        ("passing", "unreachable"),
        (UNSET, "unreachable"),
        ("critical", "critical"),
        ("pending", "pending"),
    ],
)
def test_a_healthy_instance_is_unreachable_until_its_node_is_heard(reported, suspected):
    log = placed()
    log.accept(checked(reported))

    log.accept(SUSPECT)
    assert health(log) == (suspected, False)
    assert log.followed(checked(reported)) == []
    log.accept(HEARD)

    assert log.state.services[FIRST.id].health == reported


def test_the_instances_of_other_nodes_stay_healthy():
    log = registered()

    log.accept(replace(SUSPECT, heard=(N2,)))

    assert log.state.services[SECOND.id].is_healthy


def test_an_instance_that_is_stopped_on_a_suspected_node_is_stopping():
    log = placed()
    log.accept(checked("passing"))
    log.accept(SUSPECT)
    log.accept(evaluate_job())

    log.carry_out(stop("a-1"))

    assert health(log) == ("stopping", False)


@pytest.mark.parametrize("is_suspected", [False, True])
@pytest.mark.parametrize("block", [{}, {"max_client_disconnect": 60 * SECOND_NS}])
@pytest.mark.parametrize(
    ("reported", "doubted"), [("passing", "unreachable"), ("critical", "disconnected")]
)
def test_instances_are_unreachable_for_as_long_as_the_network_is_doubted(
    reported, doubted, block, is_suspected
):
    log = placed(**block)
    log.accept(checked(reported))
    if is_suspected:
        log.accept(SUSPECT)

    log.accept(DOUBT)
    assert health(log) == (doubted, False)

    log.accept(EndDoubt(at_ns=START_NS, keys=(N1,), seed=SEED))
    assert health(log) == ("disconnected", False)


@pytest.mark.parametrize(
    "back", [status(NodeStatus.READY), status(NodeStatus.INITIALIZING), register()]
)
@pytest.mark.parametrize("first", [[], [SUSPECT]])
def test_a_doubted_node_that_returns_has_its_health_back(first, back):
    log = placed()
    for command in checked("passing"), *first, DOUBT, back:
        log.accept(command)

    assert health(log) == ("passing", True)


@pytest.mark.parametrize("version", [LIVENESS_VERSION - 1, LIVENESS_VERSION])
def test_in_an_older_state_the_condition_changes_no_health(version):
    log = placed(version)
    log.accept(checked("passing"))
    report = ConditionReport(UNREACHABLE, healthy=False, source=SERVERS_SOURCE)

    log.accept(SetConditions(at_ns=START_NS, key=N1, reports=(report,)))
    log.accept(checked("passing", port=1))

    assert log.state.services[FIRST.id].is_healthy == (version < LIVENESS_VERSION)
