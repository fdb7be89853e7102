"""Tests that the lab's replay of a log modifies a node exactly when the state machine does."""

from random import Random

import msgspec

from cluster.checkers.log import Replay
from cluster.checkers.logs import changes_of
from cluster.history import Entry, Verb
from cluster.simulation.sender import command_of
from nodestate.fsm.machine import apply
from nodestate.model.command import (
    ConditionReport,
    ExpireConditions,
    MissHeartbeats,
    SetConditions,
    SuspectNodes,
)
from nodestate.model.conditions import UNREACHABLE
from nodestate.model.encoding import encode_json
from tests.build import new_state

KEYS = ("n1",)


def draw_command(rng, index):
    at_ns = 100 + index + rng.choice((0, 0, 0, 50))
    report = ConditionReport(
        rng.choice(("disk", "disk", UNREACHABLE)),
        rng.choice((False, False, False, True, None)),
        source=rng.choice("aaab"),
        ttl=rng.choice((0, 10, 10, 10)),
    )
    spares = rng.random() < 0.2
    reporting = SetConditions(
        at_ns=at_ns, key="n1", reports=(report,), spares_other_sources=spares
    )
    verb = rng.choice([Verb.REGISTER, Verb.READY] * 3 + [Verb.PURGE])
    seen_index = rng.choice((0, index - 1, index - 2))
    return rng.choice(
        [
            *[reporting] * 4,
            command_of(f"op{index}", verb, "n1", at_ns=at_ns),
            ExpireConditions(at_ns=at_ns, keys=KEYS),
            MissHeartbeats(at_ns=at_ns, keys=KEYS, seed=b"", seen_index=seen_index),
            SuspectNodes(
                at_ns=at_ns, keys=KEYS, heard=rng.choice(((), KEYS)), seed=b""
            ),
        ]
    )


def test_the_model_and_the_state_machine_modify_a_node_at_the_same_indexes():
    rng, state = Random(1), new_state()
    entries, modified = [], []
    for index in range(2, 1500):
        command = draw_command(rng, index)
        before = state.node("n1")
        apply(state, index, command)
        if state.node("n1") != before:
            modified.append(index)
        changes = changes_of(msgspec.json.decode(encode_json(command)))
        entries.append(Entry(index=index, changes=tuple(changes)))

    assert Replay(entries).nodes["n1"].indexes[1:] == modified
