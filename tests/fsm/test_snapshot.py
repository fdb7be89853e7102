"""Tests how the state is encoded as a snapshot and loaded again."""

import hashlib
from contextlib import suppress

import msgspec
import pytest
from msgspec.structs import replace

from nodestate.errors import SnapshotError
from nodestate.fsm import snapshot as pieces_module
from nodestate.fsm.snapshot import (
    RECORDS_PER_PIECE,
    StateLoader,
    encode_pieces,
    record_fields,
)
from nodestate.fsm.state import State
from nodestate.model.admission import Admission
from nodestate.model.batch import LaunchCursor
from nodestate.model.deployment import Deployment
from nodestate.model.encoding import MSGPACK
from nodestate.model.evaluation import Evaluation
from nodestate.model.node import NodePool, NodeStatus
from nodestate.model.node_rule import RuleCase
from nodestate.model.service import ServiceReport
from nodestate.model.settings import StateVersion
from nodestate.model.versions import LATEST_VERSION
from tests.build import key, new_state, node
from tests.fsm.entries import (
    N1,
    N2,
    N3,
    Log,
    drain,
    emit,
    evaluate,
    miss,
    register,
    registration,
)
from tests.fsm.images import FORMAT_VERSION, decode_state, digest, encode_state
from tests.fsm.saving import (
    load,
    pieces_of,
)
from tests.fsm.states import full_state
from tests.fsm.test_golden import WHOLE
from tests.fsm.work import WEB, WorkLog, placement, register_job, stop_job
from tests.runner import sweeps

FIELDS = record_fields(State.tables, LATEST_VERSION)


def full_log():
    log = Log()
    log.put_system_job()
    log.put_allocation()
    log.accept(
        register(
            registration(N3),
            registration(N1, **WHOLE),
            registration(N2, status=NodeStatus.DOWN),
        )
    )  # fmt: skip
    log.accept(drain(accessor_id="op", meta={"why": "x"}))
    log.accept(emit("line"))
    log.accept(miss(N1))
    log.accept(evaluate(N1))
    return log


def small_log():
    """A log with a record in every table, small enough to be damaged at every byte."""
    log = Log(register())
    log.put_system_job()
    log.put_allocation()
    log.accept(evaluate())
    return log


def test_a_decoded_state_equals_the_encoded_state():
    state = full_log().state

    restored = decode_state(encode_state(state))

    for name in vars(new_state()):
        assert getattr(restored, name) == getattr(state, name), name
    assert encode_state(restored) == encode_state(state)


def test_an_empty_state_survives_encoding_and_decoding():
    assert encode_state(decode_state(encode_state(new_state()))) == encode_state(
        new_state()
    )


def test_the_encoded_state_does_not_depend_on_the_order_of_writes():
    one, other = new_state(), new_state()
    for node_key in (N1, N2, N3):
        one.put_at(State.nodes, node_key, node(node_key, meta={"a": "1", "b": "2"}))
        one.node_secrets[node_key] = b"s"
    for node_key in (N3, key(4), N1, N2):
        other.put_at(State.nodes, node_key, node(node_key, meta={"b": "2", "a": "1"}))
        other.node_secrets[node_key] = b"s"
    other.remove(State.nodes, key(4))
    other.remove(State.node_secrets, key(4))

    assert encode_state(one) == encode_state(other)


def test_a_table_index_missing_from_a_snapshot_is_0():
    content = msgspec.msgpack.decode(encode_state(full_log().state))
    del content["indexes"]["jobs"]

    assert decode_state(msgspec.msgpack.encode(content)).table_index("jobs") == 0


def test_the_digest_is_the_sha256_of_the_encoded_state():
    state = full_log().state

    assert digest(state) == hashlib.sha256(encode_state(state)).hexdigest()


@pytest.mark.parametrize("version", [0, FORMAT_VERSION + 1])
def test_another_format_is_refused(version):
    content = msgspec.msgpack.decode(encode_state(new_state()))
    content["version"] = version

    with pytest.raises(SnapshotError, match=f"format {version}, this server reads 1"):
        decode_state(msgspec.msgpack.encode(content))


def test_a_snapshot_cut_anywhere_is_refused():
    content = encode_state(small_log().state)

    for length in range(len(content)):
        with pytest.raises(SnapshotError):
            decode_state(content[:length])
    with pytest.raises(SnapshotError):
        decode_state(content + b"\0")


@pytest.mark.slow
def test_a_flipped_byte_raises_nothing_but_snapshot_error():
    """No other error comes out; that what is read is right is for the file's checksum."""
    content = encode_state(small_log().state)

    for position in range(len(content)):
        damaged = bytearray(content)
        damaged[position] ^= 0xFF
        try:
            decode_state(bytes(damaged))
        except SnapshotError:
            continue


# A state to pieces and back, and every piece that does not fit refused


def wide_state():
    """A state whose nodes take three pieces."""
    state = new_state()
    for number in range(2 * RECORDS_PER_PIECE + 1):
        state.put_at(State.nodes, key(number), node(key(number)))
    return state


def changed(piece, **fields):
    return msgspec.msgpack.encode({**msgspec.msgpack.decode(piece), **fields})


def test_a_state_loaded_from_pieces_equals_the_original():
    state = full_state()

    restored = load(pieces_of(state))

    for name in vars(new_state()):
        assert getattr(restored, name) == getattr(state, name), name
    assert pieces_of(restored) == pieces_of(state)


def test_an_empty_state_is_one_piece():
    empty = new_state(version=0)
    assert len(pieces_of(empty)) == 1
    assert encode_state(load(pieces_of(empty))) == encode_state(empty)


def test_the_pieces_do_not_depend_on_the_order_of_writes():
    one, other = new_state(), new_state()
    for number in range(500):
        evaluation = Evaluation(id=f"{number:05d}")
        one.put(State.evaluations, evaluation)
        other.put(State.evaluations, Evaluation(id=f"{499 - number:05d}"))
    for number in (1, 2):
        one.put_at(
            State.nodes, key(number), node(key(number), meta={"a": "1", "b": "2"})
        )
        other.put_at(
            State.nodes,
            key(3 - number),
            node(key(3 - number), meta={"b": "2", "a": "1"}),
        )

    assert pieces_of(one) == pieces_of(other)


def test_a_table_with_many_records_is_split_into_pieces():
    assert len(pieces_of(wide_state())) == len(pieces_of(new_state())) + 3
    assert load(pieces_of(wide_state())).nodes == wide_state().nodes


def test_pieces_are_bounded_in_bytes(monkeypatch):
    """Evaluations had megabytes each, and 64 of them more than a snapshot can hold."""
    monkeypatch.setattr(pieces_module, "PIECE_BYTES", 1500)
    state = full_state()
    for number in range(200):
        state.put_at(
            State.nodes, key(number), node(key(number), name="x" * (number % 7) * 300)
        )
    one_record = max(len(MSGPACK.encode(one)) for one in state.nodes.values())

    pieces = pieces_of(state)

    assert max(map(len, pieces)) < 1500 + 3 * one_record
    assert load(pieces).nodes == state.nodes
    assert pieces_of(load(pieces)) == pieces


def test_a_piece_nested_too_deeply_is_refused():
    nested = b"\x91" * 1_000_000 + b"\xc0"
    head = b"\x81" + msgspec.msgpack.encode("unknown") + nested

    with pytest.raises(SnapshotError, match="nested too deeply"):
        load([head])


def test_encoding_a_large_table_yields_empty_pieces_as_pauses():
    state = new_state()
    for number in range(5000):
        state.put(State.node_pools, NodePool(name=str(number)))

    assert b"" in list(encode_pieces(state))


@pytest.mark.parametrize("place", [0, 1, 2, 3])
def test_a_snapshot_with_a_missing_piece_is_refused(place):
    pieces = pieces_of(wide_state())
    del pieces[place]

    with pytest.raises(SnapshotError):
        load(pieces)


@pytest.mark.parametrize("place", [0, 1, 2])
def test_a_piece_that_comes_twice_is_refused(place):
    pieces = pieces_of(full_state())
    pieces.insert(place, pieces[place])

    with pytest.raises(SnapshotError):
        load(pieces)


@pytest.mark.slow
def test_pieces_in_another_order_are_refused():
    pieces = pieces_of(full_state())

    for at in range(1, len(pieces) - 1):
        with pytest.raises(SnapshotError):
            load([*pieces[:at], pieces[at + 1], pieces[at], *pieces[at + 2 :]])


def test_keys_out_of_order_are_refused():
    evaluations = [Evaluation(id="b"), Evaluation(id="a")]
    rows = [(evaluation.id, evaluation) for evaluation in evaluations]
    head = changed(pieces_of(new_state(version=0))[0], counts={"evaluations": 2})

    with pytest.raises(SnapshotError, match="keys of table evaluations are out of ord"):
        load([head, MSGPACK.encode(("evaluations", rows))])


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("table", "record", "text"),
    [
        (State.nomad_task_tokens, {}, "no allocation gone, but its tokens"),
        (State.service_reports, ServiceReport(), "no allocation gone, but its report"),
        (State.admissions, Admission(), "no node gone, but its admission"),
        (State.deployments, Deployment(id="gone"), "job of deployment gone is missing"),
        (
            State.rule_cases,
            RuleCase(rule="gone", node_key=N1),
            "node rule of case gone is",
        ),
        (
            State.launch_cursors,
            LaunchCursor(namespace="default", job_id="gone", after_s=0, create_index=1),
            "job 'gone' has a launch cursor",
        ),
    ],
)
def test_a_record_without_its_owner_is_refused(table, record, text):
    state = full_state()
    state.put_at(table, "gone", record)

    with pytest.raises(SnapshotError, match=text):
        load(pieces_of(state))


def test_a_table_with_fewer_records_than_it_says_is_refused():
    pieces = pieces_of(full_state())
    counts = msgspec.msgpack.decode(pieces[0])["counts"]
    pieces[0] = changed(pieces[0], counts={**counts, "jobs": 99})

    with pytest.raises(SnapshotError, match=r"table jobs has \d+ records, expected 99"):
        load(pieces)


def test_a_snapshot_without_pieces_is_refused():
    with pytest.raises(SnapshotError, match="no pieces"):
        load([])


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"version": 2}, "has format 2, this server reads 1"),
        ({"counts": {"volumes": 1}}, "newer version of nodestate: it has a table vol"),
        (
            {"fields": {"Node": FIELDS["Node"] + 1}},
            f"newer version.*: Node has {FIELDS['Node'] + 1} fields",
        ),
        ({"fields": {"Volume": 3}}, "newer version of nodestate: Volume has 3 fields"),
    ],
)
def test_a_snapshot_with_a_newer_format_table_or_field_is_refused(fields, text):
    with pytest.raises(SnapshotError, match=text):
        load([changed(pieces_of(new_state(version=0))[0], **fields)])


def test_a_snapshot_with_a_newer_state_version_is_refused():
    """Whoever went on from it by the older ones would make another state than others."""
    state = new_state()
    state.settings[StateVersion.kind] = StateVersion(number=LATEST_VERSION)
    assert load(pieces_of(state)).version == LATEST_VERSION

    state.settings[StateVersion.kind] = StateVersion(number=LATEST_VERSION + 1)
    with pytest.raises(SnapshotError, match="newer version"):
        load(pieces_of(state))


def test_a_piece_of_an_unknown_table_is_refused():
    head = pieces_of(new_state(version=0))[0]

    with pytest.raises(SnapshotError, match="newer version"):
        load([head, msgspec.msgpack.encode(("volumes", []))])


def test_a_snapshot_with_fewer_tables_and_fields_loads():
    """It knew fewer tables, and fewer fields of what it knew."""
    head = pieces_of(new_state(version=0))[0]
    counts = msgspec.msgpack.decode(head)["counts"]
    del counts["idempotency_keys"]

    state = load(
        [changed(head, counts=counts, indexes={"nodes": 5}, fields={"Node": 1})]
    )

    assert state.table_index("nodes") == 5
    assert state.table_index("jobs") == 0


def test_the_snapshots_field_counts_include_nested_record_types():
    assert {"Node", "Driver", "Port", "DeviceLocality", "LastDrain", "NodeEvent", "Job", "Allocation", "Evaluation", "Accepted", "Refused", "KeptKey"} <= set(FIELDS)  # fmt: skip


def test_an_outcome_without_its_session_is_refused():
    pieces = pieces_of(full_state())
    del pieces[6]

    with pytest.raises(SnapshotError, match="no session of server A"):
        load(pieces)


@pytest.mark.release
@pytest.mark.sweep
def test_a_truncated_piece_is_refused_and_a_flipped_byte_raises_no_other_error():
    """No other error comes out; that what is read is right is for the file's checksum."""
    pieces = pieces_of(full_state())

    for place, piece in enumerate(pieces):
        before, after = pieces[:place], pieces[place + 1 :]
        # Densely through the first records; the later ones have the same fields.
        positions = [at for at in range(0, len(piece), 3) if at < 1500 or at % 13 == 0]
        positions = sweeps.sliced(positions)
        for at in positions[::5]:
            with pytest.raises(SnapshotError):
                load([*before, piece[:at], *after])
        for at in positions:
            damaged = piece[:at] + bytes([piece[at] ^ 0xFF]) + piece[at + 1 :]
            with suppress(SnapshotError):
                load([*before, damaged, *after])


def test_allocations_find_their_job_versions_after_loading_with_capped_indexes():
    """A job's `create_index` says which job it is: it stays, whatever else is capped."""
    log = WorkLog(register_job())
    log.place(placement("a-1"))
    log.accept(stop_job(is_purge=True))
    log.accept(register_job())
    log.place(placement("a-2"))
    loader = StateLoader()

    for piece in pieces_of(log.state):
        loader.feed(piece, index_max=7)

    loaded = loader.finish()
    for id_ in ("a-1", "a-2"):
        allocation = loaded.allocations[id_]
        assert (allocation.modify_index, allocation.alloc_modify_index) == (7, 7)
        ran, was = loaded.job_of(allocation), log.state.job_of(log.alloc(id_))
        assert ran is not None
        assert was is not None
        assert ran == replace(was, modify_index=7)
    assert loaded.jobs[WEB].create_index == log.job().create_index
    assert all(item.snapshot_index <= 7 for item in loaded.evaluations.values())
