"""Tests the queue of jobs that wait for room: its cost, its order, and that no job is forgotten."""

import random

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.allocation import AllocMetric
from nodestate.model.command import ApplyPlan
from nodestate.model.evaluation import PlanResult, RejectedNode
from nodestate.model.job import Constraint, EphemeralDisk, JobKey, JobType, Lifecycle
from nodestate.model.node import NetworkResource, Port
from nodestate.model.outcome import Accepted
from nodestate.planning.demands import GROUPS_MAX, Demand, demand_of
from nodestate.planning.ranking import MISSING_CONSUL, MISSING_DEVICES
from nodestate.planning.scheduling import BATCH_ATTEMPTS_MAX, Scheduling
from nodestate.planning.vacancies import find_vacancies
from nodestate.server.leader.blocked import BlockedEvaluations
from nodestate.server.leader.scheduler import FOLLOW_REST_S, UNBLOCK_FAILED_S
from tests.planning import test_agents_that_fit as fit
from tests.planning.clusters import Cluster, roomy
from tests.planning.test_scheduling import sized
from tests.planning.works import job
from tests.server.leader.offices import rank
from tests.steps import finish

WORKERS = 2
ON_PORT = [NetworkResource(reserved_ports=[Port(label="http", value=80)])]
ELSEWHERE = (Constraint(l_target="${node.class}", operand="=", r_target="other"),)
ALONE = (Constraint(operand="distinct_hosts"),)
ONE_A_RACK = (Constraint(l_target="${meta.rack}", operand="distinct_property"),)


def batch(name, *groups, **fields):
    groups = groups or (sized(100),)
    return job(*groups, **{"kind": JobType.BATCH, "id": name, "name": name} | fields)


def running(office):
    return [one for one in office.state.allocations.values() if not one.is_terminal]


def names(office):
    return sorted(one.job_id for one in running(office))


def attempts(office):
    return sum(office.metrics.evaluations.counts.values())


async def register_in_order(office, *jobs):
    for one in jobs:
        office.register(one)
        await office.run(FOLLOW_REST_S / 5)
    await office.run(1)


async def end(office, *allocations):
    office.report(*(allocations or running(office)), client_status="complete")
    await office.run(1)


@pytest.mark.sweep
@pytest.mark.parametrize("count", [10, 60])
async def test_a_finished_allocation_costs_the_same_however_many_jobs_are_blocked(
    office, count
):
    office.add(roomy(1, cpu=100))
    await register_in_order(office, *(batch(f"{number:02}") for number in range(count)))
    before = attempts(office)

    await end(office)

    assert len(running(office)) == 1
    assert attempts(office) - before <= 2 + WORKERS
    assert office.scheduler.blocked_count() == count - 2


@pytest.mark.parametrize(
    "useless",
    [
        roomy(2, cpu=199, node_class="other"),
        roomy(2, node_class="other", datacenter="far"),
        roomy(2),
    ],
    ids=["small", "far", "infeasible"],
)
async def test_an_unsuitable_new_node_causes_no_scheduling_attempt(office, useless):
    group = sized(200, constraints=ELSEWHERE)
    await register_in_order(
        office, batch("a", group, datacenters=(roomy(1).datacenter,))
    )
    before = attempts(office)

    office.add(useless)
    await office.run(1)
    assert attempts(office) == before
    assert office.scheduler._blocked.seen_index() == office.state.indexes["nodes"]

    office.add(roomy(3, cpu=200, node_class="other"))
    await office.run(1)
    assert names(office) == ["a"]


async def test_a_node_that_fits_one_of_two_groups_unblocks_the_job(office):
    await register_in_order(office, batch("a", sized(2000), sized(100, name="small")))

    office.add(roomy(1))
    await office.run(1)

    assert names(office) == ["a"]


async def test_a_new_node_without_consul_takes_a_job_with_a_service(office):
    await register_in_order(office, fit.job({}, **fit.SERVICE))

    office.add(*fit.nodes(fit.NOMAD))
    await office.run(1)

    assert running(office)


async def test_a_blocked_task_that_asks_for_one_core_is_placed_on_a_new_node_with_a_slow_core(
    office,
):
    (task,) = sized(100).tasks
    task = replace(task, resources=replace(task.resources, cores=1))
    await register_in_order(office, batch("a", replace(sized(100), tasks=(task,))))

    office.add(roomy(1, cpu=50, attributes={"cpu.numcores": "1"}))
    await office.run(1)

    assert names(office) == ["a"]


async def test_a_queue_whose_fit_check_raises_is_woken(office, monkeypatch):
    monkeypatch.setattr(Demand, "may_fit", lambda *_: 1 / 0)
    await register_in_order(office, batch("a"))

    office.add(roomy(1))
    await office.run(1)

    assert names(office) == ["a"]


async def test_room_that_no_vacancy_announces_is_found_within_a_minute(office):
    office.add(roomy(1, cpu=100))
    await register_in_order(office, batch("first"), batch("a"), batch("b"))
    (first,) = running(office)
    office.state.put(State.allocations, replace(first, client_status="lost"))

    office.add(roomy(2, cpu=10))
    await office.run(1)
    await office.run(UNBLOCK_FAILED_S)
    assert names(office) == ["a"]

    before = attempts(office)
    await office.run(2 * UNBLOCK_FAILED_S)
    assert attempts(office) == before


def after_skipping(cluster, blocked, after_index):
    """Return the waiting evaluations after `skip_queues` with the vacancies since `after_index`."""
    waiting = BlockedEvaluations(rank)
    waiting.block(blocked, demand_of(cluster.state, blocked))
    vacancies = finish(find_vacancies(cluster.state, after_index))
    finish(waiting.skip_queues(cluster.state, vacancies, after_index, cluster.index))
    return waiting


def blocked_on(cluster, sent):
    cluster.register(sent).settle()
    (blocked,) = cluster.state.open_evaluations_of(sent.key)
    return blocked


@pytest.mark.parametrize("reason", [MISSING_CONSUL, MISSING_DEVICES])
def test_a_skipped_vacancy_does_not_prevent_waking_for_consul_or_devices(reason):
    """The evaluation was blocked during the search for vacancies."""
    cluster = Cluster()
    metrics = {"web": AllocMetric(constraint_filtered={reason: 1})}
    blocked = blocked_on(cluster, batch("a", sized(100, name="web")))
    blocked = replace(blocked, failed_tg_allocs=metrics)
    cluster.add(roomy(1, cpu=10))

    waiting = after_skipping(cluster, blocked, 0)

    assert waiting.unblock_kept_off(reason, cluster.index) == [blocked]


def test_a_queue_is_not_skipped_if_earlier_vacancies_were_not_searched():
    cluster = Cluster()
    blocked = blocked_on(cluster, batch("a"))
    after_index = cluster.add(roomy(1)).index
    cluster.add(roomy(2, cpu=10))

    assert after_skipping(cluster, blocked, after_index).seen_index() < after_index


@pytest.mark.slow
async def test_blocked_jobs_are_placed_by_priority_and_then_by_age_whatever_their_size(
    office,
):
    office.add(roomy(1, cpu=400))
    await register_in_order(
        office,
        batch("first", sized(400)),
        *(batch(f"low{number}", sized(99), priority=10) for number in range(3)),
        *(batch(f"old{number}") for number in range(4)),
        *(batch(f"urgent{number}", priority=90) for number in range(2)),
        *(batch(f"young{number}", sized(98)) for number in range(4)),
    )

    await end(office)
    assert names(office) == ["old0", "old1", "urgent0", "urgent1"]
    await end(office)
    assert names(office) == ["old2", "old3", "young0", "young1"]
    await end(office)
    assert names(office) == ["low0", "low1", "young2", "young3"]


async def test_a_job_that_is_evaluated_again_keeps_its_place_across_queues(office):
    office.add(roomy(1, cpu=100))
    young = (batch(f"young{number}", sized(99)) for number in range(3))
    await register_in_order(office, batch("first"), batch("old"), batch("next"), *young)
    old = office.state.job(JobKey(("default", "old")))
    office.put(
        "again",
        job_id=old.id,
        type=old.type,
        priority=old.priority,
        triggered_by="job-register",
        job_modify_index=old.job_modify_index,
    )
    await office.run(1)

    await end(office)
    assert names(office) == ["old"]
    await end(office)
    assert names(office) == ["next"]


async def test_a_job_with_a_prestart_task_does_not_queue_behind_concurrent_tasks(
    office,
):
    (main,) = sized(100).tasks
    beside = replace(main, name="other")
    before = replace(beside, lifecycle=Lifecycle(hook="prestart"))
    office.add(roomy(1, cpu=100))
    await register_in_order(
        office,
        batch("first"),
        *(batch(f"{n}", replace(sized(100), tasks=(main, beside))) for n in range(5)),
        batch("turns", replace(sized(100), tasks=(main, before))),
    )

    await end(office)

    assert names(office) == ["turns"]


async def test_a_small_job_is_not_kept_waiting_by_large_ones_that_do_not_fit(office):
    office.add(roomy(1, cpu=100))
    large = (batch(f"large{number}", sized(101), priority=90) for number in range(5))
    await register_in_order(office, batch("first"), *large, batch("small"))

    await end(office)

    assert names(office) == ["small"]


async def test_a_job_with_an_outstanding_evaluation_does_not_hold_up_its_queue(office):
    office.add(roomy(1, cpu=100))
    await register_in_order(office, batch("first"), batch("busy"), batch("next"))
    busy = JobKey(("default", "busy"))
    office.scheduler._broker._slots[busy] = "another"

    await end(office)

    assert names(office) == ["next"]


async def test_capacity_changes_are_not_batched_while_blocked_jobs_keep_being_placed(
    office,
):
    office.add(roomy(1, cpu=100))
    await register_in_order(office, batch("a"), batch("b"), batch("c"))
    await end(office)

    office.report(*running(office), client_status="complete")
    await office.run(FOLLOW_REST_S / 5)

    assert len(running(office)) == 1


async def test_capacity_changes_are_batched_again_once_no_blocked_job_can_be_placed(
    office,
):
    office.add(roomy(1, cpu=100))
    await register_in_order(office, batch("a"), batch("b"), batch("large", sized(101)))
    await end(office)
    await end(office)
    before = attempts(office)

    office.add(roomy(2, cpu=101))
    await office.run(FOLLOW_REST_S / 5)
    assert attempts(office) == before
    await office.run(FOLLOW_REST_S)
    assert attempts(office) == before + 1


@pytest.mark.parametrize("is_seen", [True, False])
async def test_a_removed_evaluation_is_no_longer_tracked_as_blocked(office, is_seen):
    await register_in_order(office, batch("a"))
    blocked = office.only("blocked")
    if not is_seen:
        office.scheduler._ended_waits.close()  # as after an installed snapshot

    office.state.remove(State.evaluations, blocked.id)
    office.evaluate_nothing()
    await office.run(1)
    assert office.scheduler.blocked_count() == 0

    office.scheduler._block(blocked)  # by a worker that was planning it meanwhile
    assert office.scheduler.blocked_count() == 0


def reject_plans(office, monkeypatch, rounds):
    """Let the next evaluations of batch jobs lose their nodes in every attempt."""
    real, left = office.world.proposer.propose_as_leader, rounds * BATCH_ATTEMPTS_MAX

    async def reject(command, **fields):
        nonlocal left
        if not (isinstance(command, ApplyPlan) and left):
            return await real(command, **fields)
        left -= 1
        full = RejectedNode(roomy(1).id, "cpu")
        return Accepted(index=1, plan=PlanResult(refresh_index=1, rejected=(full,)))

    monkeypatch.setattr(office.world.proposer, "propose_as_leader", reject)


@pytest.mark.sweep
@pytest.mark.parametrize(("rounds", "is_placed"), [(1, True), (3, True), (4, False)])
async def test_a_job_with_plan_conflicts_gets_a_limited_number_of_quick_retries(
    office, monkeypatch, rounds, is_placed
):
    reject_plans(office, monkeypatch, rounds)
    office.add(roomy(1)).register(batch("a"))
    for _ in range(10):
        await office.run(1)

    assert bool(running(office)) == is_placed
    await office.run(UNBLOCK_FAILED_S)
    assert running(office)


async def test_a_job_that_lost_its_node_and_then_found_no_room_waits_for_room(
    office, monkeypatch
):
    reject_plans(office, monkeypatch, 1)
    office.add(roomy(1, cpu=110)).register(batch("loser"))
    await office.run(FOLLOW_REST_S / 5)
    await register_in_order(office, batch("winner"))
    before = attempts(office)

    reject_plans(office, monkeypatch, 1)
    await register_in_order(office, batch("small", sized(10)))

    assert names(office) == ["small", "winner"]
    assert attempts(office) - before == 2
    await end(office)
    assert names(office) == ["loser"]


async def test_later_plan_conflicts_do_not_postpone_an_earlier_retry(
    office, monkeypatch
):
    monkeypatch.setattr("nodestate.server.leader.scheduler.CONFLICT_REST_S", 5)
    reject_plans(office, monkeypatch, 2)
    office.add(roomy(1))

    for name in "ab":
        assert not running(office)
        office.register(batch(name))
        for _ in range(4):
            await office.run(1)

    assert "a" in names(office)


def random_job(rng, name):
    groups = [
        sized(
            rng.choice((100, 100, 250)),
            rng.choice((1, 1, 3)),
            f"group{number}",
            constraints=rng.choice((None, None, None, ALONE, ELSEWHERE)),
            networks=rng.choice((None, None, ON_PORT)),
        )
        for number in range(rng.choice((1, 1, 2)))
    ]
    kind = rng.choice((JobType.BATCH, JobType.BATCH, JobType.SERVICE))
    return batch(name, *groups, kind=kind, priority=rng.choice((50, 60)))


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(6))
async def test_no_job_that_would_fit_stays_blocked_once_the_cluster_is_idle(
    office, seed
):
    rng = random.Random(seed)
    office.add(roomy(1, cpu=300), roomy(2, cpu=300))
    for _ in range(8):
        for _ in range(8):
            name, kind = f"job{rng.randrange(16)}", rng.random()
            known = office.state.job(JobKey(("default", name)))
            if kind < 0.55:
                sent = random_job(rng, name)
                office.register(replace(sent, type=known.type) if known else sent)
            elif kind < 0.65 and known:
                office.deregister(known.key, is_purge=rng.random() < 0.5)
            elif kind < 0.7:
                office.set_eligibility(2, rng.choice(("eligible", "ineligible")))
            elif unended := [
                one
                for one in office.state.allocations.values()
                if not one.is_client_terminal
            ]:
                office.report(rng.choice(unended), client_status="complete")
            if rng.random() < 0.5:
                await office.run(rng.choice((0, FOLLOW_REST_S / 5)))
        await office.run(1)

        blocked = [one for one in office.state.evaluations.values() if one.is_blocked]
        assert office.scheduler.blocked_count() == len(blocked)
        for one in blocked:
            command = office.plan(Scheduling(one), one)
            assert command is None or not command.plan.placements, one.job_id


def demand(sent, cluster=None):
    cluster = cluster or Cluster()
    cluster.register(sent)
    cluster.settle()
    (blocked,) = cluster.state.open_evaluations_of(sent.key)
    return demand_of(cluster.state, blocked)


def test_jobs_that_differ_only_in_name_count_env_or_meta_share_a_demand():
    (task,) = sized(100).tasks
    other = replace(sized(100, 7, "other"), tasks=(replace(task, env={"A": "b"}),))

    assert demand(batch("a")) == demand(batch("b", other, meta={"c": "d"})) is not None


@pytest.mark.parametrize(
    "other",
    [
        batch("b", sized(101)),
        batch("b", sized(100, networks=ON_PORT)),
        batch("b", sized(100, constraints=ELSEWHERE)),
        batch("b", sized(100, ephemeral_disk=EphemeralDisk(size_mb=1))),
        batch("b", sized(100), sized(101, name="more")),
        batch("b", constraints=ELSEWHERE),
        batch("b", datacenters=("other",)),
        batch("b", node_pool="default"),
    ],
)
def test_jobs_that_differ_in_resources_or_constraints_have_different_demands(other):
    assert demand(other) not in {demand(batch("a")), None}


def test_a_job_with_distinct_constraints_or_too_many_groups_shares_no_demand():
    many = [sized(100, name=str(number)) for number in range(GROUPS_MAX + 1)]
    one_node = Cluster().add(roomy(1))

    assert demand(batch("a", sized(100, 2, constraints=ALONE)), one_node) is None
    assert demand(batch("b", constraints=ONE_A_RACK)) is None
    assert demand(batch("c", *many)) is None


def test_a_demand_ignores_groups_with_nothing_to_place():
    idle = sized(5, 0, "idle")

    assert demand(batch("a", idle, sized(100))) == demand(batch("b"))


def test_a_consul_service_changes_a_jobs_demand():
    assert demand(fit.job({}, **fit.SERVICE)) not in {demand(fit.job({})), None}


def test_a_job_with_an_allocation_of_an_earlier_version_shares_no_demand():
    cluster = Cluster().add(roomy(1)).register(batch("a"))
    cluster.settle()
    cluster.report(*cluster.state.allocations.values(), client_status="complete")

    assert demand(batch("a", sized(5000)), cluster) is None


def test_an_evaluation_blocked_for_an_earlier_job_version_has_no_demand():
    cluster = Cluster().register(batch("a", sized(5000)))
    cluster.settle()
    (blocked,) = cluster.state.open_evaluations_of(JobKey(("default", "a")))

    cluster.register(batch("a"))

    assert demand_of(cluster.state, blocked) is None


async def test_blocked_evaluations_of_a_system_job_share_no_demand(office):
    office.add(roomy(1, cpu=100), roomy(2, cpu=100), roomy(3, cpu=100))
    await register_in_order(office, batch("first", sized(100, 3)))
    await register_in_order(office, batch("everywhere", kind=JobType.SYSTEM))
    failed = {"web": AllocMetric()}  # as after an attempt of its own

    waiting = office.evaluations("blocked")
    asked = [
        demand_of(office.state, replace(one, failed_tg_allocs=failed))
        for one in waiting
    ]

    assert asked == [None] * 3
