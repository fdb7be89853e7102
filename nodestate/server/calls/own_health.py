"""What a server says of itself: its health, and the role that follows from its health."""

from typing import Final

from nodestate.interfaces import Role
from nodestate.server.calls.caller import Backend
from nodestate.server.calls.waiting import is_fresh
from nodestate.wire.operator import PartHealth

OK: Final = "ok"
NO_LEADER_KNOWN: Final = "no leader"
REMOVED: Final = "removed"
IN_DISPUTE: Final = "the servers have different states, and no majority the same"
NO_CLUSTER: Final = (
    "no leader: the cluster has not formed, or not added this server yet"
)
NOT_A_MEMBER: Final = "not a member of the cluster: removed, or not added yet"


def own_health(backend: Backend) -> PartHealth:
    """Return this server's health, with its first problem; causes come before consequences."""
    status = backend.leadership.status()
    members = backend.admin.membership().members
    if not members:
        return PartHealth(ok=False, message=NO_CLUSTER)
    if status.is_removed or all(
        member.server_id != status.server_id for member in members
    ):
        return PartHealth(ok=False, message=NOT_A_MEMBER)
    if backend.is_in_dispute():
        return PartHealth(ok=False, message=IN_DISPUTE)
    if status.leader_id is None or not is_fresh(backend):
        return PartHealth(ok=False, message=NO_LEADER_KNOWN)
    # The other servers' clocks outvote a wrong clock, so this server stays healthy, with a warning.
    return PartHealth(ok=True, message=backend.clock_warning() or OK)


def own_role(backend: Backend) -> str:
    """Return this server's role, which follows from its health as in `local status`."""
    message = own_health(backend).message
    if message == NOT_A_MEMBER:
        return REMOVED
    if message in {NO_CLUSTER, NO_LEADER_KNOWN}:
        return NO_LEADER_KNOWN
    return Role.LEADER if backend.leadership.status().is_leader else Role.FOLLOWER
