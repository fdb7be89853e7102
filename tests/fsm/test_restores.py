"""Tests that a snapshot restored through log entries replaces the state in one
step, or not at all.
"""

from functools import cache

import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

from nodestate.fsm import machine, restores
from nodestate.fsm.machine import EVERYTHING, Applied
from nodestate.fsm.restores import UNDER_WAY, UNKNOWN
from nodestate.fsm.state import BOOTSTRAP_KEY, State
from nodestate.model.acl import ACLBootstrap
from nodestate.model.command import RemoveRootKey
from nodestate.model.event import StateRestored
from nodestate.model.outcome import Accepted, Origin, RefusalCode, Refused, Request
from tests.build import key, new_state
from tests.fsm.entries import N1, N2, Log, drain, register, registration
from tests.fsm.images import encode_state, table_digests
from tests.fsm.invariants import worked_state
from tests.fsm.pooling import raise_version
from tests.fsm.saving import (
    abandon,
    add,
    adding,
    begin,
    finish,
    pieces_of,
    restoring,
    set_offset,
)
from tests.fsm.states import full_state
from tests.fsm.work import job, register_job
from tests.steps import finish as run_steps

KEPT = {
    "erasures",
    "join_tokens",
    "one_time_tokens",
    "accessors_by_one_time_digest",
    "sessions",
    "session_outcomes",
    "idempotency_keys",
    "idempotency_order",
}


class Replica(Log):
    """A state with two nodes, and the index of its last entry."""

    def __init__(self, state=None, index=1):
        self.state = state or new_state()
        self.index = index

    def apply(self, *commands):
        """Apply each, and return what the last one did."""
        applied = None
        for command in commands:
            machine.check(self.state, command)
            self.index += 1
            applied = machine.apply(self.state, self.index, command)
        assert applied is not None
        return applied

    def accept(self, *commands):
        outcome = self.apply(*commands).outcome
        assert isinstance(outcome, Accepted)
        return outcome


@pytest.fixture
def replica():
    replica = Replica()
    replica.accept(register(registration(N1), registration(key(7))))
    return replica


# Restored


def test_a_restore_replaces_the_state_with_the_saved_state():
    saved = full_state()
    replica = Replica(index=10_000)
    replica.accept(register(registration(key(7))))

    applied = replica.apply(*restoring(saved))

    assert applied.outcome == Accepted(index=replica.index, node_count=len(saved.nodes))
    assert applied.events == (StateRestored("r"),)
    set_offset(saved, replica.index)
    for name in {part.name for part in State.parts} - KEPT:
        assert getattr(replica.state, name) == getattr(saved, name), name
    assert set(replica.state.indexes.values()) == {replica.index}
    assert not replica.state.is_restoring


def test_a_restore_wakes_every_blocking_query(replica):
    assert replica.apply(*restoring(full_state())).keys == (EVERYTHING,)


def test_the_state_is_unchanged_until_a_restores_last_entry(replica):
    before = encode_state(replica.state)

    for command in restoring(full_state())[:-1]:
        applied = replica.apply(command)
        assert applied == Applied(Accepted(index=replica.index, node_count=2), (), ())
        assert encode_state(replica.state) == before
        assert replica.state.is_restoring


def test_entries_during_a_restore_apply_and_are_then_overwritten(replica):
    saved = full_state()
    *most, last = restoring(saved)

    replica.accept(*most)
    replica.accept(register(registration(key(8))))
    assert key(8) in replica.state.nodes
    replica.accept(last)

    assert replica.state.nodes.keys() == saved.nodes.keys()


def test_restored_records_have_no_index_above_that_of_the_restore(replica):
    saved = full_state()

    replica.accept(*restoring(saved))

    state = replica.state
    assert max(node.modify_index for node in saved.nodes.values()) > replica.index
    for node in state.nodes.values():
        assert 0 < node.create_index <= node.modify_index <= replica.index
        assert all(event.create_index <= replica.index for event in node.events)
    for evaluation in state.evaluations.values():
        assert evaluation.create_index <= evaluation.modify_index <= replica.index
        assert evaluation.node_modify_index <= replica.index
    for name, record in saved.nodes.items():
        capped = replace(record, create_index=0, modify_index=0, events=())
        kept = replace(state.nodes[name], create_index=0, modify_index=0, events=())
        assert kept == capped


def test_a_restore_keeps_the_remembered_outcomes_of_requests(replica):
    replica.index += 1
    asked = Request(Origin("B", "boot", 1), 1)
    told = machine.apply(replica.state, replica.index, drain(), asked)

    replica.accept(*restoring(full_state()))

    assert replica.state.sessions.keys() == {("B", "boot")}
    replica.index += 1
    again = machine.apply(replica.state, replica.index, drain(), asked)
    assert again.is_repeat
    assert again.outcome == told.outcome


@cache
def restore_steps():
    return [
        *restoring(full_state()),
        abandon(),
        *restoring(worked_state()),
        abandon("x"),
        register(),
        drain(),
    ]


@pytest.mark.slow
@given(st.data())
def test_replicas_agree_on_restore_steps_in_any_order(data):
    """Steps in any order, from servers that take over from each other, and other entries."""
    steps = restore_steps()
    log = data.draw(st.lists(st.sampled_from(steps), max_size=30))
    one, other = Replica(), Replica()

    for command in log:
        assert one.apply(command) == other.apply(command)

    assert table_digests(one.state) == table_digests(other.state)
    assert one.state.is_restoring == other.state.is_restoring


# Refused


def test_a_second_restore_is_refused_while_the_first_is_under_way(replica):
    pieces = pieces_of(full_state())
    replica.accept(begin(pieces))

    refused = replica.refuse(begin(pieces, "other"))

    assert refused == Refused(RefusalCode.CONFLICT, UNDER_WAY)
    replica.accept(*adding(pieces), finish())
    replica.accept(begin(pieces, "other"))


@pytest.mark.sweep
@pytest.mark.parametrize("command", [add(0, b""), finish(), abandon()])
def test_a_step_of_an_unknown_restore_is_refused(replica, command):
    expected = Refused(RefusalCode.NOT_FOUND, UNKNOWN)

    assert replica.refuse(command) == expected
    replica.accept(begin(pieces_of(full_state()), "other"))
    assert replica.refuse(command) == expected


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"restore_id": ""}, "an id of 0 characters"),
        ({"restore_id": "x" * 65}, "an id of 65 characters"),
        ({"byte_count": 0}, "a state of 0 bytes, at most 4294967296 are taken"),
        (
            {"byte_count": (4 << 30) + 1},
            "a state of 4294967297 bytes, at most 4294967296 are taken",
        ),
        ({"sha256": b"short"}, "a SHA-256 of 5 bytes"),
    ],
)
def test_a_restore_with_an_invalid_id_size_or_checksum_is_not_begun(
    replica, fields, reason
):
    refused = replica.refuse(begin([b"x"], **fields))

    assert refused == Refused(RefusalCode.INVALID, reason)
    assert not replica.state.is_restoring
    replica.accept(
        begin([b"x"]), abandon(), begin([b"x"], "x" * 64, byte_count=4 << 30)
    )


def test_a_piece_out_of_order_is_refused(replica):
    pieces = pieces_of(full_state())
    replica.accept(begin(pieces), add(0, pieces[0]))

    for number in (0, 2):
        refused = replica.refuse(add(number, pieces[number]))
        assert refused == Refused(RefusalCode.CONFLICT, f"piece {number} where 1 comes next")  # fmt: skip

    replica.accept(*adding(pieces)[1:], finish())


def test_a_piece_beyond_the_announced_size_is_refused(replica):
    pieces = pieces_of(full_state())
    replica.accept(begin(pieces[:1]), add(0, pieces[0]))

    assert "more than the" in replica.refuse(add(1, pieces[1])).reason


@pytest.mark.parametrize("piece", [b"", b"\xc1", b"junk"])
def test_an_unreadable_piece_ends_the_restore(replica, piece):
    pieces = pieces_of(full_state())
    replica.accept(begin(pieces), add(0, pieces[0]))

    refused = replica.refuse(add(1, piece))

    assert refused.code is RefusalCode.INVALID
    assert "the state cannot be restored: a piece cannot be read" in refused.reason
    assert not replica.state.is_restoring
    assert replica.refuse(finish()).code is RefusalCode.NOT_FOUND


def test_an_early_finish_is_refused_and_the_restore_can_continue(replica):
    pieces = pieces_of(full_state())
    replica.accept(begin(pieces), *adding(pieces)[:-1])

    assert "have come" in replica.refuse(finish()).reason

    replica.accept(adding(pieces)[-1], finish())


def test_a_restore_with_a_wrong_checksum_cannot_finish(replica):
    pieces = pieces_of(full_state())
    replica.accept(begin(pieces, sha256=bytes(32)), *adding(pieces))

    assert replica.refuse(finish()) == Refused(
        RefusalCode.INVALID, "the pieces do not have the SHA-256 that was announced"
    )


def test_pieces_that_are_not_a_whole_state_end_the_restore(replica):
    pieces = pieces_of(full_state())[:-1]
    replica.accept(begin(pieces), *adding(pieces))

    refused = replica.refuse(finish())

    assert f"restored: table {State.tables[-1].name} has 0 records" in refused.reason
    assert not replica.state.is_restoring


def test_an_abandoned_restore_is_over(replica):
    pieces = pieces_of(full_state())
    replica.accept(begin(pieces), add(0, pieces[0]), abandon())

    assert not replica.state.is_restoring
    assert replica.refuse(add(1, pieces[1])).code is RefusalCode.NOT_FOUND


def test_a_restore_that_takes_too_long_is_dropped(replica, monkeypatch):
    monkeypatch.setattr(restores, "RESTORE_ENTRIES_MAX", 5)
    pieces = pieces_of(full_state())
    replica.accept(begin(pieces))
    begun = replica.index

    while replica.index < begun + 5:
        replica.accept(register(registration(N2)))
        assert replica.state.is_restoring
    replica.accept(register(registration(N2)))

    assert not replica.state.is_restoring
    assert replica.refuse(add(0, pieces[0])).reason == UNKNOWN


def test_deciding_ahead_does_not_see_a_restore_that_the_entry_drops(monkeypatch):
    monkeypatch.setattr(restores, "RESTORE_ENTRIES_MAX", 0)
    log, command = Log(), RemoveRootKey(at_ns=1, key_id="unknown")
    log.accept(restoring(log.state)[0])
    index = log.index + 1

    decided = run_steps(machine.decide_ahead(log.state, index, command))
    applied = machine.apply(log.state, index, command, decided=decided)

    assert applied.outcome.code is RefusalCode.NOT_FOUND


def test_a_restore_does_not_reopen_the_acl_bootstrap():
    before, after = ACLBootstrap(modify_index=5), ACLBootstrap(modify_index=9)
    for restored, known in ((before, after), (None, after), (before, None)):
        saved, replica = new_state(), Replica()
        if restored is not None:
            saved.acl_bootstrap[BOOTSTRAP_KEY] = restored
        if known is not None:
            replica.state.acl_bootstrap[BOOTSTRAP_KEY] = known

        replica.apply(*restoring(saved))

        # Neither reset that was ever asked for is good for this one.
        bootstrap = replica.state.acl_bootstrap[BOOTSTRAP_KEY]
        assert bootstrap.modify_index == replica.index


def test_acls_that_were_never_bootstrapped_stay_so_after_a_restore():
    replica = Replica()
    replica.apply(*restoring(new_state()))

    assert not replica.state.acl_bootstrap


def test_a_restore_keeps_the_order_of_create_indexes():
    saved = full_state()
    replica = Replica()

    replica.accept(*restoring(saved))

    pairs = sorted(
        (record.create_index, getattr(replica.state, name)[id_].create_index)
        for name in ("nodes", "evaluations", "allocations", "deployments")
        for id_, record in getattr(saved, name).items()
    )
    assert pairs[-1][0] > replica.index
    assert [now for _, now in pairs] == sorted(now for _, now in pairs)


def test_a_namespace_gets_no_index_from_a_job_of_another_cluster():
    saved = Log(register_job(job(namespace="team")), version=4).state
    replica = Replica()
    replica.accept(*restoring(saved))

    replica.accept(raise_version())

    assert replica.state.namespaces["team"].modify_index == replica.index
