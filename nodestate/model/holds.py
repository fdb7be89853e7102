"""The rules for a node's holds: who keeps the node closed, and which drain results.

A held node is ineligible. Nomad's own drain and eligibility calls are recorded as holds too, under
two built-in owners, but only while another owner also holds the node. Otherwise the node's
eligibility and drain say everything, and its record looks like that of a node that was never held.
"""

import re
from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.model.node import DrainStrategy, Hold, Node
from nodestate.model.outcome import RefusalCode, Refused
from nodestate.model.text import NANOSECONDS, format_rfc3339
from nodestate.model.versions import SHUTDOWNS_VERSION

HOLDS_MAX: Final = 16
"""The most holds that one node may have, not counting those of the built-in owners."""
ELIGIBILITY: Final = "eligibility"
"""The owner that stands for whoever closed or drained the node with Nomad's calls."""
AGENT: Final = "agent"
"""The owner of a drain that the node's agent asked for; it goes when the drain is over."""
SHUTDOWN: Final = "agent:shutdown"
"""The owner of a shutdown's hold, the only hold that a node's secret may place and release."""
REBOOT_WAIT_S: Final = 600
"""How long work waits for a node that has shut down, unless its agent says otherwise."""
BUILT_IN_OWNERS: Final = frozenset({AGENT, ELIGIBILITY})
OWNER_RULE: Final = (
    "1 to 64 letters, digits, '-', '_', '.', ':' and '@', the first a letter or digit"
)
_OWNER: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.:@-]{0,63}")


def is_owner_name(text: str) -> bool:
    return _OWNER.fullmatch(text) is not None


def hold_of(node: Node, owner: str) -> Hold | None:
    return next((one for one in node.holds or () if one.owner == owner), None)


def placed_holds(holds: Iterable[Hold]) -> list[Hold]:
    """Return the holds whose owners are not built in."""
    return [one for one in holds if one.owner not in BUILT_IN_OWNERS]


def is_pinned(node: Node, version: int) -> bool:
    """Say whether a hold protects the node from being purged or garbage collected.

    From `SHUTDOWNS_VERSION` on, a shutdown's hold does not: the machine may never come back.
    From `LIVE_BUDGETS_VERSION` on, a purge overrides the result for a node that is down and held
    only by node rules.
    """
    owners = {one.owner for one in placed_holds(node.holds or ())}
    return bool(owners - {SHUTDOWN} if version >= SHUTDOWNS_VERSION else owners)


def with_holds(node: Node, holds: Iterable[Hold]) -> Node:
    """Return the node with these holds; of two with one owner the later one counts."""
    by_owner = {one.owner: one for one in holds}
    others = (one for one in by_owner.values() if one.owner != SHUTDOWN)
    if SHUTDOWN in by_owner and any(one.drain for one in others):
        # Drop the shutdown's wait permanently: the other owner's drain may end before the work that
        # it has marked has moved.
        by_owner[SHUTDOWN] = replace(by_owner[SHUTDOWN], wait=UNSET)
    ordered = tuple(sorted(by_owner.values(), key=attrgetter("owner")))
    return replace(node, holds=ordered if placed_holds(ordered) else UNSET)


def with_hold(node: Node, hold: Hold) -> Node:
    """Return the node with this hold added, replacing any earlier hold of the same owner."""
    return with_holds(node, (*(node.holds or ()), hold))


def without_drains(node: Node) -> Node:
    """Return the node with the holds that it has once its drain is over."""
    if not node.holds:
        return node
    kept = (replace(one, drain=None) for one in node.holds if one.owner != AGENT)
    return with_holds(node, kept)


def marked_ready(node: Node, index: int) -> Node:
    """Return the node with `ready_index` set in each hold: it is back from a restart or silence."""
    return with_holds(
        node, (replace(one, ready_index=index) for one in node.holds or ())
    )


def joint_drain(holds: Iterable[Hold]) -> DrainStrategy | None:
    """Return the drain that does what each hold asks for, `None` if none asks for one.

    The drain has the earliest of the holds' deadlines. It ignores system jobs only if all their
    drains do, and has `start_first` if any of them has.
    """
    drains = [one.drain for one in holds if one.drain is not None]
    if not drains:
        return None
    first = min(drains, key=lambda one: (_urgency(one), one.force_deadline.ns))
    is_ignored = all(one.ignore_system_jobs for one in drains)
    if any(one.start_first for one in drains):
        first = replace(first, start_first=True)
    return replace(first, ignore_system_jobs=is_ignored)


def _urgency(drain: DrainStrategy) -> int:
    """Rank a forced drain before one with a deadline, and that before one without."""
    return 0 if drain.deadline < 0 else 1 if drain.deadline > 0 else 2


def refuse_held(node: Node) -> Refused:
    """Return the refusal to open or purge a held node, which says who holds it."""
    told = "; ".join(map(hold_text, placed_holds(node.holds or ())))
    return Refused(RefusalCode.CONFLICT, f"node is held by {told}")


def hold_text(hold: Hold) -> str:
    """Return who holds, until when and why, such as `oncall until … (packet loss)`."""
    until = format_rfc3339(hold.until.ns // NANOSECONDS * NANOSECONDS)
    text = f"{hold.owner} until {until}" if until else hold.owner
    reason = " ".join(hold.reason.split())
    return f"{text} ({reason})" if reason else text
