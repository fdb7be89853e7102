"""Loading a snapshot sorts each index once, and in steps."""

import random

import pytest

from nodestate.fsm import budgets, indexes
from nodestate.fsm.snapshot import StateLoader
from nodestate.fsm.state import State
from nodestate.fsm.tables import RUN_KEYS
from nodestate.model.node import Condition, NodeStatus
from nodestate.model.service import ServiceInstance
from nodestate.model.text import Timestamp
from tests.build import evaluation, key, new_state, node
from tests.fsm.saving import load, pieces_of
from tests.steps import finish
from tests.turns import Turns


def shuffled_state(count):
    """Return a state whose indexes have another order than the keys of their tables."""
    state = new_state()
    ranks = random.Random(1).sample(range(1, count + 1), count)
    for number, rank in enumerate(ranks):
        conditions = {"disk": Condition(name="disk", until=Timestamp(rank))}
        status = NodeStatus.READY if number else NodeStatus.DOWN
        record = node(number, create_index=rank, conditions=conditions, status=status)
        state.put_at(State.nodes, key(number), record)
        state.put_at(State.node_secrets, key(number), bytes(32))
        state.put(State.evaluations, evaluation(key(number), create_index=rank))
        instance = ServiceInstance(id=key(number), service_name=str(rank))
        state.put(State.services, instance)
    return state


@pytest.fixture(scope="module")
def states():
    return [shuffled_state(count) for count in (RUN_KEYS + 1, 2 * RUN_KEYS + 2)]


def fed_loader(state):
    loader = StateLoader()
    for piece in pieces_of(state):
        loader.feed(piece)
    return loader


@pytest.mark.slow
def test_loading_inserts_no_row_into_a_sorted_list(states, monkeypatch):
    """Each insertion moves half of the list, which takes quadratic time."""
    state = states[0]
    monkeypatch.delattr(budgets, "insort")
    monkeypatch.delattr(indexes, "insort")

    loaded = load(pieces_of(state))

    for name in (
        "budget_counts",
        "condition_ends",
        "evaluation_creations",
        "services_by_name",
        "services_by_tags",
    ):
        assert getattr(loaded, name) == getattr(state, name), name


@pytest.mark.slow
def test_no_step_of_the_sorting_grows_with_the_state(states):
    longest = []
    for state in states:
        turns = Turns()
        finish(turns.counted(fed_loader(state).sort_indexes()))
        longest.append(turns.longest)

    small, large = longest
    assert large < 1.5 * small


def test_the_nodes_are_sorted_while_later_tables_arrive(states):
    """The last entry of a restore is applied in one turn, and so has to find little to sort."""
    state = states[0]

    unfinished = fed_loader(state)._state

    assert unfinished.budget_counts == state.budget_counts
    assert unfinished.condition_ends == state.condition_ends
