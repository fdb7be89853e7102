"""Tests whole scenarios of drains and failures, from beginning to end."""

import pytest
from msgspec.structs import replace

from nodestate.model.command import MarkAllocations
from nodestate.model.job import (
    Constraint,
    EphemeralDisk,
    JobKey,
    JobType,
    MigrateStrategy,
    ReschedulePolicy,
)
from nodestate.model.node import NodeStatus
from nodestate.planning.drains import plan_drains
from tests.planning.clusters import JOB, Cluster, roomy
from tests.planning.works import SECOND_NS, group, job
from tests.steps import finish

MESSAGES = ["Node registered", "Node drain strategy set", "Node drain complete"]


def key(id_):
    return JobKey(("default", id_))


def with_jobs(*kinds, count=2, is_pair=True):
    """All work on node 1; node 2 is empty and open, if there is one."""
    cluster = Cluster().add(roomy(1))
    for kind in kinds:
        cluster.register(of_kind(kind, count))
    cluster.settle().obey()
    if is_pair:
        cluster.add(roomy(2))
    return cluster


def of_kind(kind, count):
    is_service = kind is JobType.SERVICE
    made = group(
        count=1 if kind is JobType.SYSTEM else count,
        migrate=MigrateStrategy(max_parallel=1) if is_service else None,
    )
    return job(made, id=str(kind), name=str(kind), kind=kind)


def live(cluster, kind, number):
    return sum(
        one.node_name == f"node-{number}" for one in cluster.live(key(str(kind)))
    )


def messages(cluster, number=1):
    return [event.message for event in cluster.state.nodes[cluster.key(number)].events]


def details(cluster, number=1):
    return cluster.state.nodes[cluster.key(number)].events[-1].details


SERVICE, BATCH, SYSTEM = JobType.SERVICE, JobType.BATCH, JobType.SYSTEM


def test_a_drain_moves_a_service_to_the_other_node():
    cluster = with_jobs(SERVICE)

    cluster.drain(1, 600).rest()

    assert (live(cluster, SERVICE, 1), live(cluster, SERVICE, 2)) == (0, 2)
    assert messages(cluster) == MESSAGES
    assert details(cluster) is None
    node = cluster.state.nodes[cluster.key(1)]
    assert node.scheduling_eligibility == "ineligible"
    assert node.drain_strategy is None


def test_a_service_without_another_node_is_stopped_at_the_drain_deadline():
    cluster = with_jobs(SERVICE, is_pair=False).drain(1, 1)
    cluster.settle().move()
    cluster.now_ns += SECOND_NS

    cluster.rest()

    assert messages(cluster) == MESSAGES
    assert details(cluster) == {"deadline_reached": "true"}
    assert len(cluster.evaluations("blocked")) == 1
    assert cluster.live(key("service")) == []


@pytest.mark.parametrize("deadline_s", [-1, 0, 60])
def test_the_drain_of_an_empty_node_completes(deadline_s):
    cluster = Cluster().add(roomy(1)).drain(1, deadline_s).rest()

    assert messages(cluster) == MESSAGES
    assert details(cluster) is None


def test_batch_work_moves_at_the_deadline():
    cluster = with_jobs(SERVICE, BATCH, SYSTEM).drain(1, 2).rest()
    assert live(cluster, SERVICE, 1) == 0
    assert (live(cluster, BATCH, 1), live(cluster, SYSTEM, 1)) == (2, 1)
    cluster.now_ns += 2 * SECOND_NS

    cluster.rest()

    assert cluster.on(1) == [one for one in cluster.on(1) if one.is_client_terminal]
    kinds = [live(cluster, kind, 2) for kind in (SERVICE, BATCH, SYSTEM)]
    assert kinds == [2, 2, 1]
    assert details(cluster) == {"deadline_reached": "true"}


def test_batch_work_that_ends_by_itself_is_not_run_again():
    cluster = with_jobs(SERVICE, BATCH, SYSTEM).drain(1, 0).rest()
    assert cluster.state.nodes[cluster.key(1)].is_draining
    cluster.report(*cluster.live(key("batch")), client_status="complete")

    cluster.rest()

    kinds = [live(cluster, kind, 2) for kind in (SERVICE, BATCH, SYSTEM)]
    assert kinds == [2, 0, 1]
    assert live(cluster, SYSTEM, 1) == 0
    assert details(cluster) is None


def test_allocations_of_a_purged_or_down_node_hold_up_no_drain():
    cluster = with_jobs(SERVICE, count=4)
    cluster.add(roomy(3)).purge(2).drain(1).rest()
    cluster.add(roomy(2))
    cluster.set_status(3, NodeStatus.DOWN).drain(3).rest()

    assert not cluster.state.nodes[cluster.key(3)].is_draining
    assert live(cluster, SERVICE, 2) == 4


def test_a_drain_may_be_forced_later():
    cluster = with_jobs(BATCH).drain(1, 0).rest()

    cluster.drain(1, -1).rest()

    assert messages(cluster) == [
        *MESSAGES[:2],
        "Node drain strategy updated",
        MESSAGES[2],
    ]
    assert details(cluster) == {"deadline_reached": "true"}
    assert live(cluster, BATCH, 2) == 2


def test_jobs_of_one_name_in_two_namespaces_both_move():
    cluster = Cluster().add(roomy(1))
    for namespace in ("default", "other"):
        cluster.register(replace(of_kind(SERVICE, 2), namespace=namespace))
    cluster.settle().obey().add(roomy(2)).drain(1).rest()

    for namespace in ("default", "other"):
        moved = cluster.live(JobKey((namespace, "service")))
        assert [one.node_name for one in moved] == ["node-2", "node-2"]


def test_a_drain_without_a_deadline_completes_once_its_purged_jobs_work_has_stopped():
    cluster = with_jobs(SERVICE).drain(1, 0).settle()
    cluster.deregister(key("service"), is_purge=True).settle().move()
    assert cluster.state.nodes[cluster.key(1)].is_draining

    cluster.rest()

    assert not cluster.state.nodes[cluster.key(1)].is_draining


def test_a_job_purged_and_run_again_before_planning_gets_new_allocations():
    cluster = Cluster().add(roomy(1), roomy(2)).register(job(group(count=2))).rest()
    before = {one.id for one in cluster.live()}

    cluster.deregister(is_purge=True).register(job(group(count=2))).rest()

    assert len(cluster.live()) == 2
    assert before.isdisjoint(one.id for one in cluster.live())
    assert cluster.state.job_summaries[JOB].summary["web"].running == 2


@pytest.mark.parametrize("is_draining", [False, True])
def test_a_job_recreated_with_another_type_holds_no_drain_up(is_draining):
    cluster = Cluster().add(roomy(1)).register(job(group(count=1))).rest()
    cluster.add(roomy(2))
    everywhere = group(count=1, migrate=None, reschedule_policy=None)
    if is_draining:
        cluster.drain(1, 0)

    cluster.deregister(is_purge=True)
    cluster.register(job(everywhere, kind=JobType.SYSTEM)).rest()
    if not is_draining:
        assert {one.job_type for one in cluster.live()} == {JobType.SYSTEM}
        cluster.drain(1, 0).rest()

    assert not cluster.state.nodes[cluster.key(1)].is_draining
    assert [one.node_name for one in cluster.live()] == ["node-2"]


def test_a_service_that_replaces_a_purged_system_job_gets_distinct_indexes():
    everywhere = group(count=1, migrate=None, reschedule_policy=None)
    cluster = Cluster().add(roomy(1), roomy(2), roomy(3))
    cluster.register(job(everywhere, kind=JobType.SYSTEM)).rest()

    cluster.deregister(is_purge=True).register(job(group(count=3))).rest()

    assert sorted(one.index for one in cluster.live()) == [0, 1, 2]
    assert {one.job_type for one in cluster.live()} == {JobType.SERVICE}


def test_a_node_that_is_purged_takes_its_drain_with_it():
    cluster = with_jobs(SERVICE).add(roomy(3)).drain(1).drain(3).purge(1).rest()

    assert live(cluster, SERVICE, 2) == 2
    assert messages(cluster, 3) == MESSAGES
    assert {one.client_status for one in cluster.on(1)} == {"lost"}


def test_a_cancelled_drain_still_migrates_the_allocations_already_marked():
    cluster = with_jobs(SERVICE, count=3).drain(1).settle()
    cluster.move()
    cluster.stop_drain(1).rest()

    assert (live(cluster, SERVICE, 1), live(cluster, SERVICE, 2)) == (2, 1)
    assert cluster.state.nodes[cluster.key(1)].scheduling_eligibility == "ineligible"


def test_four_allocations_migrate_two_at_a_time_with_max_parallel_2():
    """The worked example."""
    wanted = job(group(count=4, migrate=MigrateStrategy(max_parallel=2)))
    cluster = Cluster().add(roomy(1)).register(wanted).settle().obey().add(roomy(2))
    cluster.drain(1)

    for moved in (2, 4):
        cluster.move()
        assert not cluster.move(), "nothing more until what moved is healthy"
        cluster.settle()
        assert sum(one.node_name == "node-2" for one in cluster.live()) == moved
        cluster.obey()
    cluster.move()
    assert messages(cluster) == MESSAGES


def test_rescheduling_stops_when_the_attempts_are_used_up():
    policy = ReschedulePolicy(
        attempts=3,
        interval=900 * SECOND_NS,
        delay=5 * SECOND_NS,
        delay_function="constant",
    )
    wanted = job(group(count=1, reschedule_policy=policy))
    cluster = Cluster().add(roomy(1), roomy(2)).register(wanted).settle()

    for event_count in (1, 2, 3):
        (one,) = cluster.live()
        cluster.fail(one).settle()
        cluster.now_ns += 5 * SECOND_NS
        cluster.settle()
        (successor,) = cluster.live()
        assert cluster.state.allocations[one.id].next_allocation == successor.id
        assert len(successor.reschedule_tracker.events) == event_count
        cluster.now_ns += 10 * SECOND_NS
    cluster.fail(*cluster.live()).settle()

    assert cluster.live() == []
    assert cluster.pending() == []


@pytest.mark.parametrize(
    ("fields", "metric", "reason"),
    [
        (
            {"constraints": (Constraint(operand="distinct_hosts"),)},
            "constraint_filtered",
            "distinct_hosts",
        ),
        (
            {"ephemeral_disk": EphemeralDisk(size_mb=6000)},
            "dimension_exhausted",
            "disk",
        ),
    ],
)
def test_a_second_allocation_that_does_not_fit_the_node_reports_the_reason(
    fields, metric, reason
):
    cluster = Cluster().add(roomy(1)).register(job(group(count=2, **fields))).settle()

    assert len(cluster.live()) == 1
    assert getattr(cluster.evaluations()[0].failed_tg_allocs["web"], metric) == {
        reason: 1
    }


def test_a_system_job_comes_back_with_its_node():
    cluster = with_jobs(SYSTEM, is_pair=False).drain(1).rest()
    assert cluster.live(key("system")) == []

    cluster.set_eligibility(1, "eligible").rest()

    (one,) = cluster.live(key("system"))
    assert one.previous_allocation


def test_registering_an_unchanged_job_again_changes_no_allocation():
    cluster = with_jobs(SERVICE)
    before = cluster.state.allocations.copy()

    cluster.register(of_kind(SERVICE, 2)).settle()

    assert cluster.state.allocations == before
    assert JOB not in cluster.state.jobs


# Pools


def test_work_moves_with_its_job_to_another_pool():
    cluster = Cluster()
    cluster.add(roomy(1), roomy(2, node_pool="gpu"))
    wanted = of_kind(SERVICE, 2)
    cluster.register(replace(wanted, node_pool="default")).rest()
    assert [live(cluster, SERVICE, number) for number in (1, 2)] == [2, 0]

    cluster.register(replace(wanted, node_pool="gpu")).rest()

    assert [live(cluster, SERVICE, number) for number in (1, 2)] == [0, 2]


def test_a_system_job_runs_on_the_nodes_of_its_pool():
    cluster = Cluster()
    cluster.add(roomy(1), roomy(2, node_pool="gpu"))
    cluster.register(replace(of_kind(SYSTEM, 1), node_pool="gpu")).rest()

    cluster.add(roomy(3, node_pool="gpu"), roomy(4)).rest()

    on = [live(cluster, SYSTEM, number) for number in (1, 2, 3, 4)]
    assert on == [0, 1, 1, 0]


def wait(cluster, seconds):
    cluster.now_ns += seconds * SECOND_NS
    return cluster.rest()


def test_a_drain_that_was_stopped_has_no_deadline():
    cluster = with_jobs(BATCH).drain(1, 10).rest().stop_drain(1).rest()
    written = cluster.index

    wait(cluster, 20)

    assert cluster.index == written
    assert live(cluster, BATCH, 1) == 2


def test_a_shorter_deadline_takes_the_place_of_a_longer_one():
    cluster = with_jobs(BATCH).drain(1, 3600).rest().drain(1, 60).rest()

    wait(cluster, 59)
    assert live(cluster, BATCH, 1) == 2
    wait(cluster, 1)
    assert live(cluster, BATCH, 2) == 2
    assert details(cluster) == {"deadline_reached": "true"}
    written = cluster.index
    wait(cluster, 3600)

    assert cluster.index == written


def test_updating_a_drain_can_remove_its_deadline():
    cluster = with_jobs(BATCH).drain(1, 60).rest().drain(1, 0).rest()

    wait(cluster, 3600)

    assert cluster.state.nodes[cluster.key(1)].is_draining
    assert live(cluster, BATCH, 1) == 2
    assert finish(plan_drains(cluster.state, cluster.now_ns)).next_deadline_ns is None


def test_work_on_a_purged_node_is_lost_and_holds_up_no_drain_of_another_node():
    cluster = Cluster().add(roomy(1), roomy(3)).register(of_kind(SERVICE, 4))
    cluster.settle().obey().add(roomy(2))
    assert (live(cluster, SERVICE, 1), live(cluster, SERVICE, 3)) == (2, 2)

    cluster.purge(3).drain(1).rest()

    assert live(cluster, SERVICE, 2) == 4
    assert messages(cluster)[-1] == "Node drain complete"
    assert {one.client_status for one in cluster.on(3)} == {"lost"}


def test_work_is_lost_if_its_node_goes_down_during_a_forced_drain():
    cluster = with_jobs(SERVICE, SYSTEM, count=1, is_pair=False).drain(1, -1).lead()

    cluster.add(roomy(1, status=NodeStatus.DOWN)).lead()

    service = cluster.state.job_summaries[key("service")].summary["web"]
    system = cluster.state.job_summaries[key("system")].summary["web"]
    assert (service.queued, service.lost) == (1, 1)
    assert (system.queued, system.lost) == (0, 1)


def test_a_forced_drain_reports_its_deadline_though_its_work_ends_at_once():
    """All that was marked is over before the drainer comes round again."""
    cluster = with_jobs(BATCH).drain(1, -1)
    cluster.move()

    cluster.settle().obey().rest()

    assert details(cluster) == {"deadline_reached": "true"}


def test_each_batch_of_migration_marks_has_its_evaluations_in_its_own_entry(
    monkeypatch,
):
    """Each entry has its own evaluations, so that none of them waits for another."""
    monkeypatch.setattr("nodestate.planning.drains.MARKS_PER_COMMAND_MAX", 2)
    cluster = with_jobs(SERVICE, BATCH, SYSTEM, count=1).drain(1, -1)
    before = len(cluster.entries)

    cluster.move()

    marks = [
        len(one.ids)
        for one in cluster.entries[before:]
        if isinstance(one, MarkAllocations)
    ]
    assert marks == [2, 1]
    made = [
        one.create_index
        for one in cluster.evaluations()
        if one.triggered_by == "node-drain"
    ]
    first = made[0]
    assert made == [first, first, first + 1]
