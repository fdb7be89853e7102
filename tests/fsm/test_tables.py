"""Tests that the declared tables cover the whole state, and how their records are sorted,
loaded and observed.
"""

import random

import pytest

from nodestate.errors import SnapshotError
from nodestate.fsm.state import State
from nodestate.fsm.tables import RUN_KEYS, Change, in_order
from nodestate.model.node import NodePool
from tests import build
from tests.build import new_state
from tests.fsm.states import full_state


def test_a_table_loaded_from_its_items_has_the_same_records():
    state, other = full_state(), new_state(version=0)

    for table in State.tables:
        items = [item for item in table.items(state) if item is not None]
        assert len(items) == table.count(state) > 0, table.name
        table.load(other, items)
        list(table.sort_indexes(other))

    for name in (part.name for part in State.parts):
        assert getattr(other, name) == getattr(state, name), name


def test_observers_hear_of_each_record_before_and_after():
    state, changes = new_state(), []
    state.on_change.append(changes.append)
    first, second = NodePool(name="gpu"), NodePool(name="gpu", description="fast")

    state.put(State.node_pools, first)
    state.put(State.node_pools, second)
    state.remove(State.node_pools, "gpu")
    state.remove(State.node_pools, "gpu")

    pairs = (None, first), (first, second), (second, None)
    assert changes == [Change("node_pools", "gpu", *pair) for pair in pairs]
    assert state.shallow_copy().on_change == []


def test_an_observer_can_rebuild_the_tables_from_the_changes():
    """Events are not: a purge also drops a summary, and old versions go without one."""
    tables = {table.name: {} for table in State.tables if table.is_restored}

    def follow(change):
        records = tables.get(change.table)
        if records is not None:
            assert records.pop(change.key, None) is change.before
            records.update({} if change.after is None else {change.key: change.after})

    state = full_state(observer=follow)

    assert tables == {name: getattr(state, name) for name in tables}


def test_sorting_yields_a_pause_after_each_run_of_keys():
    keys = [f"{number:05d}" for number in range(3 * RUN_KEYS)]
    shuffled = list(keys)
    random.Random(1).shuffle(shuffled)

    steps = list(in_order(shuffled))

    assert [key for key in steps if key is not None] == keys
    assert steps[:3] == [None] * 3


def test_a_key_that_is_there_twice_is_refused():
    state = full_state()
    (table,) = [table for table in State.tables if table.name == "idempotency_keys"]
    items = [item for item in table.items(state) if item is not None]

    with pytest.raises(SnapshotError, match="is there twice"):
        table.load(state, items)


def test_a_write_skips_an_index_whose_field_is_unset_before_and_after(monkeypatch):
    state = build.new_state()
    seen = []
    monkeypatch.setattr(
        State.described_keys, "update", lambda *given: seen.append(given[-1].name)
    )

    for name, text in {"new": "", "set": "x", "unset": "", "plain": ""}.items():
        node = build.node(1, name=name, status_description=text)
        state.put_at(State.nodes, build.key(1), node)

    assert seen == ["set", "unset"]
