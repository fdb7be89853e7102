"""Tests how node pools are created, when they can be deleted, and which jobs they take."""

import pytest

from nodestate.fsm.state import NODE_POOLS, NODES
from nodestate.model.command import ScaleJob
from nodestate.model.event import NodePoolDeleted, NodePoolUpserted, NodeRegisteredEvent
from nodestate.model.job import JobStatus, JobType
from nodestate.model.node import ALL_POOLS, BUILT_IN_POOLS, NodePool
from nodestate.model.outcome import NOT_YET, RefusalCode, Refused
from nodestate.model.versions import DELETED_POOLS_VERSION
from tests.build import group, job
from tests.fsm.entries import N1, N2, SEED, START_NS, Log, purge, register, registration
from tests.fsm.pooling import delete_pools, put_pools
from tests.fsm.versions import around
from tests.fsm.work import (
    ROOM,
    WEB,
    WorkLog,
    evaluate_job,
    placement,
    register_job,
    report,
    reported,
    stop_job,
)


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
        NodeRegisteredEvent,
        NodePoolUpserted,
        NodeRegisteredEvent,
    ]
    assert (NODE_POOLS, "gpu") in applied.keys
    assert log.state.indexes[NODE_POOLS] == log.state.indexes[NODES] == log.index


def test_registering_a_node_leaves_its_existing_pool_unchanged(log):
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


def test_a_pool_with_a_node_cannot_be_deleted(log):
    log.accept(register(registration(N1, node_pool="gpu")))
    log.accept(put_pools("empty"))

    refused = log.refuse(delete_pools("empty", "gpu"))

    assert refused.code is RefusalCode.CONFLICT
    assert refused.reason == 'node pool "gpu" has nodes in it'


def test_a_pool_cannot_be_deleted_until_its_jobs_are_dead(log):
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


# A dead job outlives its pool.

NO_POOL = 'job "web" is in nonexistent node pool "gpu"'


def scale(count):
    return ScaleJob(at_ns=START_NS, key=WEB, group="g", count=count, seed=SEED)


def without_pool(version=DELETED_POOLS_VERSION, *, count=0, stop=False):
    """Return a log with a dead job whose pool has been deleted."""
    sent = job("web", group(count=count), node_pool="gpu", stop=stop)
    log = WorkLog(put_pools("gpu"), register_job(sent), version=version)
    log.end()
    log.accept(delete_pools("gpu"))
    return log


@around(DELETED_POOLS_VERSION)
def test_a_job_is_not_scaled_up_in_a_deleted_pool(version, is_new):
    log = without_pool(version)

    outcome = log.apply(scale(2)).outcome

    assert (outcome == Refused(RefusalCode.INVALID, NO_POOL)) is is_new
    assert log.job().status is (JobStatus.DEAD if is_new else JobStatus.PENDING)


def test_a_job_is_scaled_up_once_its_pool_is_back():
    log = without_pool()

    log.accept(put_pools("gpu"))

    log.accept(scale(2))


@pytest.mark.parametrize(("count", "stop"), [(0, False), (None, False), (2, True)])
def test_a_scaling_that_starts_nothing_needs_no_pool(count, stop):
    without_pool(stop=stop).accept(scale(count))


def test_a_stopped_job_is_not_started_in_a_deleted_pool():
    log = without_pool(count=2, stop=True)

    assert log.refuse(in_pool("gpu")).reason == NO_POOL


@around(DELETED_POOLS_VERSION)
def test_failed_work_is_not_forced_to_run_again_in_a_deleted_pool(version, is_new):
    log = WorkLog(
        put_pools("gpu"),
        register(registration(N1, node_pool="gpu", node_resources=ROOM)),
        in_pool("gpu", type=JobType.BATCH),
        version=version,
    )
    log.place(placement("a-1"))
    log.accept(report(reported("a-1", "failed")))
    log.accept(purge(N1))
    while log.job().status is not JobStatus.DEAD:
        log.end()
    log.accept(delete_pools("gpu"))

    outcome = log.apply(evaluate_job(is_forced=True)).outcome

    assert (outcome == Refused(RefusalCode.INVALID, NO_POOL)) is is_new
    log.accept(evaluate_job())


def test_a_forced_evaluation_without_failed_work_needs_no_pool():
    without_pool(count=2).accept(evaluate_job(is_forced=True))
