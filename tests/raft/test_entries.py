"""Tests how the body of a log entry is encoded and decoded."""

from compression import zstd

import pytest

from nodestate.errors import JournalError, RequestError
from nodestate.model.command import PurgeNodes
from nodestate.model.encoding import MSGPACK
from nodestate.model.node import NodeKey
from nodestate.model.outcome import IdempotencyKey, Origin, Request
from nodestate.raft import entries
from nodestate.raft.entries import Envelope, Noop
from nodestate.raft.members import Configuration
from nodestate.raft.messages import Formation
from tests.frames import without_size

ORIGIN = Origin("A", "boot", 7)
COMMAND = PurgeNodes(at_ns=1, keys=(NodeKey("n1"),), seed=bytes(16))


def test_an_entry_body_survives_the_round_trip():
    formation = Formation("c1", (("A", "a1"),))

    body = entries.encode_command(ORIGIN, COMMAND)
    assert body[0] == entries.COMMAND
    assert entries.decode_body(body) == Envelope(ORIGIN, COMMAND)
    assert entries.decode_body(entries.NOOP_BODY) == Noop(None)
    assert entries.decode_body(entries.encode_barrier(ORIGIN)) == Noop(ORIGIN)
    assert entries.decode_body(entries.encode_formation(formation)) == formation


def test_election_and_configuration_entries_carry_their_append_time():
    election = entries.encode_election("A", 5)
    configuration = entries.encode_configuration(Configuration(()), 6)

    assert entries.decode_body(election) == Noop(Origin("A", "", 0))
    assert entries.decode_body(configuration) == Configuration(())
    assert (entries.time_of(election), entries.time_of(configuration)) == (5, 6)


@pytest.mark.parametrize("ends_outage", [False, True])
def test_an_election_entry_records_whether_it_ends_an_outage(ends_outage):
    election = entries.encode_election("A", 5, ends_outage=ends_outage)

    assert entries.has_ended_outage(election) is ends_outage
    assert entries.decode_body(election) == Noop(Origin("A", "", 0))
    assert entries.time_of(election) == 5


@pytest.mark.parametrize("last", [b"\xa1\xff", b"\xff", b"\xcf" + b"\xff" * 8, b""])
def test_a_malformed_time_in_a_noop_entry_reads_as_zero(last):
    body = b"\x01" + (b"\x94" if last else b"\x93") + b"\xa1A\xa0\x00" + last

    assert entries.decode_body(body) == Noop(Origin("A", "", 0))
    assert entries.time_of(body) == 0


def test_a_command_entry_carries_its_origin_floor_and_idempotency_key():
    key = IdempotencyKey("k", bytes(32))

    body = entries.encode_command(ORIGIN, COMMAND, floor=5, idempotency=key)

    envelope = entries.decode_body(body)
    assert isinstance(envelope, Envelope)
    assert envelope.request() == Request(ORIGIN, 5, key)


def test_an_old_entry_without_floor_and_idempotency_key_is_decoded():
    body = b"\x00" + MSGPACK.encode([ORIGIN, COMMAND])

    envelope = entries.decode_body(body)

    assert isinstance(envelope, Envelope)
    assert envelope.command == COMMAND
    assert envelope.request() == Request(ORIGIN)


@pytest.mark.parametrize("body", [b"", b"\x03", b"\xff", b"\x00", b"\x02", b"\x01\xc0"])
def test_an_undecodable_body_is_a_journal_error(body):
    with pytest.raises(JournalError):
        entries.decode_body(body)


def test_a_too_deeply_nested_body_is_a_journal_error():
    with pytest.raises(JournalError):
        entries.decode_body(b"\x00" + b"\x91" * 5000 + b"\xc0")
    with pytest.raises(JournalError):
        entries.decode_body(b"\x00\x95\x93\xa1A\xa1b\x01\xc0\x00\xc0" + b"\x91" * 5000)


def test_a_body_cut_anywhere_is_an_error():
    body = entries.encode_command(ORIGIN, COMMAND)

    for length in range(len(body)):
        with pytest.raises(JournalError):
            entries.decode_body(body[:length])


def test_an_unknown_command_is_an_error():
    body = entries.encode_command(ORIGIN, COMMAND).replace(b"node.purge", b"node.purgf")

    with pytest.raises(JournalError, match="kind 0 cannot be read"):
        entries.decode_body(body)


def test_only_a_well_formed_entry_is_blamed_on_a_newer_version():
    body = entries.encode_command(ORIGIN, COMMAND)
    unknown = body.replace(b"node.purge", b"node.purgf")

    for one, is_newer in ((unknown, True), (b"\x09", True), (body[:-1], False)):
        with pytest.raises(JournalError) as raised:
            entries.decode_body(one)
        assert ("written by a newer version" in str(raised.value)) == is_newer


def test_a_pickle_is_not_run():
    with pytest.raises(JournalError):
        entries.decode_body(b"\x00cos\nsystem\n(S'true'\ntR.")


def test_a_peer_may_propose_commands_and_barriers_only():
    entries.check_proposed(entries.encode_command(ORIGIN, COMMAND))
    entries.check_proposed(entries.encode_barrier(ORIGIN))
    with pytest.raises(RequestError):
        entries.check_proposed(entries.encode_formation(Formation("c", ())))
    with pytest.raises(JournalError):
        entries.check_proposed(b"\x09")


def purging(count):
    return PurgeNodes(at_ns=1, keys=(NodeKey("n" * 31),) * count, seed=bytes(16))


def test_a_large_command_is_compressed_and_counts_with_its_plain_size():
    plain = entries.encode_command(ORIGIN, purging(1000))
    body = entries.encode_command(ORIGIN, purging(1000), may_compress=True)

    assert len(body) < len(plain) / 10
    assert entries.plain_size(body) == entries.plain_size(plain) == len(plain)
    assert entries.decode_body(body) == Envelope(ORIGIN, purging(1000))


@pytest.mark.parametrize("count", [1, entries.BODY_BYTES_MAX // 32 + 1])
def test_small_and_oversized_commands_are_not_compressed(count):
    body = entries.encode_command(ORIGIN, purging(count), may_compress=True)

    assert body[0] == entries.COMMAND


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"no frame",
        zstd.compress(MSGPACK.encode([ORIGIN, COMMAND]))[:-1],
        zstd.compress(bytes(entries.BODY_BYTES_MAX)),
        without_size(b"x"),
    ],
    ids=["empty", "foreign", "cut off", "too large", "of unknown size"],
)
def test_a_compressed_command_that_cannot_be_read_is_an_error(payload):
    with pytest.raises(JournalError):
        entries.decode_body(bytes([entries.COMPRESSED_COMMAND]) + payload)
