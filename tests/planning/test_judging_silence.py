"""Tests whether a node that missed its heartbeat is judged to be down, or the
network to be in doubt.
"""

import math

import pytest

from nodestate.fsm.disconnects import is_retired
from nodestate.fsm.state import State
from nodestate.model.node import INELIGIBLE, DrainStrategy
from nodestate.planning.doubts import (
    FleetSilence,
    Judgement,
    SilentNode,
    is_cut,
    judge,
)
from tests.build import allocation, key, new_state, node

DOWN, DOUBTED, UNDECIDED = Judgement.DOWN, Judgement.DOUBTED, Judgement.UNDECIDED
NOW_S = 100.0
SINCE_S = 80.0
SILENT = SilentNode(SINCE_S)


def fleet(*, silent=(SINCE_S,), heard=0, unheard=0, doubted=0, cuts=()):
    """`heard` nodes were heard since `SINCE_S`; `unheard` ones were not, but are not late."""
    heard_s = [-math.inf] * (len(silent) + unheard) + [SINCE_S] * heard
    return FleetSilence(heard_s, silent, doubted, cuts, window_s=20.0, grace_s=10.0)


CUT = fleet(heard=2, cuts=[85.0])
CASES = {
    "one of three dies": (SILENT, fleet(heard=2), DOWN),
    "a fleet of one": (SILENT, fleet(), DOWN),
    "a straggler of a cut": (SILENT, CUT, DOUBTED),
    "a cut as it fell silent": (SILENT, fleet(heard=2, cuts=[80.0]), DOUBTED),
    "a cut at the window's end": (SILENT, fleet(heard=2, cuts=[100.0]), DOUBTED),
    "a cut after the window": (SilentNode(79.0), fleet(heard=2, cuts=[100.0]), DOWN),
    "a cut before its silence": (SILENT, fleet(heard=2, cuts=[79.0]), DOWN),
    "two cuts": (SILENT, fleet(heard=2, cuts=[10.0, 90.0]), DOUBTED),
    "not covered": (SILENT._replace(is_covered=False), CUT, DOWN),
    "retired": (SILENT._replace(is_retired=True), CUT, DOWN),
    "it still gives signs": (SilentNode(None), CUT, DOWN),
    "an outage": (SILENT._replace(is_unheard_since_outage=True), fleet(heard=9), DOUBTED),
    "an outage, but retired": (
        SILENT._replace(is_unheard_since_outage=True, is_retired=True), fleet(), DOWN
    ),
    "an earlier leader's cut": (
        SILENT._replace(is_unheard_since_earlier_cut=True), fleet(heard=9), DOUBTED
    ),
    "nobody was heard since": (SILENT, fleet(unheard=1), UNDECIDED),
    "half were heard since": (SILENT, fleet(unheard=1, heard=2), DOWN),
    "two of many were heard": (SILENT, fleet(unheard=50, heard=2), UNDECIDED),
    "three of many were heard": (SILENT, fleet(unheard=50, heard=3), DOWN),
    "the wait for others is over": (SilentNode(70.0), fleet(unheard=1), DOWN),
}  # fmt: skip


@pytest.mark.parametrize("name", CASES)
def test_a_missed_heartbeat_is_judged_by_the_silence_of_the_other_nodes(name):
    silent, others, expected = CASES[name]

    assert judge(silent, others, NOW_S) is expected


@pytest.mark.parametrize(
    ("silence", "expected"),
    [
        (fleet(), False),
        (fleet(silent=[80.0, 90.0], heard=1), True),
        (fleet(silent=[80.0, 90.0], heard=2), False),
        (fleet(silent=[80.0, 90.0], unheard=2), False),
        (fleet(silent=[79.0, 90.0]), False),
        (fleet(silent=[10.0, 20.0, 80.0, 90.0], heard=1), True),
        (fleet(doubted=1, heard=1), True),
        (fleet(doubted=1, heard=2), False),
    ],
)
def test_a_partition_is_assumed_if_most_nodes_and_at_least_two_just_fell_silent(
    silence, expected
):
    assert is_cut(silence, NOW_S) is expected


@pytest.mark.parametrize(
    ("fields", "work", "expected"),
    [
        ({}, None, False),
        ({"scheduling_eligibility": INELIGIBLE}, None, True),
        ({"drain_strategy": DrainStrategy()}, None, True),
        ({"scheduling_eligibility": INELIGIBLE}, {"client_status": "complete"}, True),
        ({"scheduling_eligibility": INELIGIBLE}, {"client_status": "unknown"}, False),
        ({"scheduling_eligibility": INELIGIBLE}, {"desired_status": "stop"}, False),
    ],
)
def test_a_node_is_retired_if_it_is_closed_and_nothing_runs_on_it(
    fields, work, expected
):
    state = new_state()
    state.put_at(State.nodes, key(1), node(1, **fields))
    if work:
        state.put(State.allocations, allocation(**work))

    assert is_retired(state, key(1)) is expected
