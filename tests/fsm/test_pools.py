"""Tests how node pools are created, when they can be deleted, and which jobs they take."""

import pytest

from nodestate.fsm.state import NODE_POOLS, NODES
from nodestate.model.event import NodePoolDeleted, NodePoolUpserted, NodeRegistered
from nodestate.model.job import JobType
from nodestate.model.node import ALL_POOLS, BUILT_IN_POOLS, NodePool
from nodestate.model.outcome import NOT_YET, RefusalCode
from tests.build import job
from tests.fsm.entries import N1, N2, Log, purge, register, registration
from tests.fsm.pooling import delete_pools, put_pools
from tests.fsm.work import WEB, register_job, stop_job


@pytest.fixture
def log():
    return Log()


def pool_names(log):
    return [pool.name for pool in log.state.all_node_pools()]


def in_pool(pool, **fields):
    return register_job(job("web", node_pool=pool, **fields))


def test_the_built_in_pools_exist_without_being_stored():
    log = Log()

    assert pool_names(log) == ["all", "default"]
    assert log.state.node_pool(ALL_POOLS) == BUILT_IN_POOLS[ALL_POOLS]
    assert log.state.node_pools == {}


def test_a_pool_keeps_the_index_it_was_created_at(log):
    created = log.accept(put_pools("gpu", description="first", meta={}))
    written = log.accept(put_pools("gpu", description="then", meta={"a": "1"}))

    assert log.state.node_pool("gpu") == NodePool(
        name="gpu",
        description="then",
        meta={"a": "1"},
        create_index=created.index,
        modify_index=written.index,
    )
    assert log.state.indexes[NODE_POOLS] == written.index


@pytest.mark.parametrize("name", ["all", "default"])
def test_a_built_in_pool_cannot_be_modified_or_deleted(log, name):
    written = log.refuse(put_pools("new", name))
    deleted = log.refuse(delete_pools(name))

    assert written.code is deleted.code is RefusalCode.INVALID
    assert written.reason == f'modifying node pool "{name}" is not allowed'
    assert deleted.reason == f'deleting node pool "{name}" is not allowed'


def test_registering_the_first_node_of_a_pool_creates_the_pool(log):
    applied = log.apply(
        register(registration(N1, node_pool="gpu"), registration(N2, node_pool="gpu"))
    )

    assert [type(event) for event in applied.events] == [
        NodeRegistered,
        NodePoolUpserted,
        NodeRegistered,
    ]
    assert (NODE_POOLS, "gpu") in applied.keys
    assert log.state.indexes[NODE_POOLS] == log.state.indexes[NODES] == log.index


def test_a_node_in_a_known_pool_does_not_touch_it(log):
    log.accept(put_pools("gpu", description="kept"))
    index = log.index

    log.accept(register(registration(N1, node_pool="gpu"), registration(N2)))

    assert log.state.indexes[NODE_POOLS] == index
    assert log.state.node_pools["gpu"].description == "kept"


def test_a_pool_outlives_its_last_node(log):
    log.accept(register(registration(N1, node_pool="gpu")))
    log.accept(purge(N1))

    assert pool_names(log) == ["all", "default", "gpu"]
    applied = log.apply(delete_pools("gpu"))

    assert [type(event) for event in applied.events] == [NodePoolDeleted]
    assert pool_names(log) == ["all", "default"]


def test_a_pool_with_a_node_in_it_stays(log):
    log.accept(register(registration(N1, node_pool="gpu")))
    log.accept(put_pools("empty"))

    refused = log.refuse(delete_pools("empty", "gpu"))

    assert refused.code is RefusalCode.CONFLICT
    assert refused.reason == 'node pool "gpu" has nodes in it'


def test_a_pool_stays_as_long_as_a_job_in_it_is_not_dead(log):
    log.accept(put_pools("gpu"))
    log.accept(in_pool("gpu", type=JobType.SYSTEM))

    refused = log.refuse(delete_pools("gpu"))
    log.accept(stop_job())
    log.accept(delete_pools("gpu"))

    assert refused.reason == 'node pool "gpu" has non-terminal jobs in it'


def test_a_pool_that_is_not_there_cannot_be_deleted(log):
    assert log.refuse(delete_pools("gpu")).code is RefusalCode.NOT_FOUND


def test_a_job_in_a_nonexistent_pool_is_refused(log):
    refused = log.refuse(in_pool("moon"))
    log.accept(in_pool("default"))

    assert refused.code is RefusalCode.INVALID
    assert refused.reason == 'job "web" is in nonexistent node pool "moon"'
    assert log.state.jobs[WEB].node_pool == "default"


def test_in_state_version_0_no_pool_is_created_and_jobs_use_the_all_pool():
    log = Log(register(registration(N1, node_pool="gpu")), in_pool("moon"), version=0)

    refused = log.refuse(put_pools("gpu"))

    assert refused.reason == NOT_YET
    assert pool_names(log) == ["all", "default"]
    assert log.state.jobs[WEB].node_pool == ALL_POOLS
