"""The members of the cluster, as configuration entries in the log set them.

A configuration is in effect from the moment its entry is appended, and is undone if the entry is
truncated. Each change adds or removes at most one voter, so that any majority before the change
and any majority after it have a server in common (Raft thesis, 4.1). A member without a vote is a
learner; a server whose data directory was lost comes back as a learner.
"""

from bisect import bisect_right
from typing import Final, NamedTuple

import msgspec

from nodestate.errors import JournalError, RequestError
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.raft.messages import MEMBERS_MAX, Formation

VOTERS_MAX: Final = 7


class MemberEntry(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """One member. `incarnation` is the random id of its data directory, "" until it is known."""

    server_id: str
    incarnation: str
    peer_address: str
    http_address: str
    is_voter: bool


class Configuration(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """All members, sorted by id."""

    members: tuple[MemberEntry, ...]

    def member(self, server_id: str) -> MemberEntry | None:
        """Return the member with this id, or `None`."""
        for member in self.members:
            if member.server_id == server_id:
                return member
        return None

    def ids(self) -> tuple[str, ...]:
        """Return the ids of all members."""
        return tuple(member.server_id for member in self.members)

    def voters(self) -> tuple[str, ...]:
        """Return the ids of the voters."""
        return tuple(member.server_id for member in self.members if member.is_voter)

    def has_vote(self, server_id: str, incarnation: str) -> bool:
        """Say whether the server is a voter with this incarnation."""
        member = self.member(server_id)
        if member is None:
            return False
        return member.is_voter and member.incarnation == incarnation

    def with_member(self, member: MemberEntry) -> Configuration:
        """Return the configuration with a member added or changed."""
        others = tuple(
            other for other in self.members if other.server_id != member.server_id
        )
        members = sorted((*others, member), key=lambda one: one.server_id)
        return Configuration(tuple(members))

    def without(self, server_id: str) -> Configuration:
        """Return the configuration without a member."""
        return Configuration(
            tuple(one for one in self.members if one.server_id != server_id)
        )


class ClusterImage(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What a snapshot stores about the cluster: its formation and its members."""

    formation: Formation
    configuration: Configuration


_image_decoder: Final = msgpack_decoder(ClusterImage)


def encode_image(image: ClusterImage) -> bytes:
    return MSGPACK.encode(image)


def decode_image(content: bytes) -> ClusterImage:
    """Decode the result of `encode_image`; raises JournalError if it is damaged."""
    try:
        return _image_decoder.decode(content)
    except (msgspec.MsgspecError, ValueError) as error:
        raise JournalError(f"a snapshot's members cannot be read: {error}") from error


def initial_configuration(formation: Formation) -> Configuration:
    """Return the members that a cluster began with; all of them vote."""
    addresses = {name: (peer, http) for name, peer, http in formation.addresses}
    members = []
    for name, incarnation in formation.members:
        peer, http = addresses.get(name, ("", ""))
        members.append(MemberEntry(name, incarnation, peer, http, is_voter=True))
    return Configuration(tuple(members))


def check_change(before: Configuration, after: Configuration) -> None:
    """Raise RequestError unless one entry may change the members from `before` to `after`.

    At most one vote may be added or removed, a voter must remain, and the limits on members and
    voters must hold. A voter that gets another incarnation counts as two changes, so it is
    refused.
    """
    if not after.voters():
        raise RequestError("no member with a vote would be left")
    if len(after.members) > MEMBERS_MAX:
        raise RequestError(f"at most {MEMBERS_MAX} members are possible")
    if len(after.voters()) > VOTERS_MAX:
        raise RequestError(f"at most {VOTERS_MAX} members may have a vote")
    changed_votes = _votes(before) ^ _votes(after)
    if len(changed_votes) > 1:
        raise RequestError("one change of a vote at a time")


def _votes(configuration: Configuration) -> set[tuple[str, str]]:
    return {
        (member.server_id, member.incarnation)
        for member in configuration.members
        if member.is_voter
    }


class _Known(NamedTuple):
    entry_index: int
    configuration: Configuration


class ConfigurationLog:
    """The configuration at the start of the log, and all later ones, with their entry indexes."""

    def __init__(self, index: int, configuration: Configuration) -> None:
        self._known = [_Known(index, configuration)]
        self._voters = configuration.voters()

    def latest(self) -> Configuration:
        """Return the configuration in effect: the last in the log, committed or not."""
        return self._known[-1].configuration

    def voters(self) -> tuple[str, ...]:
        """Return the ids of the voters in the latest configuration."""
        return self._voters

    def latest_index(self) -> int:
        """Return the index of the latest configuration's entry."""
        return self._known[-1].entry_index

    def as_of(self, index: int) -> tuple[int, Configuration]:
        """Return the entry index and content of the configuration in effect at entry `index`.

        For an index before the oldest known configuration, returns that configuration.
        """
        place = bisect_right(self._known, index, key=lambda known: known.entry_index)
        return self._known[max(place - 1, 0)]

    def append(self, index: int, configuration: Configuration) -> None:
        """Put a configuration into effect."""
        assert index > self.latest_index(), index
        self._known.append(_Known(index, configuration))
        self._voters = configuration.voters()

    def truncate_from(self, index: int) -> bool:
        """Drop the configurations from entry `index` on; return whether any was dropped.

        The oldest known configuration always stays.
        """
        count = len(self._known)
        while len(self._known) > 1 and self._known[-1].entry_index >= index:
            self._known.pop()
        self._voters = self.latest().voters()
        return len(self._known) < count

    def drop_before(self, index: int) -> None:
        """Forget the configurations that are older than the one in effect at entry `index`."""
        while len(self._known) > 1 and self._known[1].entry_index <= index:
            del self._known[0]
