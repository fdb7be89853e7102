"""Messages between servers: values to bytes and back, without I/O.

A frame is a big-endian length of four bytes and that many bytes of msgpack. The length is checked
before the rest of the frame is awaited. Fields are written by position, so a new field goes last,
with a default that means what the previous release means. Tags never change.
"""

from collections import deque
from collections.abc import Callable
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from nodestate.errors import FrameError, NoLeaderError, TooBusyError
from nodestate.storage.journal import Journal
from nodestate.storage.records import Entry, Natural

PROTOCOL_VERSION: Final = 1
FRAME_BYTES_MAX: Final = 8 << 20
HANDSHAKE_FRAME_BYTES_MAX: Final = 16 << 10
ID_LENGTH_MAX: Final = 255
REASON_LENGTH_MAX: Final = 2048
MEMBERS_MAX: Final = 16
CHUNK_BYTES_MAX: Final = 256 << 10
DIGESTS_MAX: Final = 64
LENGTH_BYTES: Final = 4

Id = Annotated[str, Meta(max_length=ID_LENGTH_MAX)]
Reason = Annotated[str, Meta(max_length=REASON_LENGTH_MAX)]
Members = Annotated[tuple[tuple[Id, Id], ...], Meta(max_length=MEMBERS_MAX)]
Addresses = Annotated[tuple[tuple[Id, Id, Id], ...], Meta(max_length=MEMBERS_MAX)]
Digest = Annotated[bytes, Meta(max_length=64)]
Digests = Annotated[tuple[tuple[Id, Digest], ...], Meta(max_length=DIGESTS_MAX)]


class Formation(msgspec.Struct, frozen=True, array_like=True):
    """How a cluster began: its id, and its first members as (server id, incarnation).

    `addresses` are (server id, peer address, HTTP address). A cluster that was formed before this
    field existed has none, and each server takes the addresses from its settings.
    """

    cluster_id: Id
    members: Members
    addresses: Addresses = ()


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The first message of a server that dials a peer.

    `address` is where peers reach the sender, and `called_id` is the server that the sender wants
    to reach. `members_index` is the index of the sender's latest configuration entry, and
    `has_moved` says that the sender's addresses are newer than that entry's.

    `state_version` is as in `Welcome`.
    """

    protocol: Natural
    server_id: Id
    incarnation: Id
    formation: Formation | None
    address: Id = ""
    called_id: Id = ""
    http_address: Id = ""
    members_index: Natural = 0
    has_moved: bool = False
    state_version: Natural = 0


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The answer of a server that accepts the connection.

    `state_version` is the newest state version whose rules the server knows. `rpc_address` is
    where agents reach the server, or "". The defaults let the `Welcome` of any release be decoded,
    so that an old server is refused with the reason.
    """

    server_id: Id
    incarnation: Id
    formation: Formation | None
    state_version: Natural = 0
    rpc_address: Id = ""
    release: Id = "0.1.0"


class HelloRefusal(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The answer of a server that refuses the connection."""

    reason: Reason


class RequestVote(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Ask for a vote or a pre-vote; `incarnation` is the candidate's."""

    term: Natural
    last_index: Natural
    last_term: Natural
    is_pre_vote: bool = False
    is_transfer: bool = False
    incarnation: Id = ""


class VoteReply(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """Grant or refuse a vote or a pre-vote; `incarnation` is copied from the request.

    With a granted vote, `reports_outage` says that the voter has had no leader since its start, or
    for many election timeouts.
    """

    term: Natural
    is_granted: bool
    is_pre_vote: bool = False
    incarnation: Id = ""
    reports_outage: bool = False


class AppendEntries(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """The leader's entries after (`prev_index`, `prev_term`); without entries, a heartbeat.

    `heard_sequence` is the latest message to which the leader has this follower's reply. The
    follower thus knows that this message was sent after that reply. It is 0 while the leader is
    not sure that it still leads.

    `is_commit_only` marks a message that is sent just to move the commit index. A follower whose
    log matches need not answer it.
    """

    term: Natural
    prev_index: Natural
    prev_term: Natural
    commit_index: Natural
    sequence: Natural
    entries: tuple[Entry, ...]
    heard_sequence: Natural = 0
    is_commit_only: bool = False


class AppendReply(msgspec.Struct, frozen=True, array_like=True, tag=13, gc=False):
    """A follower's reply to `AppendEntries`.

    On success, `match_index` is the last matching entry that is durable on the follower. On a
    rejection, `conflict_index` and `conflict_term` hint at where the follower's log differs.
    """

    term: Natural
    sequence: Natural
    is_success: bool
    match_index: Natural
    conflict_index: Natural
    conflict_term: Natural


class Proposal(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """A command on its way to the leader."""

    proposal_id: Natural
    body: bytes


class ProposalReply(msgspec.Struct, frozen=True, array_like=True, tag=15, gc=False):
    """The index and term at which the leader appended a proposal, or why it refused to."""

    proposal_id: Natural
    index: Natural
    term: Natural
    reason: Reason


class PeerRequest(msgspec.Struct, frozen=True, array_like=True, tag=16, gc=False):
    """A request that never enters the log; `kind` selects the handler."""

    request_id: Natural
    body: bytes
    kind: Natural = 0


class PeerReply(msgspec.Struct, frozen=True, array_like=True, tag=17, gc=False):
    """The reply to a `PeerRequest`, or the reason why it was refused."""

    request_id: Natural
    body: bytes
    reason: Reason


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag=18, gc=False):
    """A piece of the leader's snapshot file. The next piece is sent after the reply to this one.

    `index` and `last_term` are those of the entry that the snapshot ends with.
    """

    term: Natural
    sequence: Natural
    index: Natural
    last_term: Natural
    total_bytes: Natural
    offset: Natural
    data: Annotated[bytes, Meta(max_length=CHUNK_BYTES_MAX)]


class SnapshotReply(msgspec.Struct, frozen=True, array_like=True, tag=19, gc=False):
    """How much of a snapshot a follower has received, and whether it has installed the snapshot.

    A `reason` says why the follower cannot install the snapshot from these bytes.
    """

    term: Natural
    sequence: Natural
    index: Natural
    received_bytes: Natural
    is_installed: bool
    reason: Reason = ""


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    """The leader of this term asks a follower to take over."""

    term: Natural


class StateDigest(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False):
    """The digests of a server's tables after entry `index`, by table name."""

    index: Natural
    digests: Digests


class DigestVerdict(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    """The majority's digests after entry `index`; empty if no majority agrees."""

    index: Natural
    digests: Digests


Message = (
    RequestVote
    | VoteReply
    | AppendEntries
    | AppendReply
    | Proposal
    | ProposalReply
    | PeerRequest
    | PeerReply
    | SnapshotChunk
    | SnapshotReply
    | TimeoutNow
    | StateDigest
    | DigestVerdict
)
HandshakeMessage = Hello | Welcome | HelloRefusal
EngineMessage = (
    RequestVote
    | VoteReply
    | AppendEntries
    | AppendReply
    | SnapshotChunk
    | SnapshotReply
    | TimeoutNow
)
"""The messages that `Engine` handles; the replica handles the others."""

Send = Callable[[str, Message], bool]
"""Send a message to the peer with this id; returns `False` if that is not possible now."""


# Reasons for which a server refuses work, as it sends them to other servers.
TOO_MANY_PROPOSALS: Final = "too many writes are under way (proposals_max)"
TOO_MANY_PEER_REQUESTS: Final = "too many requests are under way between the servers"
TOO_MUCH_UNCOMMITTED: Final = "too much waits for a majority of the servers"
_OVERLOADED: Final = (TOO_MANY_PROPOSALS, TOO_MANY_PEER_REQUESTS, TOO_MUCH_UNCOMMITTED)

_ENCODER: Final = msgspec.msgpack.Encoder()
_MESSAGES: Final[msgspec.msgpack.Decoder[Message]] = msgspec.msgpack.Decoder(Message)
_HELLOS: Final = msgspec.msgpack.Decoder(Hello)
_ANSWERS: Final[msgspec.msgpack.Decoder[Welcome | HelloRefusal]] = (
    msgspec.msgpack.Decoder(Welcome | HelloRefusal)
)


def encode_frame(message: Message | HandshakeMessage) -> bytes:
    """Return the frame of a message; `FrameError` if it is too large."""
    body = _ENCODER.encode(message)
    bytes_max = FRAME_BYTES_MAX
    if isinstance(message, HandshakeMessage):
        bytes_max = HANDSHAKE_FRAME_BYTES_MAX
    if len(body) > bytes_max:
        raise FrameError(f"frame of {len(body)} bytes, at most {bytes_max} allowed")
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


class FrameReader[T]:
    """Turns a stream of bytes, fed in pieces of any size, into messages.

    Buffers at most one frame and the piece that was fed last. After a `FrameError` the reader
    cannot be used any more, because the start of the next frame is unknown.
    """

    __slots__ = ("_bytes_max", "_decoder", "_kept_bytes", "_needed_bytes", "_pieces")

    def __init__(self, decoder: msgspec.msgpack.Decoder[T], bytes_max: int) -> None:
        self._decoder = decoder
        self._bytes_max = bytes_max
        self._pieces: list[bytes] = []
        self._kept_bytes = 0
        self._needed_bytes = LENGTH_BYTES

    def kept_bytes(self) -> int:
        """Return how many bytes of an unfinished frame are buffered."""
        return self._kept_bytes

    def feed(self, data: bytes) -> list[T]:
        """Return the messages that `data` completes, which may be none.

        Raises `FrameError` for a frame that is too large or cannot be decoded.
        """
        self._pieces.append(data)
        self._kept_bytes += len(data)
        if self._kept_bytes < self._needed_bytes:
            # Pieces are joined only when something can be read: a large frame that
            # trickles in is copied once, not once per piece.
            return []
        buffer = data if len(self._pieces) == 1 else b"".join(self._pieces)
        messages, offset = self._read_frames(buffer)
        rest = buffer[offset:]
        self._pieces = [rest] if rest else []
        self._kept_bytes = len(rest)
        return messages

    def _read_frames(self, buffer: bytes) -> tuple[list[T], int]:
        """Return the messages of the complete frames, and the offset at which the rest begins."""
        messages: list[T] = []
        view = memoryview(buffer)
        offset = 0
        while True:
            start = offset + LENGTH_BYTES
            if start > len(buffer):
                self._needed_bytes = LENGTH_BYTES
                return messages, offset
            length = int.from_bytes(view[offset:start], "big")
            if length > self._bytes_max:
                raise FrameError(
                    f"frame of {length} bytes, at most {self._bytes_max} allowed"
                )
            end = start + length
            if end > len(buffer):
                self._needed_bytes = LENGTH_BYTES + length
                return messages, offset
            messages.append(self._decode(view[start:end]))
            offset = end

    def _decode(self, body: memoryview) -> T:
        try:
            return self._decoder.decode(body)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise FrameError(f"frame of {len(body)} bytes: {error}") from error


def message_reader() -> FrameReader[Message]:
    """Return a reader of the messages that follow the handshake."""
    return FrameReader(_MESSAGES, FRAME_BYTES_MAX)


def hello_reader() -> FrameReader[Hello]:
    """Return a reader of the `Hello` that opens a connection."""
    return FrameReader(_HELLOS, HANDSHAKE_FRAME_BYTES_MAX)


def answer_reader() -> FrameReader[Welcome | HelloRefusal]:
    """Return a reader of the answer to a `Hello`."""
    return FrameReader(_ANSWERS, HANDSHAKE_FRAME_BYTES_MAX)


def not_taken(reason: str) -> NoLeaderError:
    """Return the error for a server's refusal: TooBusyError if overloaded, else NoLeaderError."""
    if reason in _OVERLOADED:
        return TooBusyError(reason)
    return NoLeaderError(reason)


class Outbox:
    """Holds each message until the journal is durable up to a position.

    A vote, a term and an acknowledgement are promises: a server that crashes after sending such a
    promise must still know of it (Raft, section 5).
    """

    def __init__(self, journal: Journal, send: Send) -> None:
        self._journal = journal
        self._send = send
        self._held: deque[tuple[int, str, Message]] = deque()

    def post(self, peer_id: str, message: Message, *, position: int) -> None:
        """Send a message as soon as the journal is durable up to `position`, which may be now.

        A message that can go now overtakes those that still wait. If sending fails, as when the
        peer is disconnected, the message is dropped.
        """
        if position <= self._journal.durable_position():
            self._send(peer_id, message)
        else:
            self._held.append((position, peer_id, message))

    def release(self) -> None:
        """Send the held messages in order, up to the first whose position is not durable yet."""
        durable = self._journal.durable_position()
        while self._held:
            position, peer_id, message = self._held[0]
            if position > durable:
                break
            self._held.popleft()
            self._send(peer_id, message)
