"""Decides whether a node that missed its heartbeat is down, or whether the network is in doubt.

Two reasons raise a doubt: most nodes fell silent together, which is called a cut, or the node
has not been heard since an outage of all servers. `server/leader/contacts.py` keeps the facts that
`judge` is given. All times are seconds on one clock of the leader.
"""

from bisect import bisect_left
from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple


class Judgement(Enum):
    """What becomes of a node that missed its heartbeat."""

    DOWN = auto()
    DOUBTED = auto()
    """The network is suspected rather than the node, so the node's work is waited for."""
    UNDECIDED = auto()
    """Too few other nodes were heard to tell; the node is judged again a moment later."""


class SilentNode(NamedTuple):
    """What the leader knows of one node that missed its heartbeat."""

    silent_since_s: float | None
    """When the node fell silent; `None` if it has just given a sign of life, and only its
    heartbeats are missing."""
    is_covered: bool = True
    """Whether the settings allow waiting for this kind of node while the network is in doubt."""
    is_retired: bool = False
    is_unheard_since_outage: bool = False
    is_unheard_since_earlier_cut: bool = False
    """Whether an earlier leader suspected this node together with most other nodes."""


class FleetSilence(NamedTuple):
    """What the leader knows of the silence of all nodes; each sequence is in ascending order.

    Nodes that are closed and run nothing (`is_retired`) are left out.
    """

    heard_s: Sequence[float]
    """For each node that is up, when it was last heard; minus infinity for never."""
    silent_since_s: Sequence[float]
    """For each node that is up and has fallen silent, when that was noticed."""
    doubted_count: int
    """How many nodes are in doubt already, and have not returned."""
    cuts_s: Sequence[float]
    """The times at which `is_cut` was true."""
    window_s: float
    """Nodes that fall silent within this time, the longest TTL, count as falling silent
    together."""
    grace_s: float


def judge(node: SilentNode, fleet: FleetSilence, now_s: float) -> Judgement:
    """Decide whether a node that missed its heartbeat is down, or the network is in doubt.

    The cost is a few bisections, however large the fleet is.
    """
    since_s = node.silent_since_s
    if since_s is None or node.is_retired or not node.is_covered:
        return Judgement.DOWN
    if node.is_unheard_since_outage or node.is_unheard_since_earlier_cut:
        return Judgement.DOUBTED

    # Earlier cuts count too: a straggler is waited for although the others are back by now.
    next_cut = bisect_left(fleet.cuts_s, since_s)
    has_next_cut = next_cut < len(fleet.cuts_s)
    if has_next_cut and fleet.cuts_s[next_cut] - fleet.window_s <= since_s:
        return Judgement.DOUBTED

    # Agents without signs of life miss their heartbeats one by one, so this node may be the
    # first of a cut. A few nodes that were heard since show that the network works. Waiting
    # for half of a large fleet would delay the verdict on each death by a whole TTL.
    unheard_count = bisect_left(fleet.heard_s, since_s)
    heard_count = len(fleet.heard_s) - unheard_count
    are_few_heard = heard_count <= 2 * len(fleet.silent_since_s)
    may_become_cut = are_few_heard and is_most(unheard_count, heard_count)
    has_time_left = since_s > now_s - fleet.window_s - fleet.grace_s
    return Judgement.UNDECIDED if may_become_cut and has_time_left else Judgement.DOWN


def is_cut(fleet: FleetSilence, now_s: float) -> bool:
    """Say whether most nodes have fallen silent within the window, or are in doubt already.

    A node that fell silent before the window counts on neither side.
    """
    silent_count = len(fleet.silent_since_s)
    earlier_count = bisect_left(fleet.silent_since_s, now_s - fleet.window_s)
    recent_count = silent_count - earlier_count
    other_count = len(fleet.heard_s) - silent_count
    return is_most(recent_count + fleet.doubted_count, other_count)


def is_most(count: int, other_count: int) -> bool:
    """Say whether `count` nodes outnumber the others. One node alone never does."""
    return count >= 2 and count > other_count
