"""The body of a log entry: one byte for its kind, then its content.

The first four kinds have PySyncObj's numbers. An entry that cannot be decoded is never skipped: a
server of a newer release may have applied it, and the servers' states would differ from there on.
"""

from typing import Annotated, Final

import msgspec

from nodestate.errors import JournalError, RequestError
from nodestate.formats.compressed import decompress_frame, frame_compressor, stated_size
from nodestate.model.command import Command
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.outcome import IdempotencyKey, Origin, Request
from nodestate.raft.members import Configuration
from nodestate.raft.messages import Formation
from nodestate.storage.snapshot_format import NEWER

COMMAND: Final = 0
NOOP: Final = 1
FORMATION: Final = 2
CONFIGURATION: Final = 3
COMPRESSED_COMMAND: Final = 4
"""The kind of a command that is stored as one zstd frame."""

# A frame holds 8 MiB; the rest is room for the message around one entry.
BODY_BYTES_MAX: Final = (8 << 20) - (64 << 10)
COMPRESSED_BYTES_MIN: Final = 16 << 10
"""Smaller commands are not compressed. Compression saves memory, because the log since the last
snapshot is kept in memory. A large plan shrinks to a tenth."""

FROM_NEWER_RELEASE: Final = f"{NEWER}, so run that version"
"""The error text for an entry with an unknown kind, command or value. Such an entry is taken to
come from a newer release, because a damaged entry would have failed its checksum before."""

COMMAND_MARK: Final = bytes([COMMAND])
NOOP_BODY: Final = bytes([NOOP])
ELECTION_BOOT_ID: Final = ""
CONFIGURATION_MARK: Final = bytes([CONFIGURATION])


class Envelope(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A command, with the ids by which the state machine recognises a repeat of it.

    `origin` is the id of the proposal, and includes a sequence number. The proposer no longer waits
    for its proposals with a sequence below `floor`, so the state machine may forget their outcomes.
    """

    origin: Origin
    command: Command
    floor: int = 0
    idempotency: IdempotencyKey | None = None

    def request(self) -> Request:
        """Return the origin, floor and idempotency key, by which the outcome is remembered."""
        return Request(self.origin, self.floor, self.idempotency)


class Noop(msgspec.Struct, frozen=True, gc=False):
    """An entry that changes no state. A barrier and a term's first entry have an `origin`."""

    origin: Origin | None


Body = Envelope | Noop | Formation | Configuration

_origin_decoder: Final = msgpack_decoder(Origin)
_envelope_decoder: Final = msgpack_decoder(Envelope)
_formation_decoder: Final = msgpack_decoder(Formation)
_configuration_decoder: Final = msgpack_decoder(Configuration)
_items_decoder: Final = msgpack_decoder(list[msgspec.Raw])
_time_decoder: Final[msgspec.msgpack.Decoder[int]] = msgspec.msgpack.Decoder(
    Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
)


def encode_command(
    origin: Origin,
    command: Command,
    *,
    floor: int = 0,
    idempotency: IdempotencyKey | None = None,
    may_compress: bool = False,
) -> bytes:
    """Return the body of an entry that carries a command.

    With `may_compress`, a command of at least `COMPRESSED_BYTES_MIN` is compressed. A command
    that is too large for an entry raises nothing here. `Envelope` describes the other fields.
    """
    encoded = MSGPACK.encode(Envelope(origin, command, floor, idempotency))
    # A command over the size limit is left uncompressed, so that proposing it is refused.
    if may_compress and COMPRESSED_BYTES_MIN <= len(encoded) < BODY_BYTES_MAX:
        return bytes([COMPRESSED_COMMAND]) + frame_compressor(level=1)(encoded)
    return COMMAND_MARK + encoded


def plain_size(body: bytes) -> int:
    """Return a body's size in bytes without compression. The body must be decodable."""
    if body[0] != COMPRESSED_COMMAND:
        return len(body)
    return 1 + stated_size(body[1:])


def encode_barrier(origin: Origin) -> bytes:
    """Return the body of a barrier: a no-op entry that its proposer waits for."""
    return NOOP_BODY + MSGPACK.encode(origin)


def encode_election(leader_id: str, at_ns: int, *, ends_outage: bool = False) -> bytes:
    """Return the body of a term's first entry: a no-op that names the leader and the time.

    The body has the form of a barrier's, with the time as a fourth item after the origin's three
    fields. If the election ends an outage of the servers, `true` follows as a fifth item.
    `decode_body` skips extra items in every release; `time_of` and `has_ended_outage` read them.
    """
    items: list[object] = [leader_id, ELECTION_BOOT_ID, 0, at_ns]
    if ends_outage:
        items.append(True)
    return NOOP_BODY + MSGPACK.encode(items)


def has_ended_outage(election: bytes) -> bool:
    """Say whether a term's first entry, given as its body, marks the end of an outage."""
    items = _items_decoder.decode(election[1:])
    return [bytes(item) for item in items[4:5]] == [MSGPACK.encode(True)]


def time_of(body: bytes) -> int:
    """Return when an election or a configuration was appended; 0 if the body has no time."""
    try:
        items = _items_decoder.decode(body[1:])
        # The time follows an election's three fields of origin, or a configuration's members.
        time_position = 3 if body[0] == NOOP else 1
        return _time_decoder.decode(items[time_position])
    except msgspec.MsgspecError, IndexError:
        return 0


def encode_formation(formation: Formation) -> bytes:
    """Return the body of the log's first entry, which names the cluster and its founders."""
    return bytes([FORMATION]) + MSGPACK.encode(formation)


def encode_configuration(configuration: Configuration, at_ns: int = 0) -> bytes:
    """Return the body of an entry that sets the cluster's members, with its time `at_ns`."""
    return bytes([CONFIGURATION]) + MSGPACK.encode((configuration.members, at_ns))


def decode_body(body: bytes) -> Body:
    """Decode the body of an entry; raises JournalError if it is damaged or of unknown kind."""
    if not body:
        raise JournalError("entry without a kind")
    kind, payload = body[0], body[1:]
    try:
        if kind == COMMAND:
            return _envelope_decoder.decode(payload)
        if kind == COMPRESSED_COMMAND:
            encoded = decompress_frame(payload, BODY_BYTES_MAX - 1)
            return _envelope_decoder.decode(encoded)
        if kind == NOOP:
            return Noop(_origin_decoder.decode(payload) if payload else None)
        if kind == FORMATION:
            return _formation_decoder.decode(payload)
        if kind == CONFIGURATION:
            return _configuration_decoder.decode(payload)
    except msgspec.ValidationError as error:
        raise JournalError(
            f"entry of kind {kind} cannot be read: {FROM_NEWER_RELEASE} ({error})"
        ) from error
    except (
        msgspec.MsgspecError,
        NotImplementedError,  # what msgspec says to an extension type
        RecursionError,
        ValueError,
    ) as error:
        raise JournalError(f"entry of kind {kind} cannot be read: {error}") from error
    raise JournalError(f"entry of unknown kind {kind}: {FROM_NEWER_RELEASE}")


def check_proposed(body: bytes) -> Envelope | Noop:
    """Check a body that a peer proposes, before it enters the log; return it decoded.

    Raises JournalError if the body cannot be decoded: such an entry would stop every server.
    Raises RequestError if the body would set the members.
    """
    decoded = decode_body(body)
    if isinstance(decoded, Formation | Configuration):
        raise RequestError("who the members are cannot be proposed by a member")
    return decoded
