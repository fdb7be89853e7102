"""Tests that the lab's checker of jobs and drains finds entries that should never
have been written.
"""

import pytest
from msgspec.structs import replace

from cluster.checkers.devices import DEVICES_ONCE
from cluster.checkers.jobs import (
    DRAINS,
    FINALITY,
    ONCE,
    PACING,
    PLACEMENT,
    RECORDS,
    Replayed,
    WorkJudge,
    _crowded_out,
    left_behind,
)
from nodestate.fsm import machine
from nodestate.fsm.nodes import availability
from nodestate.fsm.state import State
from nodestate.model.allocation import DesiredTransition
from nodestate.model.command import (
    CompletedDrain,
    CompleteDrains,
    EndHolds,
    MarkAllocations,
    UpdateEvaluations,
)
from nodestate.model.event import (
    AllocationMarked,
    AllocationPlaced,
    AllocationUpdated,
    NodeDrainUpdated,
    NodeEligibilityUpdated,
)
from nodestate.model.job import JobType
from nodestate.model.node import Hold
from tests.planning.clusters import Cluster, roomy
from tests.planning.works import NOW_NS, group, job

MARK = DesiredTransition(migrate=True)
NOTHING = UpdateEvaluations(at_ns=NOW_NS, changes=())


@pytest.fixture
def cluster():
    """Two of a service on one node, and nothing on another."""
    made = Cluster().add(roomy(1)).register(job(group(count=2))).settle().obey()
    return made.add(roomy(2))


def promises(judge: WorkJudge) -> set[str]:
    return {violation.promise for violation in judge.violations}


def judged(cluster: Cluster, command, *events) -> WorkJudge:
    """Judge an entry that was applied, or one that is said to have led to `events`."""
    before = cluster.state.shallow_copy()
    judge = WorkJudge()
    if events:
        for event in events:
            cluster.state.put(State.allocations, event.allocation)
    else:
        cluster.index += 1
        events = machine.apply(cluster.state, cluster.index, command).events
    judge.observe(Replayed(cluster.index, command, before, cluster.state, events))
    return judge


def mark(*ids: str) -> MarkAllocations:
    return MarkAllocations(at_ns=NOW_NS, ids=ids, seed=b"", is_drain=True)


def end_of(cluster: Cluster, number: int, **fields) -> CompleteDrains:
    key = cluster.key(number)
    node = cluster.state.nodes[key]
    drain = CompletedDrain(key, node.modify_index, **fields)
    return CompleteDrains(at_ns=NOW_NS, drains=(drain,))


@pytest.fixture
def trusting(monkeypatch):
    """Plant a flaw: the state machine ends each drain that the leader names."""
    monkeypatch.setattr("nodestate.fsm.drains.LATE_DECISIONS_VERSION", 1 << 30)


def test_a_drain_that_ends_while_work_is_left_is_found(cluster, trusting):
    cluster.drain(1)

    judge = judged(cluster, end_of(cluster, 1))

    assert promises(judge) == {DRAINS}
    assert judge.drained == {cluster.key(1): False}


def test_a_forced_drain_that_ends_with_unmarked_work_is_found(cluster, trusting):
    cluster.drain(1, -1)

    assert promises(judged(cluster, end_of(cluster, 1, deadline_reached=True))) == {DRAINS}  # fmt: skip


def test_a_forced_drain_may_end_once_all_its_work_is_marked(cluster):
    cluster.drain(1, -1).mark(*cluster.live())

    judge = judged(cluster, end_of(cluster, 1, deadline_reached=True))

    assert judge.violations == []
    assert (
        len(list(left_behind(cluster.state, judge.drained, cluster.state.nodes))) == 2
    )
    assert not list(left_behind(cluster.state, judge.drained, ()))


@pytest.mark.parametrize(
    "owners", [(), ("eligibility",), ("eligibility", "rule:disk"), ("rule:disk",)]
)
def test_the_drain_check_keeps_tracking_a_reopened_node_unless_only_rules_held_it(
    cluster, owners
):
    key = cluster.key(1)
    opened = cluster.state.nodes[key]
    holds = tuple(Hold(owner=one) for one in owners)
    closed = replace(opened, holds=holds or None, scheduling_eligibility="ineligible")
    before = cluster.state.shallow_copy()
    before.put_at(State.nodes, key, closed)
    event = NodeEligibilityUpdated(key, opened, previous=availability(closed))
    judge = WorkJudge()
    judge.drained[key] = False

    judge.observe(Replayed(cluster.index, NOTHING, before, cluster.state, [event]))

    assert (key in judge.drained) == (owners != ("rule:disk",))


@pytest.mark.parametrize("eligibility", ["eligible", "ineligible"])
def test_the_drain_check_keeps_tracking_a_node_that_is_closed_after_its_hold(
    cluster, eligibility
):
    key = cluster.key(1)
    held = cluster.state.nodes[key]
    node = replace(held, scheduling_eligibility=eligibility)
    event = NodeEligibilityUpdated(key, node, previous=availability(held))
    command = EndHolds(at_ns=NOW_NS, keys=(key,), seed=b"")
    judge = WorkJudge()
    judge.drained[key] = False

    judge.observe(
        Replayed(cluster.index, command, cluster.state, cluster.state, [event])
    )

    assert (key in judge.drained) == (eligibility == "ineligible")


def test_more_migration_marks_than_max_parallel_are_found(cluster):
    cluster.drain(1)
    marked = [replace(one, desired_transition=MARK) for one in cluster.live()]

    one = judged(cluster, mark(marked[0].id), AllocationMarked(marked[0]))
    both = judged(cluster, mark(marked[1].id), AllocationMarked(marked[1]))

    assert promises(one) == set()
    assert promises(both) == {PACING}


def test_migration_marks_without_a_drain_are_found(cluster):
    marked = replace(cluster.live()[0], desired_transition=MARK)

    assert promises(judged(cluster, mark(marked.id), AllocationMarked(marked))) == {PACING}  # fmt: skip


@pytest.mark.parametrize("fault", ["twice", "too much", "closed"])
def test_a_duplicate_oversized_or_ineligible_placement_is_found(cluster, fault):
    placed = replace(cluster.live()[0], id="new", node_key=cluster.key(2))
    if fault == "closed":
        cluster.set_eligibility(2, "ineligible")
    elif fault == "too much":
        cluster.add(roomy(2, cpu=10))

    judge = judged(cluster, NOTHING, AllocationPlaced(placed))

    assert promises(judge) == {ONCE} | ({PLACEMENT} if fault != "twice" else set())


@pytest.mark.parametrize("desired_status", ["run", "stop"])
def test_a_successor_may_share_a_device_only_with_a_stopping_predecessor(
    cluster, desired_status
):
    old, new = cluster.live()
    tasks = {
        name: replace(task, devices=[{"DeviceIDs": ["0"]}])
        for name, task in old.allocated_resources.tasks.items()
    }
    resources = replace(old.allocated_resources, tasks=tasks)
    old = replace(old, allocated_resources=resources, desired_status=desired_status)
    new = replace(new, allocated_resources=resources, previous_allocation=old.id)

    judge = judged(cluster, NOTHING, AllocationUpdated(old), AllocationUpdated(new))

    assert (DEVICES_ONCE in promises(judge)) == (desired_status == "run")


def test_a_system_allocation_is_a_duplicate_only_on_the_same_node(cluster):
    system = replace(cluster.live()[0], job_type=JobType.SYSTEM, job_id="system")
    away = replace(system, id="away", node_key=cluster.key(2))
    again = replace(system, id="again", node_key=cluster.key(2))
    cluster.state.put(State.allocations, system)

    assert promises(judged(cluster, NOTHING, AllocationPlaced(away))) == set()
    assert promises(judged(cluster, NOTHING, AllocationPlaced(again))) == {ONCE}


def test_a_stopped_allocation_that_is_set_to_run_again_is_found(cluster):
    one = cluster.live()[0]
    cluster.state.put(State.allocations, replace(one, desired_status="stop"))

    assert promises(judged(cluster, NOTHING, AllocationUpdated(one))) == {FINALITY}


def test_a_predecessor_without_a_link_to_its_successor_is_found(cluster):
    former = cluster.live()[0]
    placed = replace(former, id="new", previous_allocation=former.id)

    assert RECORDS in promises(judged(cluster, NOTHING, AllocationPlaced(placed)))


def test_an_allocation_whose_modify_index_decreases_is_found(cluster):
    changed = replace(cluster.live()[0], modify_index=1)

    assert promises(judged(cluster, NOTHING, AllocationUpdated(changed))) == {RECORDS}


def test_a_draining_node_that_is_eligible_is_found(cluster):
    cluster.drain(1)
    key = cluster.key(1)
    node = replace(cluster.state.nodes[key], scheduling_eligibility="eligible")
    cluster.state.nodes[key] = node
    judge = WorkJudge()
    events = (NodeDrainUpdated(key, node),)

    state = cluster.state
    judge.observe(Replayed(cluster.index, NOTHING, state, state, events))

    assert promises(judge) == {RECORDS}


@pytest.mark.parametrize(
    ("later_cpu", "is_excused"), [(50, True), (1000, False)], ids=["full", "roomy"]
)
def test_a_full_node_excuses_a_system_job_on_no_other_node(later_cpu, is_excused):
    system = job(group(count=1), kind=JobType.SYSTEM)
    made = Cluster().add(roomy(1), roomy(2, cpu=50)).register(system).settle().obey()

    made.add(roomy(3, cpu=later_cpu))

    assert bool(_crowded_out(made.state, made.state.nodes)) is is_excused
