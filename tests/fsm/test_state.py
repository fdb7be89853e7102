"""Tests the state's tables, their secondary indexes, and copies of the state."""

from copy import deepcopy

import pytest
from msgspec.structs import replace

from nodestate.fsm.capacity import Usage
from nodestate.fsm.indexes import GroupIndex
from nodestate.fsm.state import State, Work
from nodestate.model.allocation import Allocation
from nodestate.model.evaluation import (
    Evaluation,
)
from nodestate.model.job import Job, JobKey, JobType, JobVersionKey
from nodestate.model.node import NetworkResource, NodeKey
from tests.build import key, new_state, node
from tests.fsm.entries import (
    N1,
    N2,
    N3,
    Log,
    register,
    registration,
)
from tests.fsm.states import full_state
from tests.fsm.work import (
    WEB,
    resources,
)

KEYS = [NodeKey(f"{start}{number:028x}") for start in ("11aa", "11ab", "22aa") for number in (1, 2)]  # fmt: skip


def state_with(*keys):
    state = new_state()
    for node_key in keys:
        state.put_at(State.nodes, node_key, node(node_key))
    return state


def test_a_state_is_empty_before_its_first_entry():
    state = new_state(version=0)

    assert set(state.indexes.values()) == {0}
    assert state.node(N1) is None
    assert state.node_keys == []
    assert state.allocations_on(N1) == []


def test_nodes_are_in_the_order_of_their_keys():
    state = state_with(*reversed(KEYS))

    assert state.node_keys == KEYS


def test_writing_a_node_again_replaces_its_record():
    state = state_with(N1)
    renamed = node(N1, name="renamed")

    state.put_at(State.nodes, N1, renamed)

    assert state.node(N1) is renamed
    assert state.node_keys == [N1]


def test_a_removed_node_leaves_nothing_behind():
    state = state_with(N1, N2, key(3))

    state.remove(State.nodes, N2)

    assert state.node(N2) is None
    assert state.node_keys == [N1, key(3)]


def test_allocations_are_found_by_node_in_order():
    state = new_state()
    for allocation_id, node_key in (("b", N1), ("a", N1), ("c", N2)):
        state.put(State.allocations, Allocation(id=allocation_id, node_key=node_key))
    state.put(
        State.allocations, Allocation(id="a", node_key=N1, client_status="running")
    )

    assert [(each.id, each.client_status) for each in state.allocations_on(N1)] == [
        ("a", "running"),
        ("b", "pending"),
    ]


def test_jobs_are_told_apart_by_namespace():
    state = new_state()
    jobs = [Job(id="web"), Job(id="web", namespace="apps")]

    for job in jobs:
        state.put(State.jobs, job)

    assert list(state.jobs.values()) == jobs


def test_a_shallow_copy_stays_as_it_was_and_shares_the_records():
    log_state = full_state()
    before = {name: deepcopy(getattr(log_state, name)) for name in vars(new_state())}

    copy = log_state.shallow_copy()
    for name in vars(new_state()):
        assert getattr(copy, name) == before[name], name
    assert copy.nodes[N2] is log_state.nodes[N2]

    log_state.put_at(State.nodes, key(9), node(key(9)))
    log_state.remove(State.nodes, N1)
    log_state.put(State.jobs, Job(id="new"))
    log_state.put(State.allocations, Allocation(id="new", node_key=N2))
    log_state.put(State.allocations, Allocation(id="newer", node_key=N1))
    for session in log_state.sessions.values():
        session.outcomes.clear()
        session.floor = 99
    log_state.idempotency_keys.clear()
    log_state.indexes["nodes"] = 0
    log_state.evaluations.clear()

    for name in vars(new_state()):
        assert getattr(copy, name) == before[name], name


def test_a_nodes_usage_sums_its_live_allocations():
    network = NetworkResource(device="eth0")
    state = new_state()
    first = Allocation(id="a", node_key=N1, allocated_resources=resources(100))
    state.put(State.allocations, first)
    with_network = resources(50, networks=[network])
    state.put(
        State.allocations, replace(first, id="b", allocated_resources=with_network)
    )
    assert state.usage_of(N1) == Usage(150, 128, 20, networked=1, allocations=2)

    state.put(State.allocations, replace(first, client_status="running"))
    assert state.usage_of(N1) == Usage(150, 128, 20, networked=1, allocations=2)
    state.put(State.allocations, replace(first, allocated_resources=resources(200)))
    assert state.usage_of(N1) == Usage(250, 128, 20, networked=1, allocations=2)
    state.put(State.allocations, replace(first, client_status="complete"))
    assert state.usage_of(N1) == Usage(50, 64, 10, networked=1, allocations=1)
    state.remove(State.allocations, "b")
    state.remove(State.allocations, "a")

    assert state.usage_of(N1) == Usage()
    assert state.usage_by_node == {}


def test_usage_follows_an_allocation_to_another_node():
    state = new_state()
    first = Allocation(id="a", node_key=N1, allocated_resources=resources(100))
    state.put(State.allocations, first)
    taken = state.usage_of(N1)

    state.put(State.allocations, replace(first, node_key=N2))

    assert state.usage_by_node == {N2: taken}


def test_a_periodic_childs_allocation_is_indexed_by_its_parent_until_it_ends():
    state, parent = new_state(), JobKey(("default", "tick"))
    launched = Allocation(id="a", namespace="default", job_id="tick/periodic-60")
    state.put(State.allocations, launched)
    assert [*state.launched_allocations.group(parent)] == ["a"]

    state.put(State.allocations, replace(launched, client_status="complete"))

    assert not state.launched_allocations.group(parent)


def test_live_allocations_and_open_evaluations_are_counted_by_job():
    state = new_state()
    state.put(State.allocations, Allocation(id="a", job_id="web"))
    state.put(State.evaluations, Evaluation(id="e", job_id="web", status="blocked"))
    assert state.work_of(WEB) == Work(1, 1)
    assert [item.id for item in state.blocked_evaluations()] == ["e"]

    state.put(
        State.allocations, Allocation(id="a", job_id="web", desired_status="stop")
    )
    state.put(State.evaluations, Evaluation(id="e", job_id="web", status="canceled"))

    assert state.work_of(WEB) == Work()
    assert state.live_allocation_counts == state.open_evaluations_by_job.as_sets() == {}
    assert state.blocked_evaluations() == []


def test_the_count_of_live_allocations_follows_an_allocation_to_another_job():
    state = new_state()
    state.put(State.allocations, Allocation(id="a", job_id="other"))

    state.put(State.allocations, Allocation(id="a", job_id="web"))

    assert state.live_allocation_counts == {WEB: 1}


def test_the_indexes_follow_an_allocation_to_another_job_version_and_evaluation():
    state = new_state()
    known = Allocation(id="a", job_id="web", job_create_index=5, eval_id="e")
    state.put(State.allocations, known)

    state.put(State.allocations, replace(known, job_version=1, eval_id="f"))

    versions = [JobVersionKey("default", "web", 5, number) for number in (0, 1)]
    assert list(map(state.allocations_by_job.has_version, versions)) == [False, True]
    assert state.allocations_from("e") == []
    assert [item.id for item in state.allocations_from("f")] == ["a"]


def test_system_jobs_are_found_in_order():
    state = new_state()
    for id_ in ("b", "a"):
        state.put(State.jobs, Job(id=id_, type=JobType.SYSTEM))
    state.put(State.jobs, Job(id="c"))

    assert [job.id for job in state.system_jobs()] == ["a", "b"]
    state.remove(State.jobs, JobKey(("default", "a")))

    assert [job.id for job in state.system_jobs()] == ["b"]


def test_allocations_are_found_by_the_exact_node_key_and_not_by_a_prefix():
    log = Log(register(registration(N1), registration(N3)))
    log.put_allocation("a1", node_key=N1)
    log.put_allocation("a3", node_key=N3)

    assert [one.id for one in log.state.allocations_on(N1)] == ["a1"]
    assert log.state.allocations_on(type(N1)(N1[:-1])) == []


# Groups of keys, and copies that stay as they were


def index(*pairs):
    made = GroupIndex()
    for name, member in pairs:
        made.add(name, member)
    return made


def test_an_index_group_keeps_insertion_order():
    made = index(("a", 2), ("b", 5), ("a", 1), ("a", 2))

    assert list(made.group("a")) == [2, 1]
    assert made.count("a") == 2
    assert list(made.group("c")) == []
    assert made.count("c") == 0


def test_an_emptied_index_group_is_removed():
    made = index(("a", 1), ("b", 2))

    made.discard("a", 1)
    made.discard("a", 1)
    made.discard("b", 9)

    assert made == index(("b", 2))
    assert made != index()


def test_a_copy_of_an_index_ignores_later_writes():
    made = index(("a", 1), ("b", 1))
    copy = made.copy()

    made.add("a", 2)
    made.discard("b", 1)
    made.add("c", 3)

    assert copy == index(("a", 1), ("b", 1))
    assert made == index(("a", 1), ("a", 2), ("c", 3))


def test_an_index_group_is_copied_only_on_the_first_write_after_a_copy():
    made = index(("a", 1))
    made.copy()
    made.add("a", 2)
    group = made.group("a")

    made.add("a", 3)

    assert made.group("a") is group


def test_a_copy_of_an_index_is_read_only():
    with pytest.raises(AssertionError, match="only for reading"):
        index(("a", 1)).copy().add("a", 2)
