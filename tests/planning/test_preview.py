"""Tests that a drain's preview matches what the drain then does, if nothing else changes."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from nodestate.model.command import MissHeartbeats
from nodestate.model.job import Constraint, JobType, MigrateStrategy, Resources
from nodestate.model.node import DrainStrategy
from nodestate.planning.placement import SCORE_ALL_NODES_MAX
from nodestate.planning.preview import DrainSimulation, Fate, Leaves, private_copy
from nodestate.planning.reconciled import in_order
from tests.planning.clusters import Cluster, roomy
from tests.planning.flaky import disconnected
from tests.planning.works import SECOND_NS, group, job
from tests.runner import sweeps
from tests.steps import finish

HOUR = DrainStrategy(deadline=3600 * SECOND_NS)
FORCED = DrainStrategy(deadline=-SECOND_NS)
ENDLESS = DrainStrategy()
LOST = None
DISTINCT = (Constraint(operand="distinct_hosts"),)


class ByPriority(Cluster):
    """Takes evaluations in the broker's order, and draws other lots than a preview."""

    def pending(self):
        return sorted(super().pending(), key=lambda one: -one.priority)


def cluster_of(*cpus):
    cluster = ByPriority()
    return cluster.add(*(roomy(number, cpu) for number, cpu in enumerate(cpus, 1)))


def sized(id_, count, cpu=100, kind=JobType.SERVICE, priority=50, **fields):
    wanted = group(count=count, **fields)
    task = replace(wanted.tasks[0], resources=Resources(cpu=cpu, memory_mb=10))
    wanted = replace(wanted, tasks=(task,))
    return job(wanted, id=id_, name=id_, kind=kind, priority=priority)


def preview(cluster, numbers, strategy, work_max=100_000):
    rehearsal = DrainSimulation(
        private_copy(cluster.state), cluster.index, cluster.now_ns
    )
    finish(rehearsal.ask_about(sorted(map(cluster.key, numbers))))
    return finish(rehearsal.preview(strategy, work_max))


def fates(cluster, numbers, strategy):
    found = preview(cluster, numbers, strategy)
    assert found.is_complete
    return Counter(
        (one.allocation.job_id, one.fate, one.leaves) for one in found.prospects
    )


def carry_out(cluster, numbers, strategy):
    """Really do it; return when each allocation was told to stop."""

    def stopped():
        cluster.rest(rounds_max=1000)
        return [one.id for one in cluster.state.allocations.values() if one.is_terminal]

    if strategy is LOST:
        cluster.do(MissHeartbeats, keys=tuple(map(cluster.key, numbers)))
    for number in () if strategy is LOST else numbers:
        deadline_s = strategy.deadline / SECOND_NS
        cluster.drain(
            number, deadline_s, ignore_system_jobs=strategy.ignore_system_jobs
        )
    soon = dict.fromkeys(stopped(), Leaves.SOON)
    cluster.now_ns += HOUR.deadline
    return dict.fromkeys(stopped(), Leaves.DEADLINE) | soon


def check(cluster, rng, numbers, *, has_lots):
    """Compare a preview with what then happens; return the fates."""
    sparing = replace(HOUR, ignore_system_jobs=True)
    strategy = rng.choice([HOUR, FORCED, ENDLESS, LOST, sparing])
    state = cluster.state
    before = {part.name: part.copy(getattr(state, part.name)) for part in state.parts}
    observers = list(state.on_change)

    found = preview(cluster, numbers, strategy)

    assert found == preview(cluster, numbers, strategy)
    assert before == {
        part.name: part.copy(getattr(state, part.name)) for part in state.parts
    }
    assert state.on_change == observers
    assert {one.allocation.id for one in found.prospects} == {
        one.id for n in numbers for one in cluster.on(n) if not one.is_terminal
    }
    left = carry_out(cluster, numbers, strategy)
    new = {
        one.name: one.node_key
        for one in state.allocations.values()
        if one.id not in before["allocations"]
    }
    waiting = {one.job_key for one in cluster.evaluations("blocked")}
    for one, fate, leaves, successor, *_ in found.prospects:
        assert leaves == left.get(one.id, Leaves.NEVER)
        if one.job_type is JobType.SYSTEM:
            assert fate is (Fate.STAYS if strategy is sparing else Fate.STOPS) or (
                strategy is ENDLESS
            )
            continue
        assert (fate is Fate.MOVES) == (one.name in new)
        assert fate is not Fate.NO_ROOM or one.job_key in waiting
        assert fate is not Fate.STOPS
        if successor is not None and not has_lots:
            assert successor.node_key == new[one.name]
    return {one.fate for one in found.prospects}


@pytest.mark.slow
def test_without_score_ties_every_allocation_goes_where_the_preview_says():
    """No two nodes score alike, and no two jobs have one priority."""
    seen = set()
    for seed in range(sweeps.size(60, 30)):
        rng = random.Random(seed)
        cpus = rng.sample([503, 701, 809, 1009, 1201, 1409, 1601], rng.randint(2, 7))
        cluster = cluster_of(*cpus)
        cluster.register(sized("sys", 1, 20, JobType.SYSTEM, 99)).rest()
        for number in range(rng.randint(1, 4)):
            wanted = sized(
                f"job-{number}",
                rng.randint(1, 6),
                rng.choice([50, 100, 250]),
                rng.choice([JobType.SERVICE, JobType.SERVICE, JobType.BATCH]),
                priority=10 + number,
                migrate=MigrateStrategy(max_parallel=rng.randint(1, 3)),
                constraints=rng.choice([None, None, DISTINCT]),
            )
            if wanted.type is JobType.BATCH:
                batch = replace(wanted.task_groups[0], migrate=None)
                wanted = replace(wanted, task_groups=(batch,))
            cluster.register(wanted).rest()
        numbers = rng.sample(range(1, len(cpus) + 1), rng.randint(1, len(cpus) // 2))
        seen |= check(cluster, rng, numbers, has_lots=False)
    assert seen == set(Fate) - {Fate.UNKNOWN}


@pytest.mark.sweep
@pytest.mark.parametrize("node_count", [8, SCORE_ALL_NODES_MAX + 20])
def test_with_score_ties_a_group_finds_as_much_room_as_the_preview_says(node_count):
    seen = set()
    for seed in range(5):
        rng = random.Random(seed)
        cluster = cluster_of(*[200] * node_count)
        count = 2 * node_count - rng.choice([3, 10])
        cluster.register(sized("web", count)).rest()
        numbers = rng.sample(range(1, node_count + 1), 4)
        seen |= check(cluster, rng, numbers, has_lots=True)
    assert seen == {Fate.MOVES, Fate.NO_ROOM}


def test_draining_the_only_node_stops_one_allocation_now_and_the_rest_at_the_deadline():
    cluster = cluster_of(1000).register(sized("web", 3)).rest()

    first = ("web", Fate.NO_ROOM, Leaves.SOON)
    assert fates(cluster, [1], HOUR) == {
        first: 1,
        ("web", Fate.NO_ROOM, Leaves.DEADLINE): 2,
    }
    assert fates(cluster, [1], ENDLESS) == {
        first: 1,
        ("web", Fate.NO_ROOM, Leaves.NEVER): 2,
    }


def test_a_group_that_waits_for_room_already_cannot_move():
    cluster = cluster_of(200).register(sized("web", 3)).rest()

    assert fates(cluster, [1], ENDLESS) == {("web", Fate.NO_ROOM, Leaves.NEVER): 2}


@pytest.mark.parametrize(
    "patience", ["max_client_disconnect", "stop_after_client_disconnect"]
)
def test_a_loss_preview_finds_the_delayed_replacements_of_a_disconnect_policy(patience):
    cluster = cluster_of(1000)
    cluster.register(sized("web", 2, **{patience: 60 * SECOND_NS})).rest()
    cluster.add(roomy(2)).rest()

    assert fates(cluster, [1], LOST) == {("web", Fate.MOVES, Leaves.SOON): 2}


def test_a_copy_that_has_started_first_is_the_successor():
    cluster = cluster_of(100).register(sized("web", 1)).rest().add(roomy(2))
    old, copy = in_order(
        cluster.drain(1, start_first=True).lead().live(("default", "web"))
    )

    [prospect] = preview(cluster, [1], replace(HOUR, start_first=True)).prospects

    assert prospect[:3] == (old, Fate.MOVES, Leaves.SOON)
    assert prospect.successor.id == copy.id


def test_a_preview_finds_a_replacement_that_first_waits_for_room():
    cluster = cluster_of(100).register(sized("web", 1)).rest()
    (old,) = cluster.on(1)
    cluster.add(roomy(2, 100)).register(sized("short", 1)).rest()
    cluster.deregister(("default", "short")).settle()

    [prospect] = preview(cluster, [1], HOUR).prospects

    successor = prospect.successor
    assert (prospect.fate, successor.node_key) == (Fate.MOVES, cluster.key(2))
    assert (successor.name, successor.previous_allocation) == ("web.web[0]", old.id)


def test_work_of_a_disconnected_node_that_was_replaced_is_not_counted():
    cluster = disconnected(sized("job", 1, max_client_disconnect=HOUR.deadline))
    assert cluster.statuses() == ["unknown", "running"]

    assert fates(cluster, [1], HOUR) == {}


def test_a_drain_under_way_takes_its_room_first():
    cluster = cluster_of(100, 100).register(sized("a", 1)).register(sized("b", 1))
    cluster.rest().add(roomy(3, 100)).rest().drain(2).lead()

    [prospect] = preview(cluster, [1], HOUR).prospects

    assert prospect.fate is Fate.NO_ROOM
    assert prospect.failure.dimension_exhausted == {"cpu": 1}


def test_a_preview_at_its_work_limit_reports_the_remaining_fates_as_unknown():
    cluster = cluster_of(2000).register(sized("web", 20)).rest()
    cluster.add(roomy(2, 2000)).rest()

    found = preview(cluster, [1], HOUR, work_max=100)

    assert not found.is_complete
    assert {one.fate for one in found.prospects} == {Fate.MOVES, Fate.UNKNOWN}
