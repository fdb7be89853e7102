"""Tests that the lab's model of a node agrees with the state machine, step by step."""

import pytest
from hypothesis import given, strategies as st

from cluster.checkers.node_model import STATES, STEPS
from cluster.history import ABSENT, Answer, Verb
from cluster.simulation.sender import _ANSWERS, command_of, state_of
from cluster.workload.clients import WEIGHTS
from nodestate.fsm.machine import apply
from nodestate.model.command import CompletedDrain, CompleteDrains
from nodestate.model.outcome import Accepted
from tests.build import new_state

VERBS = [*WEIGHTS, Verb.MISS, Verb.END_DRAIN]


def test_the_model_matches_the_state_machine_for_each_verb_in_each_state():
    ways = {ABSENT: []}
    for before in (reached := [ABSENT]):
        for verb in VERBS:
            play([*ways[before], verb])
            if (after := STEPS[verb][before].after) not in ways:
                ways[after] = [*ways[before], verb]
                reached.append(after)
    assert "ready ineligible held by eligibility,lab draining" in ways


@pytest.mark.slow
@given(st.lists(st.sampled_from(VERBS), max_size=30))
def test_the_model_matches_the_state_machine_on_sequences_of_verbs(verbs):
    play(verbs)


def play(verbs):
    state, expected = new_state(), ABSENT
    for index, verb in enumerate(verbs, 2):
        node = state.node("n1")
        if verb is Verb.END_DRAIN:
            drain = CompletedDrain("n1", node.modify_index if node else 0)
            command = CompleteDrains(at_ns=index, drains=(drain,))
        else:
            command = command_of(f"op{index}", verb, "n1", at_ns=index)

        outcome = apply(state, index, command).outcome

        expected, answer, is_change = STEPS[verb][expected]
        is_done = isinstance(outcome, Accepted)
        assert (Answer.DONE if is_done else _ANSWERS[outcome.code]) is answer
        assert bool(is_done and outcome.index) is is_change
        assert state_of(state.node("n1")) == expected


def test_every_verb_has_a_step_from_every_state():
    assert all(set(steps) == set(STATES) for steps in STEPS.values())
    assert set(STEPS) == set(Verb)
