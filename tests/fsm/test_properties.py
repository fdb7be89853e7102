"""Tests the properties of the state machine that must hold for every sequence of commands.

Drawing a sequence takes far longer than applying it, so each serves several properties.
"""

import math
import os
import subprocess
import sys
from itertools import count
from pathlib import Path
from typing import get_args
from unittest.mock import patch

import msgspec
import pytest
from hypothesis import HealthCheck, Phase, find, given, settings, strategies as st

from nodestate.fsm import clock_steps, machine
from nodestate.fsm.state import EVALUATIONS, NODES
from nodestate.model.command import (
    AdmitAgents,
    Command,
    MissExternalHeartbeats,
    RegisterNodes,
    ReportExternalNodes,
    SetForeignIndex,
)
from nodestate.model.encoding import MSGPACK
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import Accepted
from nodestate.model.settings import CLOCK
from nodestate.model.versions import CLOCK_STEPS_VERSION, EXTERNAL_NODES_VERSION
from nodestate.planning.drains import drain_commands, plan_drains
from tests.build import new_state
from tests.fsm.images import decode_state, encode_state
from tests.fsm.invariants import FIRST_INDEX, Before, as_stored, check, worked_state
from tests.fsm.replay import digests
from tests.fsm.saving import load, pieces_of, restoring, set_offset
from tests.rows import assert_rows
from tests.runner import sweeps
from tests.steps import finish
from tests.strategies import NOW_NS, drawn_kinds, registrations, sequences, versions
from tests.waiting import WORK_DEADLINE_S


def apply_all(state, applying, *, first_index=FIRST_INDEX):
    for index, command in enumerate(applying, first_index):
        machine.apply(state, index, command)
    return state


def registering(*batch):
    return RegisterNodes(at_ns=NOW_NS, registrations=batch, seed=bytes(16))


def accepted(applied):
    assert isinstance(applied.outcome, Accepted)
    return applied.outcome


def planned_drains(state):
    """What the leader would propose now."""
    plan = finish(plan_drains(state, NOW_NS))
    return tuple(drain_commands(plan, NOW_NS, lambda: bytes(16)))


@pytest.mark.sweep
@given(versions, sequences(), st.booleans())
def test_every_entry_keeps_the_invariants_on_every_replica(
    version, applying, is_drainer_running
):
    state, other = worked_state(version), worked_state(version)
    indexes = count(FIRST_INDEX)
    for command in applying:
        following = planned_drains(state) if is_drainer_running else ()
        for entry in (command, *following):
            index, before = next(indexes), Before(state)
            evaluations = dict(state.evaluations)
            machine.check(state, entry)
            assert encode_state(state) == before.content

            applied = machine.apply(state, index, entry)

            check(before, state, index, applied)
            # Whoever waits is woken by the keys alone: one left out is an endless wait.
            changed = {
                (table,) for table in changed_keys(before.indexes, state.indexes)
            }
            changed |= {(NODES, key) for key in changed_keys(before.nodes, state.nodes)}
            changed |= {
                (EVALUATIONS, key)
                for key in changed_keys(evaluations, state.evaluations)
            }
            assert changed <= set(applied.keys)
            machine.apply(other, index, *as_stored([entry]))
    assert encode_state(state) == encode_state(other)

    # The drainer comes to rest: after marks, and the ends of drains that had any.
    for _ in range(2):
        for entry in planned_drains(state):
            machine.apply(state, next(indexes), entry)
    assert planned_drains(state) == ()


def changed_keys(before, after):
    """Return the keys whose record came, went or was replaced."""
    return {
        key
        for key in before.keys() | after.keys()
        if before.get(key) is not after.get(key)
    }


@pytest.mark.sweep
@given(versions, sequences(), sequences())
def test_a_reloaded_state_applies_later_entries_like_the_original(
    version, applying, following
):
    """Whether it is decoded whole, loaded from pieces, or restored by entries."""
    state = apply_all(worked_state(version), applying)
    decoded, loaded = decode_state(encode_state(state)), load(pieces_of(state))
    assert pieces_of(loaded) == pieces_of(state)
    with patch.object(clock_steps, "STEP_NS_MIN", math.inf):  # its age is no step
        restored = apply_all(
            new_state(version=version), restoring(state), first_index=100
        )
    expected = apply_all(worked_state(version), applying)
    if version >= CLOCK_STEPS_VERSION and expected.logged_steps:
        expected.settings[CLOCK] = msgspec.structs.replace(
            expected.settings[CLOCK], logged=()
        )
    expected.indexes = dict(restored.indexes)
    set_offset(expected, max(restored.indexes.values()))

    for states in ((state, decoded, loaded), (expected, restored)):
        assert len({encode_state(one) for one in states}) == 1
        for index, command in enumerate(following, 200):
            first, *others = [machine.apply(one, index, command) for one in states]
            assert others == [first] * len(others)
        assert len({encode_state(one) for one in states}) == 1


@pytest.mark.sweep
@given(
    versions, sequences(min_size=0, max_size=5), st.lists(registrations(), max_size=5)
)
def test_a_batch_of_registrations_equals_the_same_registrations_one_by_one(
    version, applying, batch
):
    state = apply_all(worked_state(version), applying)
    other = decode_state(encode_state(state))
    index = FIRST_INDEX + len(applying)
    if state.version < EXTERNAL_NODES_VERSION:  # the whole batch would be refused
        batch = [one for one in batch if not one.node.external]

    together = machine.apply(state, index, registering(*batch))

    alone = [machine.apply(other, index, registering(one)) for one in batch]
    assert accepted(together).registrations == tuple(
        result for applied in alone for result in accepted(applied).registrations
    )
    assert encode_state(state) == encode_state(other)


# The strategies reach every command about nodes, and both kinds of node

NOT_DRAWN = {AdmitAgents, SetForeignIndex}
"""Commands about nodes that only tests by example apply. Add no more."""


def about_nodes(kinds):
    return {kind for kind in kinds if kind.__struct_config__.tag.startswith("node")}


def test_the_hypothesis_strategy_covers_every_node_command():
    assert_rows(
        "commands() in tests/strategies.py",
        about_nodes(drawn_kinds()),
        "the union Command in nodestate/model/command.py",
        about_nodes(get_args(Command)) - NOT_DRAWN,
    )


FIRST_FOUND = settings(
    max_examples=1000, derandomize=True, database=None, phases=[Phase.generate]
)


@pytest.mark.slow
@pytest.mark.parametrize("is_external", [False, True])
def test_a_drawn_registration_adds_a_node_of_either_kind(is_external):
    def adds_node(registration):
        state = apply_all(new_state(), [registering(registration)])
        return [bool(node.external) for node in state.nodes.values()] == [is_external]

    find(registrations(), adds_node, settings=FIRST_FOUND)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [MissExternalHeartbeats, ReportExternalNodes])
def test_a_drawn_sequence_marks_an_external_node_down(kind):
    def marks_down(applying):
        state = worked_state()
        for index, command in enumerate(applying, FIRST_INDEX):
            events = machine.apply(state, index, command).events
            if isinstance(command, kind) and any(
                event.node.external and event.node.status is NodeStatus.DOWN
                for event in events
            ):
                return True
        return False

    find(sequences(), marks_down, settings=FIRST_FOUND)


# Strings hash differently in every process; the state must not show it


ROOT = Path(__file__).parent.parent.parent
LOG_COUNT = 100


def drawn_logs():
    """Draw logs by the strategies: the same ones in every run."""
    logs = []

    @settings(
        max_examples=len(sweeps.sliced(range(LOG_COUNT))),
        derandomize=True,
        database=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    @given(sequences(min_size=5))
    def draw(commands):
        logs.append([MSGPACK.encode(command) for command in commands])

    draw()
    return logs


def replayed(path, *, hash_seed):
    result = subprocess.run(
        [sys.executable, "-m", "tests.fsm.replay", str(path)],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": str(hash_seed)},
        capture_output=True,
        text=True,
        timeout=WORK_DEADLINE_S,
        check=True,
    )
    return result.stdout.split("\n")


@pytest.mark.slow
@pytest.mark.sweep
def test_replays_give_the_same_digests_under_any_hash_seed(tmp_path):
    logs = drawn_logs()
    path = tmp_path / "logs"
    path.write_bytes(msgspec.msgpack.encode(logs))

    here = digests(logs)

    assert len(here) >= len(sweeps.sliced(range(LOG_COUNT)))
    assert len(set(here)) > len(here) / 4
    assert replayed(path, hash_seed=1) == here
    assert replayed(path, hash_seed=2) == here
