"""Tests that the leader finds the order of records whose indexes a restore has capped.

`tests/cli/test_restored_indexes.py` compares whole stories in a short and a long log.
"""

from functools import partial

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.batch import Parameterized
from nodestate.model.command import DeregisterJob
from nodestate.model.job import JobType
from nodestate.model.node_rule import Repair, Step
from nodestate.model.versions import RESTORED_ORDER_VERSION
from nodestate.planning.demands import demand_of
from nodestate.planning.node_rules import step_command
from nodestate.planning.numbers import _rank_in_batch
from nodestate.planning.purges import awaits_purge
from nodestate.server.leader.broker import rank_of
from tests.build import allocation, set_version
from tests.fsm.ruling import plan_rule, put_rule, report
from tests.fsm.versions import around
from tests.planning.clusters import JOB
from tests.planning.moving import LONG, SHORT, Timed, restored
from tests.planning.rolling import service
from tests.planning.works import SECOND_NS, group, job

REPAIR = job(
    group(count=0), id="repair", type=JobType.BATCH, parameterized_job=Parameterized()
)
RULE = {"dispatch": Repair(job_id="repair"), "recover_after": 600 * SECOND_NS}


@pytest.fixture(params=[SHORT, LONG], ids=["short", "long"])
def log_length(request):
    return request.param


# Node rules


def due_steps(cluster):
    rule = cluster.state.node_rules["disk"]
    plan = plan_rule(cluster.state, rule, cluster.state.nodes.keys(), cluster.now_ns)
    return [
        step_command(cluster.state, rule, one, cluster.now_ns, cluster._seed())
        for one in plan.findings
        if one.step
    ]


def ruled():
    cluster = Timed().register(REPAIR)
    cluster.accept(put_rule(**RULE))
    return cluster


def closed_and_recovered(cluster):
    cluster.accept(report(cluster.key(0), False, at_ns=cluster.now_ns))
    cluster.accept(*due_steps(cluster))
    cluster.accept(report(cluster.key(0), True, at_ns=cluster.now_ns))
    return cluster


def is_repair_due(cluster):
    return [one.step for one in due_steps(cluster)] == [Step.DISPATCH]


def test_a_restored_rule_repairs_a_node_that_has_recovered_meanwhile(log_length):
    assert is_repair_due(closed_and_recovered(restored(ruled(), log_length)))


@around(RESTORED_ORDER_VERSION)
def test_a_repair_that_was_due_in_the_backup_is_still_due(log_length, version, is_new):
    cluster = closed_and_recovered(ruled())
    set_version(cluster.state, version)

    cluster = restored(cluster, log_length)

    assert is_repair_due(cluster) is (is_new or log_length == LONG)


@pytest.mark.parametrize("changed", ["rule", "job"])
def test_a_repair_is_not_due_if_its_rule_or_job_changed_after_the_node_recovered(
    log_length, changed
):
    cluster = closed_and_recovered(ruled())
    if changed == "rule":
        cluster.accept(put_rule(description="new", **RULE))
    else:
        cluster.register(replace(REPAIR, priority=70))

    assert not is_repair_due(cluster)
    assert not is_repair_due(restored(cluster, log_length))


def test_a_repair_is_still_due_after_a_second_restore(log_length):
    cluster = closed_and_recovered(restored(ruled(), SHORT))

    assert is_repair_due(restored(cluster, log_length))


def test_a_repair_is_still_due_after_a_restore_beside_another_rule_without_a_repair(
    log_length,
):
    cluster = closed_and_recovered(ruled())
    cluster.accept(put_rule("a"))
    (case,) = cluster.state.rule_cases.values()
    cluster.state.put(State.rule_cases, replace(case, rule="a"))

    assert is_repair_due(restored(cluster, log_length))


def test_a_rules_record_of_a_held_node_is_restored_although_the_repair_job_was_purged(
    log_length,
):
    cluster = closed_and_recovered(ruled())
    cluster.do(DeregisterJob, key=REPAIR.key, is_purge=True)

    assert len(restored(cluster, log_length).state.rule_cases) == 1


def test_a_restore_into_a_longer_log_leaves_rule_cases_unchanged():
    cluster = closed_and_recovered(ruled())

    assert restored(cluster, LONG).state.rule_cases == cluster.state.rule_cases


# Evaluations


def waiting_jobs(cluster, status):
    return [
        one.job_id
        for one in sorted(
            cluster.evaluations(status), key=partial(rank_of, cluster.state)
        )
    ]


def test_blocked_work_keeps_its_place_in_the_queue(log_length):
    cluster = Timed(cpu=1)
    for name in "cadb":
        cluster.register(job(group(count=1), id=name)).settle()

    cluster = restored(cluster, log_length).register(job(group(count=1), id="new"))

    assert waiting_jobs(cluster.settle(), "blocked") == [*"cadb", "new"]


def test_pending_evaluations_keep_their_order(log_length):
    cluster = Timed()
    for name in "cadbfe":
        cluster.register(job(group(count=1), id=name))

    assert waiting_jobs(restored(cluster, log_length), "pending") == [*"cadbfe"]


def test_blocked_work_shares_a_queue_with_work_of_its_size(log_length):
    cluster = restored(Timed(cpu=1).register(job(group(count=1))), log_length).settle()

    assert demand_of(cluster.state, *cluster.evaluations("blocked")) is not None


def test_the_work_of_a_purged_job_is_still_to_be_stopped(log_length):
    wanted = job(group(count=1))
    cluster = Timed().register(wanted).rest().deregister(is_purge=True).register(wanted)

    cluster = restored(cluster, log_length)

    assert awaits_purge(cluster.state, cluster.job)


# Allocations


def test_copies_of_batch_work_rank_by_their_result_and_then_by_their_time():
    ranked = [
        allocation("c", client_status="complete", create_time=3),
        allocation("b", client_status="running", create_time=1),
        allocation("a", client_status="running", create_time=2),
        allocation("d", client_status="failed", create_time=0),
    ]

    assert sorted(ranked[2:] + ranked[:2], key=_rank_in_batch) == ranked


# Deployments


@around(RESTORED_ORDER_VERSION)
def test_the_latest_deployment_of_a_version_is_the_newest(version, is_new):
    cluster = Timed().register(service(count=1)).rest()
    first = cluster.deployment
    second = replace(
        first, id="z", create_index=cluster.index, create_time=cluster.now_ns
    )
    cluster.state.put(State.deployments, second)
    set_version(cluster.state, version)

    latest = restored(cluster, SHORT).state.latest_deployment(JOB)

    assert latest.id == (second.id if is_new else first.id)
