"""Tests how the state machine registers and removes service instances."""

import pytest
from msgspec.structs import replace

from nodestate.fsm.keys import service_key
from nodestate.fsm.services import OTHER_NODE
from nodestate.model.command import DeleteService, SeenNode
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import RefusalCode
from nodestate.model.service import INSTANCES_PER_ALLOCATION_MAX
from nodestate.model.versions import LATEST_VERSION
from tests.build import SECOND_NS, group, id_of, job
from tests.fsm.entries import (
    N1,
    N2,
    OTHER_SECRET,
    START_NS,
    miss,
    purge,
    register,
    registration,
    status,
)
from tests.fsm.pooling import raise_version
from tests.fsm.work import (
    WorkLog,
    collect,
    evaluate_job,
    instance,
    placement,
    register_job,
    report,
    reported,
    stop,
    update_services,
)

SERVICES = [{"Name": "http", "Provider": "nomad"}]
FIRST, SECOND = instance("a-1"), instance("a-2")


def placed(version=LATEST_VERSION, services=SERVICES, **fields):
    offering = job("web", group(services=services, **fields))
    log = WorkLog(register_job(offering), version=version)
    log.place(placement("a-1", N1), placement("a-2", N2))
    log.accept(report(reported("a-1")))
    return log


def registered(**fields):
    log = placed(**fields)
    log.accept(update_services(FIRST))
    log.accept(update_services(SECOND, node_key=N2))
    return log


def test_an_instance_takes_namespace_job_node_and_datacenter_from_its_allocation():
    log = placed()
    lying = replace(FIRST, namespace="x", job_id="x", node_id="x", datacenter="x")

    index = log.accept(update_services(lying)).index

    assert log.state.services[FIRST.id] == replace(
        FIRST,
        job_id="web",
        node_id=id_of(1),
        datacenter="dc1",
        create_index=index,
        modify_index=index,
    )


def test_a_change_keeps_the_create_index_and_a_repeat_writes_nothing():
    log = registered()
    created = log.state.services[FIRST.id].create_index
    tagged = update_services(replace(FIRST, tags=("new",)))

    index = log.accept(tagged).index

    stored = log.state.services[FIRST.id]
    assert (stored.create_index, stored.modify_index) == (created, index)
    assert log.followed(tagged) == []


def test_an_id_that_moves_to_another_service_wakes_the_readers_of_both():
    keys = registered().apply(update_services(replace(FIRST, service_name="b"))).keys

    assert {service_key("default", "http"), service_key("default", "b")} <= set(keys)


def test_a_node_writes_only_for_its_own_allocations():
    log = registered()

    for command in (
        update_services(instance("a-1", "more"), instance("a-2", "more")),
        update_services(removed=[SECOND]),
        update_services(replace(SECOND, alloc_id="a-1")),
    ):
        assert log.refuse(command) == OTHER_NODE
    wrong = update_services(FIRST, secret=OTHER_SECRET)
    assert log.refuse(wrong).code is RefusalCode.FORBIDDEN


def test_a_late_call_of_an_agent_is_skipped_and_not_refused():
    log = placed()
    log.accept(evaluate_job())
    log.carry_out(stop("a-1"))

    late = update_services(FIRST, instance("gone"), removed=[instance("a-1", "x")])

    assert log.followed(late) == []


@pytest.mark.slow
def test_an_allocation_has_a_limited_number_of_instances():
    log = registered()
    many = [instance("a-1", f"s{n}") for n in range(INSTANCES_PER_ALLOCATION_MAX)]

    log.accept(update_services(*many))

    count = log.state.services_by_allocation.count("a-1")
    assert count == INSTANCES_PER_ALLOCATION_MAX


@pytest.mark.parametrize(
    "command",
    [
        update_services(removed=[FIRST]),
        DeleteService(at_ns=START_NS, namespace="default", id=FIRST.id),
        report(reported("a-1", "complete")),
        report(reported("a-1", "failed")),
        miss(N1),
        status(NodeStatus.DOWN),
        register(registration(N1, status=NodeStatus.DOWN)),
        purge(N1),
    ],
    ids=lambda command: type(command).__name__,
)
def test_an_instance_is_removed_on_deletion_or_when_its_allocation_or_node_ends(
    command,
):
    log = registered()

    assert log.followed(command).count("service.deregistered") == 1
    assert list(log.state.services) == [SECOND.id]


def test_an_instance_is_deleted_only_in_its_namespace():
    command = DeleteService(at_ns=START_NS, namespace="other", id=FIRST.id)

    assert registered().refuse(command).code is RefusalCode.NOT_FOUND


@pytest.mark.parametrize("is_node_collected", [False, True])
def test_gc_removes_an_instance_that_a_down_node_registered(is_node_collected):
    log = placed()
    log.accept(miss(N1))
    log.accept(update_services(FIRST))
    log.carry_out(stop("a-1"))
    assert FIRST.id in log.state.services
    seen = SeenNode(N1, log.node().modify_index)

    log.accept(collect(nodes=(seen,)) if is_node_collected else collect("a-1"))

    assert not log.state.services


def test_a_disconnected_node_keeps_its_instances_until_their_allocations_are_lost():
    log = registered(max_client_disconnect=60 * SECOND_NS)

    log.accept(miss(N1))
    assert log.node().status is NodeStatus.DISCONNECTED
    assert FIRST.id in log.state.services

    log.carry_out(stop("a-1", is_lost=True))
    assert FIRST.id not in log.state.services


@pytest.mark.parametrize("back", [status(NodeStatus.READY), register()])
@pytest.mark.parametrize("services", [SERVICES, None])
def test_a_node_back_before_its_work_is_lost_is_asked_to_register_its_services_again(
    back, services
):
    log = registered(services=services)
    log.accept(miss(N1))

    index = log.accept(back).index

    assert (log.alloc("a-1").alloc_modify_index == index) is bool(services)


@pytest.mark.parametrize("word", [NodeStatus.READY, NodeStatus.DOWN])
def test_a_registration_with_an_unchanged_status_updates_no_allocation(word):
    log = registered()
    log.accept(status(word))

    tags = log.followed(register(registration(status=word)))

    assert "allocation.updated" not in tags


def test_services_that_ran_before_the_upgrade_are_registered_after_it():
    log = placed(version=4)
    log.accept(report(reported("a-2", "failed"), node_key=N2))
    assert log.followed(update_services(FIRST)) == []
    log.accept(miss(N1))
    assert "allocation.updated" not in log.followed(status(NodeStatus.READY))

    index = log.accept(raise_version()).index

    assert log.alloc("a-1").alloc_modify_index == index
    assert log.alloc("a-2").alloc_modify_index < index


@pytest.mark.parametrize("back_as", [NodeStatus.READY, NodeStatus.INITIALIZING])
@pytest.mark.parametrize("version", [5, 6])
def test_a_purged_node_that_returns_is_asked_to_register_its_services_again(
    back_as, version
):
    log = registered(version=version)
    log.accept(purge(N1))

    index = log.accept(register(registration(N1, status=back_as))).index

    assert (log.alloc("a-1").alloc_modify_index == index) is (version == 6)


def test_a_replacing_report_removes_the_allocations_unlisted_instances():
    log = registered(version=6)
    log.accept(update_services(instance("a-1", "admin")))

    log.accept(replace(update_services(FIRST), replaced_ids=("a-1", "gone")))
    assert log.state.services.keys() == {FIRST.id, SECOND.id}

    log.accept(replace(update_services(), replaced_ids=("a-1",)))
    assert log.state.services.keys() == {SECOND.id}
    assert log.refuse(replace(update_services(), replaced_ids=("a-2",))) == OTHER_NODE
