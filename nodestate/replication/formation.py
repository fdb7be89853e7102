"""The one-time formation of a cluster.

Each data directory has a random id, its incarnation. Entry 1 lists the servers with their
incarnations, and a server may vote only with the incarnation that the log has. A server with an
empty directory under an old name has lost its votes and acknowledgements, and could help elect a
leader that lacks a committed entry. Such a server rejoins as a learner, and is promoted once it
has caught up.
"""

from collections.abc import Collection
from typing import Final, NamedTuple

from nodestate.errors import CorruptRecordError, FormationError, JournalError
from nodestate.interfaces import ServerAddress
from nodestate.ports import DirectoryIdentity
from nodestate.raft import entries
from nodestate.raft.messages import Formation
from nodestate.storage.identity import check_cluster
from nodestate.storage.records import Entry

FIRST_TERM: Final = 1
NOT_FORMED: Final = "no cluster has formed yet"
NOT_MEMBER: Final = "an empty data directory: the cluster has to take it in first"

_IS_IN_CLUSTER: Final = " is in cluster "


class PeerClaim(NamedTuple):
    """What a peer says of itself when it connects; `called_id` is the server that it dialled."""

    server_id: str
    incarnation: str
    formation: Formation | None
    called_id: str = ""


def is_of_another_cluster(refusal: str) -> bool:
    """Say whether a handshake was refused because the two servers are in different clusters."""
    return _IS_IN_CLUSTER in refusal


def first_entry(formation: Formation) -> Entry:
    """Return entry 1, which counts as committed on every server that has it."""
    return Entry(entries.encode_formation(formation), 1, FIRST_TERM)


def read_first_entry(entry: Entry) -> Formation:
    """Decode entry 1; `JournalError` if it is not a formation."""
    body = entries.decode_body(entry.body)
    if not isinstance(body, Formation):
        raise JournalError(f"entry {entry.index} is no formation")
    return body


def check_first_entry(own: DirectoryIdentity | None, entry: Entry) -> None:
    """Raise `CorruptRecordError` if entry 1 shows that the journal is another cluster's.

    A damaged journal raises the same error, because the advice to the operator is the same.
    """
    try:
        check_cluster(own, "the journal", read_first_entry(entry).cluster_id)
    except FormationError as error:
        raise CorruptRecordError(str(error)) from error


class FormationState:
    """Which cluster this server belongs to; `formation` is set once and never changes.

    The current members are in the log, not here.
    """

    def __init__(
        self,
        own: DirectoryIdentity,
        servers: Collection[ServerAddress],
        formation: Formation | None,
        *,
        is_joining: bool = False,
    ) -> None:
        """With `is_joining`, the server forms no cluster, but joins the first one to dial it."""
        self.own = own
        self.formation = formation
        self._is_joining = is_joining
        self._servers = {server.server_id: server for server in servers}
        self._empty_peers: dict[str, str] = {}

    def adopt(self, formation: Formation) -> None:
        """Record the cluster that this server belongs to; call once entry 1 is durable here."""
        self.formation = formation

    def judge(self, claim: PeerClaim) -> str:
        """Return why a peer's connection is refused, or "" to accept it.

        A server that is in a cluster accepts peers of the same cluster. It also accepts the
        cluster's founding members that are in no cluster yet.

        A server that is in no cluster accepts only a peer that is in a cluster. In addition, the
        peer must be configured here or have dialled this server by name, or this server must be
        joining. A peer with this server's own id is always refused.

        As a side effect, a server in no cluster records which configured peers are in no cluster
        either. `new_formation` needs that record.
        """
        if claim.server_id == self.own.server_id:
            return f"this is server {claim.server_id!r}"
        if self.formation is None:
            return self._judge_unformed(claim)
        return self._judge_formed(claim, self.formation)

    def new_formation(self, cluster_id: str) -> Formation | None:
        """Return the formation to write as entry 1, or `None` if this server may not write it now.

        Only the configured server with the smallest id forms a cluster, and only once every other
        configured server has said that it is in no cluster. A server that is joining, or is in a
        cluster already, forms none.
        """
        if self._is_joining or self.formation is not None:
            return None
        if self.own.server_id != min(self._servers):
            return None
        members = {**self._empty_peers, self.own.server_id: self.own.incarnation}
        if set(members) != set(self._servers):
            return None
        addresses = tuple(
            (server_id, server.peer_address, server.http_address)
            for server_id, server in sorted(self._servers.items())
        )
        return Formation(cluster_id, tuple(sorted(members.items())), addresses)

    def _judge_unformed(self, claim: PeerClaim) -> str:
        # If a cluster's member dials this server by name, this server is a member that lost its
        # data. Accept the caller even if it is too new to be in this server's settings.
        is_called = (
            claim.formation is not None and claim.called_id == self.own.server_id
        )
        if not (is_called or self._is_joining or claim.server_id in self._servers):
            return f"server {claim.server_id!r} is not configured here"
        if claim.formation is None:
            self._empty_peers[claim.server_id] = claim.incarnation
            return NOT_FORMED
        self._empty_peers.pop(claim.server_id, None)
        return ""

    @staticmethod
    def _judge_formed(claim: PeerClaim, formation: Formation) -> str:
        if claim.formation is None:
            # Accept a founding member that has not received entry 1 yet.
            is_founding = (claim.server_id, claim.incarnation) in formation.members
            return "" if is_founding else NOT_MEMBER
        if claim.formation != formation:
            return (
                f"server {claim.server_id!r}{_IS_IN_CLUSTER}{claim.formation.cluster_id},"
                f" this one in {formation.cluster_id}"
            )
        return ""
