"""Tests that state digests are equal for equal states, show which table differs, and
are quick to renew.
"""

from hashlib import sha256

import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

from nodestate.fsm import machine
from nodestate.fsm.digests import (
    RECORDS_PER_STEP,
    Digester,
)
from nodestate.fsm.state import State
from nodestate.model.job import Job
from nodestate.model.node import NodePool
from tests.build import key, new_state, node
from tests.fsm.entries import N1, N2, N3
from tests.fsm.images import decode_state, encode_state, table_digests
from tests.fsm.invariants import FIRST_INDEX, worked_state
from tests.fsm.states import full_state
from tests.strategies import sequences, versions


def digest_with(digester, state):
    """Return the digests, and in how many steps they were made."""
    steps = digester.steps(state)
    count = 0
    while True:
        try:
            next(steps)
        except StopIteration as done:
            return done.value, count
        count += 1


def differing(one, other):
    return [name for (name, a), (_, b) in zip(one, other, strict=True) if a != b]


def test_the_digests_list_the_format_first_and_then_every_table():
    names = [name for name, _ in table_digests(full_state())]

    assert names[0].startswith("form-")
    assert names[1:] == [table.name for table in State.tables]
    assert len(set(dict(table_digests(full_state())).values())) == len(names)


def test_every_name_in_state_indexes_is_a_table():
    assert new_state().indexes.keys() <= {table.name for table in State.tables}


CHANGES = {
    "nodes": lambda state: state.put_at(
        State.nodes, N2, replace(state.nodes[N2], name="other")
    ),
    "node_secrets": lambda state: state.node_secrets.update({N2: b"other"}),
    "jobs": lambda state: state.put(State.jobs, Job(id="other")),
    "allocations": lambda state: state.put(
        State.allocations, replace(state.allocations["a1"], client_status="lost")
    ),
    "sessions": lambda state: setattr(state.sessions["A", "boot"], "floor", 9),
    "session_outcomes": lambda state: state.sessions["A", "boot"].outcomes.popitem(),
}


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("name", [table.name for table in State.tables])
def test_a_change_alters_only_the_digest_of_its_table(name):
    state = full_state()
    digester = Digester()
    before, _ = digest_with(digester, state)

    CHANGES.get(name, lambda state: getattr(state, name).popitem())(state)

    after, _ = digest_with(digester, state)
    assert differing(before, after) == [name]
    assert after == table_digests(state)


def test_a_tables_index_is_part_of_its_digest():
    state = full_state()
    before = table_digests(state)

    state.indexes["jobs"] += 1

    assert differing(before, table_digests(state)) == ["jobs"]


def test_a_decoded_state_has_the_same_digests():
    restored = decode_state(encode_state(full_state()))

    assert table_digests(restored) == table_digests(full_state())


@pytest.mark.slow
@pytest.mark.sweep
@given(versions, sequences(), st.sets(st.integers(0, 25)))
def test_cached_digests_equal_fresh_digests(version, applying, digested_at):
    """Digested now and then while entries come, as by a server that has just started."""
    state = worked_state(version)
    digester = Digester()
    for index, command in enumerate(applying, FIRST_INDEX):
        machine.apply(state, index, command)
        if index - FIRST_INDEX in digested_at:
            copy = state.shallow_copy()
            assert digest_with(digester, copy)[0] == table_digests(copy)

    assert digest_with(digester, state)[0] == table_digests(state)


class CountingSha:
    """Counts how often something is summed up."""

    def __init__(self, real):
        self.real = real
        self.count = 0

    def __call__(self, *content):
        self.count += 1
        return self.real(*content)


@pytest.fixture
def sums(monkeypatch):
    counting = CountingSha(sha256)
    monkeypatch.setattr("nodestate.fsm.digests.sha256", counting)
    return counting


def test_only_changed_records_are_hashed_again(sums):
    state = full_state()
    digester = Digester()
    digest_with(digester, state)

    sums.count = 0
    digest_with(digester, state.shallow_copy())
    unchanged = sums.count
    state.put_at(State.nodes, key(0), node(key(0)))
    state.put_at(State.nodes, N2, replace(state.nodes[N2], name="other"))
    state.remove(State.nodes, N1)
    sums.count = 0
    digest_with(digester, state)

    # One for each table, and for each session what is made anew to list it.
    assert unchanged == 1 + len(State.tables) + len(state.sessions)
    assert sums.count == unchanged + 2


def test_removing_a_tables_oldest_records_does_not_rehash_the_rest(sums):
    state = full_state()
    kept = next(iter(state.idempotency_keys.values()))
    for number in range(4 * RECORDS_PER_STEP):
        state.put_at(State.idempotency_keys, ("anonymous", str(number)), kept)
    digester = Digester()
    digest_with(digester, state)
    sums.count = 0
    digest_with(digester, state)
    unchanged = sums.count

    for _ in range(2 * RECORDS_PER_STEP):
        state.remove(State.idempotency_keys, state.idempotency_order[0])
    state.put_at(State.idempotency_keys, ("anonymous", "new"), kept)
    sums.count = 0
    digests, _ = digest_with(digester, state)

    assert sums.count == unchanged + 1
    assert digests == table_digests(state)


def test_the_digest_cache_holds_only_current_records(monkeypatch):
    state = full_state()
    digester = Digester()
    for _ in range(3):
        digest_with(digester, state)
    state.remove(State.nodes, N3)
    digest_with(digester, state)

    remembered = digester._remembered["nodes"]
    assert remembered.keys == state.node_keys
    assert len(remembered.digests) == 32 * len(state.nodes)


def test_digesting_a_large_state_yields_between_steps():
    state = new_state(version=0)
    for number in range(10 * RECORDS_PER_STEP):
        state.put_at(State.nodes, key(number), node(key(number)))
        state.put(State.node_pools, NodePool(name=str(number)))

    _, count = digest_with(Digester(), state)

    assert count == 21
