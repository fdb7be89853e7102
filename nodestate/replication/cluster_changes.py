"""Changes of the leader and of the members, as the history records them.

The changes are taken from the log's entries, so that every server records the same history.
"""

from nodestate.fsm.tables import Change
from nodestate.history.kinds import LEADER, MEMBERS, Fields
from nodestate.raft.members import Configuration


def leader_change(leader_id: str, term: int) -> list[Change]:
    return [Change(LEADER, leader_id, {}, {"Term": term})]


def member_changes(before: Configuration, after: Configuration) -> list[Change]:
    """Return a change for each member that was added, removed or altered, sorted by id."""
    changes = (
        Change(MEMBERS, id_, _fields(before, id_), _fields(after, id_))
        for id_ in sorted({*before.ids(), *after.ids()})
    )
    return [one for one in changes if one.before != one.after]


def _fields(configuration: Configuration, server_id: str) -> Fields | None:
    member = configuration.member(server_id)
    if member is None:
        return None
    return {
        "Voter": member.is_voter,
        "Address": member.peer_address,
        "HTTPAddress": member.http_address,
        "Incarnation": member.incarnation,
    }
