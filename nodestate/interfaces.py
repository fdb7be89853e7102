"""The interfaces through which a server's packages use each other.

`server.py` gives each package the implementations that it needs.
"""

from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Callable,
    Sequence,
)
from enum import Enum, StrEnum, auto
from typing import Any, Final, Protocol

import msgspec

from nodestate.fsm.state import State
from nodestate.model.command import Command
from nodestate.model.node import NodeKey
from nodestate.model.outcome import IdempotencyKey, Outcome
from nodestate.watches.observers import Observer


class Role(StrEnum):
    """A server's current role in Raft."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


class ServerAddress(msgspec.Struct, frozen=True):
    """Where one server of the cluster is reached: `host:port` for peers and for HTTP."""

    server_id: str
    peer_address: str
    http_address: str


class LeadershipStatus(msgspec.Struct, frozen=True):
    """One server's view of the cluster's leadership, taken at one moment.

    - `leader_id` is `None` if no leader is known. It is also `None` on a leader, while another
      leader may have been elected.
    - `last_contact_s` is how stale this server's state may be: it may lack what the leader
      committed in that many seconds. It is 0.0 on a leader that reaches a majority, and `None`
      before any contact.
    - `is_removed` says that peers refuse this server because it is not a member. Its own log may
      never have recorded the removal.
    """

    server_id: str
    role: Role
    term: int
    leader_id: str | None
    last_contact_s: float | None
    commit_index: int
    applied_index: int
    is_removed: bool = False

    @property
    def is_leader(self) -> bool:
        """Say whether this server leads."""
        return self.role is Role.LEADER


UNKNOWN_RELEASE: Final = "unknown"
"""The `release` of a peer that this server has not reached since it started."""


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """One server of the cluster, according to the latest configuration in the log.

    - A member without `is_voter` is a learner: it is sent the log, but counts towards no majority.
    - `incarnation` is the random id of the member's data directory, "" until it is known.
    - `is_reached` says whether this server is connected to the member now, or is the member.
    - `has_other_directory` is set for a voter that answers with another incarnation, and so cannot
      use its vote.
    - `is_too_old` is set if this server refuses the member, because of the member's release.
    - `release` is the version of nodestate that the member ran when it was last reached.
    - `match_index` is how much of the log the member has on disk, and `contact_s` is how long ago
      it answered. Only the leader knows these: on other servers, and for the leader itself, both
      are `None`.
    """

    server_id: str
    incarnation: str
    peer_address: str
    http_address: str
    is_voter: bool
    is_leader: bool
    is_reached: bool = True
    has_other_directory: bool = False
    is_too_old: bool = False
    release: str = UNKNOWN_RELEASE
    match_index: int | None = None
    contact_s: float | None = None


class Membership(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's members, sorted by id, and the index of the log entry that lists them."""

    index: int
    members: tuple[Member, ...]
    cluster_id: str = ""


class MemberHealth(msgspec.Struct, frozen=True, kw_only=True):
    """The health of one member, as the leader sees it.

    - `last_index` is the last entry that the member has on disk. `last_term` is the term of that
      entry, or 0 if the leader's log does not reach back that far.
    - `contact_s` is how long ago the member answered: 0.0 for the leader, `None` if it never did.
    - `since_ns` is when `is_healthy` last changed. A leader knows nothing from before its own term.
    """

    server_id: str
    peer_address: str
    is_leader: bool
    is_voter: bool
    last_index: int
    last_term: int
    contact_s: float | None
    is_healthy: bool
    since_ns: int


class LogEnds(msgspec.Struct, frozen=True, kw_only=True):
    """The bounds of this server's log, and where its newest snapshot ends; 0 if there is none.

    `digest` is the digest of the state after entry `digest_index`, which is the latest entry at
    which servers compare their states.
    """

    first_index: int = 0
    last_index: int = 0
    last_term: int = 0
    snapshot_index: int = 0
    snapshot_term: int = 0
    digest_index: int = 0
    digest: str = ""


class SavedSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot on this server's disk: its last entry's index and term, its file name and size."""

    index: int
    term: int
    name: str
    byte_count: int


class ClusterAdmin(Protocol):
    """The administrative operations on the cluster, which work on any server.

    Operations that only the leader can do are forwarded to the leader. They raise `NoLeaderError`
    if nothing was done (safe to retry), `RequestError` if the operation cannot be done as asked,
    and `OutcomeUnknownError` if it may still happen.
    """

    @property
    def cluster_id(self) -> str:
        """Return the id of this cluster, "" until it has formed."""

    def membership(self) -> Membership:
        """Return the members as this server knows them."""

    def log_ends(self) -> LogEnds:
        """Return the bounds of this server's log, including entries that are not yet durable."""

    async def health(self, *, deadline_s: float) -> tuple[MemberHealth, ...]:
        """Return each member's health as the leader sees it now, sorted by id."""

    async def add_server(self, server: ServerAddress, *, deadline_s: float) -> int:
        """Add a learner, or change a member's addresses; return the entry's index.

        The learner automatically becomes a voter once it has caught up.
        """

    async def remove_server(self, server_id: str, *, deadline_s: float) -> int:
        """Remove a member, which may be the leader; return the entry's index."""

    async def transfer_leadership(
        self, server_id: str | None, *, deadline_s: float
    ) -> str:
        """Transfer leadership to a voter, and return the id of the server that then leads.

        If `server_id` is `None`, the voter whose log is furthest ahead is chosen.
        """

    async def save_snapshot(self, *, deadline_s: float) -> SavedSnapshot:
        """Write a snapshot of this server's state now, and return its description."""

    async def read_snapshot(
        self, snapshot: SavedSnapshot, offset: int, length: int
    ) -> bytes:
        """Return up to `length` bytes of the snapshot's file, from `offset` on."""


class UploadedSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot that a client has uploaded, with its last entry, its cluster, and its state.

    `byte_count` and `sha256` cover the encoded state, as `SnapshotUpload.pieces` yields it.
    """

    index: int
    term: int
    byte_count: int
    sha256: bytes
    cluster_id: str
    state: State
    open_keys: bytes = b""


class SnapshotUpload(Protocol):
    """Receives an uploaded snapshot file, which stays hidden until all of it has been checked.

    The methods raise `RequestError` if the data is not a snapshot, and `SnapshotError` if it cannot
    be stored. After either error, only `close` may be called.
    """

    async def add(self, data: bytes) -> None:
        """Append the next bytes of the file; `data` may have any size."""

    async def finish(self) -> UploadedSnapshot:
        """Check that the file is complete and consistent, and return the snapshot."""

    def pieces(self) -> AsyncIterator[bytes]:
        """Yield the snapshot's encoded state in pieces, in order; call this after `finish`."""

    def close(self) -> None:
        """Discard the upload."""


OUTAGE_S_MIN: Final = 10.0
"""The shortest time without a leader that counts as an outage; less is only an election."""


class Leadership(Protocol):
    """Tells which server leads the cluster, and reports changes of leadership."""

    def status(self) -> LeadershipStatus:
        """Return this server's current view of the leadership."""

    def servers(self) -> Sequence[ServerAddress]:
        """Return the servers of the cluster, including this one, sorted by id."""

    def is_ready_to_lead(self) -> bool:
        """Say whether this server leads and has applied an entry of its own term."""

    def longest_term_since_outage_s(self) -> float:
        """Return the length of the longest finished term since the last outage of the servers.

        That is 0 in the first term after an outage, and infinity if no outage is known.
        """

    def since_outage_s(self) -> float:
        """Return the time from the end of the servers' last outage to the latest election.

        That is 0 in the first term after an outage, and infinity if no outage is known.
        """

    def on_change(self, callback: Callable[[], None]) -> None:
        """Have `callback` called on the loop whenever role, term, leader or readiness changes."""


class Proposer(Protocol):
    """Puts commands into the replicated log, and returns their outcomes."""

    async def propose(
        self,
        command: Command,
        *,
        deadline_s: float,
        idempotency: IdempotencyKey | None = None,
    ) -> Outcome:
        """Propose `command`, and return its outcome once it is applied on this server.

        The command is applied at most once. This works on any server: a follower forwards the
        command to the leader. It waits up to `deadline_s` seconds in all.

        Raises `NoLeaderError` if nothing was sent (safe to retry), and `OutcomeUnknownError` once
        the command was sent. The command may then still be applied later. To find out, read, or
        propose it again with the same `idempotency` key: a key that was used before returns its
        first outcome, with `is_replayed` set.
        """

    async def propose_as_leader(
        self, command: Command, *, term: int, deadline_s: float
    ) -> Outcome:
        """Like `propose`, but raise `NoLeaderError` unless this server leads in `term`.

        The leader's own services use this, so that the commands of a deposed leader are not
        forwarded to its successor.
        """


class Recovery(Enum):
    """Whether a restarted server may answer stale reads yet, and if not, why.

    A server keeps a mark on disk of the last index that it has served, so that its stale reads
    never go back in time.
    """

    DONE = auto()
    BEHIND_MARK = auto()
    """The server knows the index that it had served, but has not applied that entry again yet."""
    POWER_LOST = auto()
    """The server knows only an earlier index, because it did not stop cleanly, and the machine has
    rebooted since."""
    NO_MARK = auto()
    """The server knows no index: its data directory is new or emptied, or lacks the record."""


class StateView(Protocol):
    """Read access to this server's replica."""

    def state(self) -> State:
        """Return the state as of the last applied entry; treat it as read-only."""

    def observe(self, observer: Observer) -> None:
        """Reset a cache, and then tell it of every change for as long as the server runs."""

    def applied_index(self) -> int:
        """Return the index of the last applied entry."""

    def is_caught_up(self) -> bool:
        """Say whether this replica has caught up with the leader since the server started.

        This becomes true once the commit index from the first contact with a leader is applied, and
        then stays true. A server that is still replaying its log must not answer as if its state
        were complete.
        """

    def recovery(self) -> Recovery:
        """Return `DONE` once the replica is as new as anything this server has served."""

    async def wait_until_applied(self, index: int, *, deadline_s: float) -> bool:
        """Return whether entry `index` was applied here within `deadline_s` seconds."""

    async def wait_until_linearizable(self, *, deadline_s: float) -> int:
        """Return once this replica shows every write acknowledged before the call.

        Returns the index from which the replica shows those writes. Works on any server; raises
        `NoLeaderError` if that index cannot be learned in time.
        """


class LeaderCalls(Protocol):
    """Sends questions from any server to the leader, or to a peer, and returns the answers."""

    async def ask_leader(self, question: bytes, *, deadline_s: float) -> bytes:
        """Return the leader's answer; locally if this server leads.

        Raises `NoLeaderError` if there is no leader or it did not accept the question, and
        `OutcomeUnknownError` if the answer was lost.
        """

    async def ask_metrics(self, peer_id: str, *, deadline_s: float) -> bytes:
        """Return any peer's metrics as JSON; raises the same errors as `ask_leader`."""


class AgentStream(Protocol):
    """A streaming call to an agent; `ConnectionError` or `FrameError` if it breaks."""

    async def receive_payload(self) -> bytes | None:
        """Return the next payload, which may be empty, or `None` at the end of the stream.

        Raises `RpcError` if the agent reports an error.
        """

    async def send(self, *messages: object) -> None:
        """Send the messages, waiting until the agent has room for them."""

    def close(self) -> None:
        """End the stream, and wake any task that waits on it; harmless if already closed."""


class AgentSocket(Protocol):
    """Either end of the WebSocket that our own agent opens to a server."""

    async def send_bytes(self, data: bytes) -> None:
        """Send a binary message."""

    async def receive(self) -> Any:
        """Return the next message; its `data` is `bytes` only if the message is binary."""


class AgentCalls(Protocol):
    """Makes calls to a node's agent, whichever server the agent is connected to.

    The methods raise `NoPathError` if no server has a connection to the agent, and `RpcError` if
    the agent answers with an error. The caller sets the deadline.
    """

    async def call(
        self, key: NodeKey, method: str, body: dict[str, Any]
    ) -> dict[str, Any]:
        """Call `method` on the node's agent, and return the reply."""

    def call_for_list(
        self, key: NodeKey, method: str, body: dict[str, Any], list_key: str, /
    ) -> AsyncGenerator[list[Any]]:
        """Call `method`, and yield the reply's list under `list_key` in parts, however long."""

    async def open(
        self, key: NodeKey, method: str, body: dict[str, Any], /
    ) -> AgentStream:
        """Begin a streaming call."""


class AgentRouter(AgentCalls, Protocol):
    """`AgentCalls` over the connections that agents have opened."""

    async def attach(self, key: NodeKey, secret: str, socket: AgentSocket) -> None:
        """Route a node's calls through a WebSocket, until either side ends it."""

    def detach_all(self) -> None:
        """End every `attach`, so that the agents go to another server."""
