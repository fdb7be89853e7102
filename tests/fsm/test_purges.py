"""Tests what a node's purge removes, and which holds prevent the purge."""

import pytest
from msgspec.structs import replace

from nodestate.model.command import SetHold
from nodestate.model.event import (
    EvaluationCreated,
    NodePurged,
)
from nodestate.model.holds import SHUTDOWN
from tests.build import id_of
from tests.fsm.entries import (
    N1,
    N2,
    N3,
    OTHER_SECRET,
    SEED,
    START_NS,
    Log,
    eligibility,
    miss,
    purge,
    register,
    registration,
)
from tests.fsm.ruling import Ruled, put_rule


@pytest.fixture
def log():
    return Log(register())


def test_a_purged_node_leaves_its_allocations_to_the_schedulers(log):
    log.put_allocation()
    log.accept(register(replace(registration(), is_agent=True)))
    was = log.node()

    applied = log.apply(purge())

    assert log.state.node(N1) is None
    assert log.state.node_secrets == log.state.admissions == {}
    assert log.state.allocations.keys() == {"a1"}
    assert applied.events[0] == NodePurged(N1, was)
    assert isinstance(applied.events[1], EvaluationCreated)
    (evaluation,) = log.state.evaluations.values()
    assert (evaluation.node_id, evaluation.create_time) == (id_of(N1), START_NS)
    assert evaluation.node_modify_index == evaluation.create_index == log.index
    assert log.state.table_index("nodes") == log.index


def test_purging_a_node_without_work_makes_no_evaluation():
    outcome = Log(register()).accept(purge())

    assert outcome.eval_ids == ()
    assert outcome.eval_create_index == 0


def test_two_nodes_are_purged_in_one_entry():
    log = Log(register(registration(N1), registration(N2), registration(N3)))

    applied = log.apply(purge(N1, N3, N1))

    assert log.state.node_keys == [N2]
    assert log.state.table_index("nodes") == log.index
    assert {("nodes", N1), ("nodes", N3)} < set(applied.keys)


def test_a_purge_with_one_unknown_node_removes_no_node(log):

    log.refuse(purge(N1, N2))

    assert log.state.node_keys == [N1]


def test_a_purged_node_registers_as_a_new_one():
    log = Log(register(), eligibility("ineligible"), purge())

    log.accept(register(registration(secret=OTHER_SECRET)))

    assert log.node().create_index == log.index
    assert log.messages() == ["Node registered"]
    assert log.node().scheduling_eligibility == "eligible"
    assert log.state.node_secrets == {N1: OTHER_SECRET}


def test_a_purge_evaluates_system_jobs_once_per_node():
    log = Log(register(registration(N1), registration(N2)))
    log.put_system_job()

    outcome = log.accept(purge(N1, N2))

    woken = [log.state.evaluations[id_].node_id for id_ in outcome.eval_ids]
    assert woken == [id_of(N1), id_of(N2)]


@pytest.mark.parametrize(
    ("version", "is_down", "other_owner", "is_purged"),
    [
        (7, True, None, True),
        (7, True, SHUTDOWN, True),
        (7, True, "oncall", False),
        (7, True, "rule:by-hand", False),
        (7, False, None, False),
        (6, True, None, False),
    ],
)
def test_a_held_node_is_purged_only_if_down_and_held_by_rules_alone(
    version, is_down, other_owner, is_purged
):
    log = Ruled(1, version)
    log.accept(put_rule())
    log.tell(1)
    assert log.act() == [1]
    if other_owner:
        log.accept(SetHold(at_ns=START_NS, key=N1, owner=other_owner, seed=SEED))
    if is_down:
        log.accept(miss())

    log.apply(purge())

    assert (log.state.node(N1) is None) is is_purged
