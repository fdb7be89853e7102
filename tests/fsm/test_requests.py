"""Tests that a repeated request gets its first answer again, and is never applied twice."""

import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

from nodestate.fsm import machine, requests
from nodestate.fsm.machine import Applied
from nodestate.model.command import (
    CollectGarbage,
    RegisterNodes,
)
from nodestate.model.outcome import (
    KEY_REUSED,
    STALE_REQUEST,
    Accepted,
    IdempotencyKey,
    Origin,
    RefusalCode,
    Refused,
    Request,
)
from nodestate.model.versions import LATEST_VERSION
from tests.build import new_state
from tests.fsm.entries import (
    N1,
    N2,
    OTHER_SECRET,
    START_NS,
    emit,
    evaluate,
    register,
    registration,
)
from tests.fsm.images import decode_state, encode_state
from tests.fsm.invariants import FIRST_INDEX, as_stored, worked_state
from tests.fsm.pooling import raise_version
from tests.fsm.saving import restoring
from tests.strategies import sequences, versions

STALE = Refused(RefusalCode.STALE_REQUEST, STALE_REQUEST)
REUSED = Refused(RefusalCode.KEY_REUSED, KEY_REUSED)
PRINT = b"f" * 32
OTHER_PRINT = b"g" * 32
HOUR_NS = 3600 * 10**9


def request(
    sequence=1, floor=1, *, server_id="A", boot_id="boot", key="", fingerprint=PRINT
):
    idempotency = IdempotencyKey(key, fingerprint) if key else None
    return Request(Origin(server_id, boot_id, sequence), floor, idempotency)


def line(*, at_ns=START_NS, asked_by="anonymous"):
    return replace(emit("line"), at_ns=at_ns, asked_by=asked_by)


class Replica:
    """A state with a node, to which requests are applied, one index after the other."""

    def __init__(self, version=LATEST_VERSION):
        self.state = new_state(version=version)
        self.index = 1
        machine.apply(self.state, 1, register())

    def apply(self, asked, command=None):
        self.index += 1
        return machine.apply(self.state, self.index, command or line(), asked)

    def repeat(self, asked, command=None):
        """Apply what must change nothing at all."""
        before = encode_state(self.state)
        applied = self.apply(asked, command)
        assert (applied.events, applied.keys, applied.is_repeat) == ((), (), True)
        assert encode_state(self.state) == before
        return applied

    def key(self, sequence, name="k", fingerprint=PRINT, **fields):
        """Apply a request of its own with a caller's key."""
        asked = request(sequence, key=name, fingerprint=fingerprint)
        return self.apply(asked, line(**fields))

    def line_count(self):
        return len(self.state.nodes[N1].events) - 1


def outcomes_kept(replica):
    (session,) = replica.state.sessions.values()
    return sorted(session.outcomes)


# The proposer's id


def test_a_request_is_applied_once_however_often_it_comes():
    replica = Replica()

    first = replica.apply(request())
    again = replica.repeat(request())

    assert isinstance(first.outcome, Accepted)
    assert first.outcome.index == 2
    assert not first.is_repeat
    assert again.outcome == first.outcome
    assert replica.line_count() == 1


def test_a_refusal_is_remembered_too():
    replica = Replica()

    first = replica.apply(request(), evaluate(N2))
    replica.apply(request(2), register(registration(N2)))

    assert replica.repeat(request(), evaluate(N2)).outcome == first.outcome


def test_another_sequence_boot_id_or_server_id_makes_a_new_request():
    replica = Replica()

    for asked in (
        request(),
        request(2),
        request(boot_id="later"),
        request(server_id="B"),
    ):
        assert not replica.apply(asked).is_repeat

    assert replica.line_count() == 4


@pytest.mark.parametrize(
    ("applied", "kept", "stale"),
    [
        ([(3, 1), (1, 1), (2, 1)], [1, 2, 3], (0, 1)),  # in any order
        ([(9, 1), (10, 5), (5, 1)], [5, 9, 10], (4, 1)),  # though it never came
        ([(1, 1), (6, 4), (5, 1)], [5, 6], (3, 1)),  # a late entry lowers no floor
        ([(1, 1)], [1], (5, 6)),  # below its own floor
        ([(1, 1), (2**62 + 1, 2**62)], [2**62 + 1], (1, 1)),
        ([], [], (5, 2)),  # a session that may have been forgotten
        ([], [], (0, 1)),
        ([], [], (1, 7)),
    ],
)
def test_a_sequence_below_the_floor_is_refused(applied, kept, stale):
    replica = Replica()
    for sequence, floor in applied:
        assert not replica.apply(request(sequence, floor)).is_repeat

    assert not applied or outcomes_kept(replica) == kept
    assert replica.repeat(request(*stale)).outcome == STALE


def test_an_entry_from_before_requests_were_remembered_is_applied_and_not_remembered():
    replica = Replica()
    other = Replica()

    for _ in range(2):
        replica.apply(request(floor=0, key="k"))
        other.index += 1
        machine.apply(other.state, other.index, line())

    assert replica.line_count() == 2
    assert encode_state(replica.state) == encode_state(other.state)


def test_outcomes_below_the_floor_are_forgotten_and_their_repeats_refused():
    replica = Replica()
    for sequence in (1, 2, 3):
        replica.apply(request(sequence))

    replica.apply(request(4, floor=3))

    assert outcomes_kept(replica) == [3, 4]
    assert replica.repeat(request(2)).outcome == STALE
    assert isinstance(replica.repeat(request(3)).outcome, Accepted)


def test_outcomes_of_a_session_are_bounded(monkeypatch):
    monkeypatch.setattr(requests, "OUTCOMES_MAX", 16)
    replica = Replica()

    for sequence in range(1, 100):
        replica.apply(request(sequence))
        assert len(outcomes_kept(replica)) <= 16

    assert outcomes_kept(replica)[-8:] == list(range(92, 100))
    assert replica.repeat(request(1)).outcome == STALE


def test_the_session_limit_evicts_least_recently_used_sessions_but_no_young_session(
    monkeypatch,
):
    monkeypatch.setattr(requests, "SESSIONS_MAX", 2)
    monkeypatch.setattr(requests, "SESSION_ENTRIES_MIN", 10)
    replica = Replica()
    for boot_id in ("a", "b", "c"):
        replica.apply(request(boot_id=boot_id))
    assert len(replica.state.sessions) == 3

    replica.index += 20
    replica.apply(request(2, boot_id="a"))
    replica.apply(request(boot_id="d"))

    assert replica.state.sessions.keys() == {("A", "a"), ("A", "d")}
    assert replica.repeat(request(3, 2, boot_id="b")).outcome == STALE


@pytest.mark.parametrize(("age", "is_kept"), [(9, True), (10, False)])
def test_a_session_is_young_for_an_exact_number_of_entries(monkeypatch, age, is_kept):
    monkeypatch.setattr(requests, "SESSIONS_MAX", 1)
    monkeypatch.setattr(requests, "SESSION_ENTRIES_MIN", 10)
    replica = Replica()
    replica.apply(request(boot_id="a"))

    replica.index += age - 1
    replica.apply(request(boot_id="b"))

    assert (("A", "a") in replica.state.sessions) is is_kept


def test_a_remembered_outcome_is_found_by_its_origin():
    replica = Replica()
    applied = replica.apply(request(7))

    found = requests.find_remembered(replica.state, Origin("A", "boot", 7))

    assert (found.index, found.outcome) == (2, applied.outcome)
    for origin in (Origin("A", "boot", 8), Origin("A", "later", 7)):
        assert requests.find_remembered(replica.state, origin) is None


# The caller's key


def test_a_repeated_idempotency_key_replays_the_first_outcome():
    replica = Replica()

    first = replica.key(1)
    again = replica.key(2)

    assert isinstance(first.outcome, Accepted)
    assert not first.outcome.is_replayed
    assert again == Applied(
        replace(first.outcome, is_replayed=True), (), (), is_repeat=True
    )
    assert replica.line_count() == 1


def test_an_idempotency_key_replays_a_refusal_though_the_command_would_now_succeed():
    replica = Replica()
    first = replica.apply(request(1, key="k"), evaluate(N2))
    replica.apply(request(2), register(registration(N2)))

    again = replica.apply(request(3, key="k"), evaluate(N2))

    assert isinstance(first.outcome, Refused)
    assert again.outcome == replace(first.outcome, is_replayed=True)


def test_an_idempotency_key_reused_for_another_request_is_refused():
    replica = Replica()
    replica.key(1)

    assert replica.key(2, fingerprint=OTHER_PRINT).outcome == REUSED
    assert replica.key(3, fingerprint=OTHER_PRINT).outcome == REUSED

    assert replica.key(4).is_repeat
    assert replica.line_count() == 1


def test_idempotency_keys_are_separate_per_caller():
    replica = Replica()
    replica.key(1, asked_by="one")

    assert not replica.key(2, asked_by="other", fingerprint=OTHER_PRINT).is_repeat
    assert replica.key(3, asked_by="one").is_repeat


def test_the_request_id_takes_precedence_over_the_idempotency_key():
    replica = Replica()
    first = replica.key(1)
    again = replica.key(2)

    assert replica.repeat(request(1, key="k", fingerprint=OTHER_PRINT)).outcome == first.outcome  # fmt: skip
    assert replica.repeat(request(2, key="k")).outcome == again.outcome
    assert replica.repeat(request(1)).outcome == first.outcome


def test_a_stale_request_does_not_use_up_its_idempotency_key():
    replica = Replica()

    replica.repeat(request(5, floor=3, key="k"))

    assert not replica.key(1).is_repeat


@pytest.mark.parametrize("hours", [25, -25, 100_000])
def test_no_servers_clock_expires_a_key(hours):
    replica, wrong_ns = Replica(), START_NS + hours * HOUR_NS
    replica.key(2, "first", at_ns=wrong_ns)
    replica.key(3)
    replica.key(4, "other", at_ns=wrong_ns + 25 * HOUR_NS)

    assert replica.key(5).is_repeat
    assert replica.key(6, "first", at_ns=wrong_ns).is_repeat


def test_the_leader_expires_keys_by_index_and_a_late_entry_revives_none():
    replica = Replica()
    old = replica.key(2, "old").outcome.index
    replica.key(3, "young")
    for sequence, index in ((4, old), (5, old - 1)):
        replica.apply(
            request(sequence), CollectGarbage(at_ns=0, expired_keys_index=index)
        )

    assert replica.key(6, "young").is_repeat
    assert not replica.key(7, "old").is_repeat
    assert replica.key(8, "old").is_repeat


def test_a_restored_snapshot_of_another_cluster_expires_no_key():
    replica, other = Replica(), Replica()
    other.apply(None, CollectGarbage(at_ns=0, expired_keys_index=1000))
    replica.key(1)

    *_, last = (replica.apply(None, one) for one in restoring(other.state))

    assert last.events
    assert replica.key(2).is_repeat


def test_a_state_without_a_version_has_expired_no_key():
    assert requests.expired_keys_index(new_state(version=0)) == 0


def test_before_version_4_a_key_expires_by_the_times_in_the_log():
    replica = Replica(version=3)
    replica.key(1)

    at_ns = START_NS + requests.KEY_AGE_NS
    assert replica.key(2, at_ns=at_ns).is_repeat
    assert replica.key(3, at_ns=at_ns, fingerprint=OTHER_PRINT).is_repeat
    assert not replica.key(4, at_ns=at_ns + 1, fingerprint=OTHER_PRINT).is_repeat
    assert replica.key(5, fingerprint=OTHER_PRINT).is_repeat
    assert len(replica.state.idempotency_keys) == 1


def test_a_clock_that_goes_back_revives_no_expired_idempotency_key():
    replica = Replica(version=3)
    replica.key(1, "old")
    replica.key(2, "ahead", at_ns=START_NS + requests.KEY_AGE_NS + 1)

    assert [key for _, key in replica.state.idempotency_keys] == ["ahead"]
    assert not replica.key(3, "late").is_repeat
    assert replica.key(4, "ahead", at_ns=START_NS - HOUR_NS).is_repeat


def test_an_idempotency_key_from_a_slow_clock_does_not_expire_early():
    replica = Replica()
    replica.key(1, "now")
    replica.key(2, "behind", at_ns=START_NS - 2 * requests.KEY_AGE_NS)

    assert replica.key(3, "behind", at_ns=START_NS + HOUR_NS).is_repeat


def test_keys_are_bounded_by_number_the_oldest_go_first(monkeypatch):
    monkeypatch.setattr(requests, "KEYS_MAX", 3)
    replica = Replica()

    for sequence in range(1, 6):
        replica.key(sequence, f"k{sequence}")
        assert len(replica.state.idempotency_keys) <= 3

    assert [key for _, key in replica.state.idempotency_keys] == ["k3", "k4", "k5"]


def test_an_agent_that_is_refused_uses_up_no_key():
    replica = Replica(version=2)
    wrong = register(registration(N1, secret=OTHER_SECRET))
    replica.apply(request(1), register(registration(N1)))

    for sequence, version in ((2, False), (4, True)):
        if version:
            replica.apply(request(3), raise_version())
        applied = replica.apply(request(sequence, key=f"k{sequence}"), wrong)
        assert isinstance(applied.outcome, Accepted)
        assert applied.outcome.registrations[0].refused

    # Before every server knew that rule, it did.
    assert [key for _, key in replica.state.idempotency_keys] == ["k2"]


def test_a_batchs_idempotency_key_counts_once_per_registration_toward_the_limit(
    monkeypatch,
):
    monkeypatch.setattr(requests, "KEYS_MAX", 5)
    replica = Replica()
    batch = register(registration(N1), registration(N2), registration(N1, secret=OTHER_SECRET))  # fmt: skip

    replica.key(1, "before")
    replica.apply(request(2, key="batch"), batch)
    assert [key for _, key in replica.state.idempotency_keys] == ["before", "batch"]
    replica.key(3, "after")

    assert [key for _, key in replica.state.idempotency_keys] == ["batch", "after"]


def test_an_outcome_larger_than_the_key_limit_is_kept_and_evicts_the_others(
    monkeypatch,
):
    monkeypatch.setattr(requests, "KEYS_MAX", 2)
    replica = Replica()
    batch = register(*[registration()] * 9)

    replica.key(1, "before")
    replica.apply(request(2, key="batch"), batch)

    assert replica.apply(request(3, key="batch"), batch).is_repeat
    assert len(replica.state.idempotency_keys) == 1


# Whatever the log


def entry_lists():
    """Return requests of two servers, each with its sequences, some with keys."""

    def with_requests(applying, choices):
        last = {"A": 0, "B": 0}
        floors = {"A": 1, "B": 1}
        found = []
        for command, (is_a, lag, key) in zip(applying, choices, strict=False):
            server_id = "A" if is_a else "B"
            last[server_id] += 1
            sequence = last[server_id]
            if sequence > 1:
                floors[server_id] = max(floors[server_id], sequence - lag)
            asked = request(sequence, floors[server_id], server_id=server_id, key=key)
            found.append((asked, command))
        return found

    choices = st.tuples(
        st.booleans(), st.integers(0, 4), st.sampled_from(("", "k1", "k2"))
    )
    return st.builds(
        with_requests, sequences(), st.lists(choices, min_size=20, max_size=20)
    )


def apply_all(state, log, first_index=FIRST_INDEX):
    return [
        machine.apply(state, index, command, asked)
        for index, (asked, command) in enumerate(log, first_index)
    ]


@pytest.mark.slow
@pytest.mark.sweep
@given(
    versions, entry_lists(), st.lists(st.tuples(st.integers(0, 40), st.integers(0, 40)))
)
def test_repeated_entries_anywhere_in_the_log_do_not_change_the_state(
    version, log, repeats
):
    with_repeats = [(entry, False) for entry in log]
    for what, where in repeats:
        if log:
            first = with_repeats.index((log[what % len(log)], False))
            position = first + 1 + where % (len(with_repeats) - first)
            with_repeats.insert(position, (log[what % len(log)], True))
    state, other = worked_state(version), worked_state(version)

    first_outcomes = {}
    for index, ((asked, command), is_again) in enumerate(with_repeats, FIRST_INDEX):
        applied = machine.apply(state, index, command, asked)
        if is_again:
            assert applied.is_repeat
            assert applied.outcome in (first_outcomes[asked.origin], STALE)
        else:
            assert applied == machine.apply(other, index, command, asked)
            first_outcomes[asked.origin] = applied.outcome

    assert encode_state(state) == encode_state(other)


@pytest.mark.slow
@pytest.mark.sweep
@given(versions, entry_lists())
def test_two_replicas_remember_the_same_outcomes(version, log):
    one, other = worked_state(version), worked_state(version)
    stored = as_stored([command for _, command in log])

    applied = apply_all(one, log)
    again = apply_all(
        other, [(asked, command) for (asked, _), command in zip(log, stored, strict=True)]
    )  # fmt: skip

    assert applied == again
    assert encode_state(one) == encode_state(other)


@pytest.mark.slow
@pytest.mark.sweep
@given(versions, entry_lists(), st.integers(0, 20))
def test_a_decoded_state_keeps_its_sessions_and_idempotency_keys(version, log, cut):
    state = worked_state(version)
    apply_all(state, log[:cut])

    restored = decode_state(encode_state(state))

    assert restored.sessions == state.sessions
    assert list(restored.idempotency_keys.items()) == list(state.idempotency_keys.items())  # fmt: skip
    following = [*log[cut:], *log]
    first_index = FIRST_INDEX + len(log)
    assert apply_all(restored, following, first_index) == apply_all(state, following, first_index)  # fmt: skip
    assert encode_state(restored) == encode_state(state)


@pytest.mark.slow
@pytest.mark.sweep
@given(versions, entry_lists())
def test_a_key_is_applied_once_for_each_caller(version, log):
    state = worked_state(version)

    applied = apply_all(state, log)

    asked = [
        ((command.asked_by, asked.idempotency.key), command, result.outcome)
        for (asked, command), result in zip(log, applied, strict=True)
        if asked.idempotency is not None and not result.is_repeat
    ]
    used = [key for key, command, told in asked if requests.uses_up_key(command, told)]
    assert len(used) == len(set(used))
    # Those of agents that were refused are kept up to a version of the state.
    assert set(used) <= state.idempotency_keys.keys() <= {key for key, *_ in asked}


def test_a_replayed_batch_keeps_the_result_of_each_registration():
    replica = Replica()
    batch = register(registration(N1, secret=OTHER_SECRET), registration(N2))
    assert isinstance(batch, RegisterNodes)

    first = replica.apply(request(key="k"), batch)
    restored = decode_state(encode_state(replica.state))

    again = machine.apply(restored, 9, batch, request(2, key="k"))
    assert isinstance(first.outcome, Accepted)
    assert again.outcome == replace(first.outcome, is_replayed=True)
