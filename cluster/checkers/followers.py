"""Checks the copies of node and allocation lists that clients keep up to date.

A follower is a client that asks only for the changes, with `since`. A watcher repeats a blocking
read with a filter. The expected list at each index comes from replaying the log, without the
servers' code for filters or their record of changes. Only the simulation knows enough to check
whether an answer came at the right time.
"""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from operator import itemgetter
from typing import Final

from cluster.checkers.jobs import Reference, bodies_of
from cluster.checkers.verdicts import (
    RUN_LONGER,
    Verdict,
    Wrong,
    inconclusive,
    judge,
    not_judged,
)
from cluster.history import History, Listing, find_gap
from cluster.workload.followers import OF_ALLOCATIONS, describe
from nodestate.fsm.capacity import NO_USAGE, Usage
from nodestate.fsm.state import State
from nodestate.model.allocation import RUNNING
from nodestate.model.event import Event, StateRestored
from nodestate.model.node import ELIGIBLE, Node, NodeStatus
from nodestate.server.api.shapes import encode, encode_node, encode_stub

CACHED: Final = "a cache built from `since` equals the list, and never goes back"
FILTERED: Final = "filtered watchers are shown what was so"
NO_MISS: Final = "followers and filtered watchers miss no change"
ONLY_NEWS: Final = "followers and filtered watchers get nothing but news"
ANSWERS_MIN: Final = 20
PARTIAL_SHARE_MIN: Final = 0.5

CURSORS: Final = "cursors answered"
PARTIAL: Final = "cursors answered in part"
MOVED: Final = "cursors of another server answered"
MOVED_PARTIAL: Final = "cursors of another server answered in part"
REMOVALS: Final = "cursors answered with a removal"
RESTORED: Final = "cursors answered across a restore"
WATCHES: Final = "filtered watchers answered"
CHANGED: Final = "waits for a list that changed"
SLEPT: Final = "waits for a list that outlasted a change of its table"
COUNTED: Final = {
    CACHED: (CURSORS, "cursors"),
    FILTERED: (WATCHES, "answers"),
    NO_MISS: (CHANGED, "waits"),
    ONLY_NEWS: (SLEPT, "waits"),
}
"""For each promise: the counter of cases checked, and its unit in the verdict."""


def _is_open(node: Node) -> bool:
    return node.scheduling_eligibility == ELIGIBLE and node.status == NodeStatus.READY


def _with_usage(node: Node, usage: Usage) -> bytes:
    amounts = {"CPU": usage.cpu, "MemoryMB": usage.memory_mb, "DiskMB": usage.disk_mb}
    return encode({"ID": node.id, "Allocated": amounts})


_ENTRIES: Final[Mapping[str, Callable[[State], list[bytes]]]] = {
    "all nodes": lambda state: [*map(encode_stub, state.nodes.values())],
    "full nodes": lambda state: [*map(encode_node, state.nodes.values())],
    "open nodes": lambda state: [
        encode_stub(node) for node in state.nodes.values() if _is_open(node)
    ],
    "ids of open nodes": lambda state: [
        encode({"ID": node.id}) for node in state.nodes.values() if _is_open(node)
    ],
    "down nodes": lambda state: [
        encode_stub(one)
        for one in state.nodes.values()
        if one.status == NodeStatus.DOWN
    ],
    "statuses": lambda state: [
        encode({"ID": node.id, "Status": node.status}) for node in state.nodes.values()
    ],
    "usage of open nodes": lambda state: [
        _with_usage(node, state.usage_by_node.get(key, NO_USAGE))
        for key, node in state.nodes.items()
        if _is_open(node)
    ],
    "running allocations": lambda state: [
        encode({"ID": one.id, "DesiredStatus": one.desired_status})
        for one in state.allocations.values()
        if one.client_status == RUNNING
    ],
}
"""For each list in `workload.followers.LISTS`, a function that returns its entries in a state."""


class FollowerJudge:
    """Compares the lists that clients were sent with the lists that the replayed log gives.

    Call `observe` for each entry of the log, and then `find`.
    """

    def __init__(self, listings: Sequence[Listing]) -> None:
        self.counts: Counter[str] = Counter()
        self._listings = listings
        self._versions = {one.name: [(0, describe(()))] for one in listings}
        self._restore_indexes: list[int] = []

    def observe(self, index: int, state: State, events: Sequence[Event]) -> None:
        if any(isinstance(one, StateRestored) for one in events):
            self._restore_indexes.append(index)
        for name, versions in self._versions.items() if events else ():
            if (seen := describe(_ENTRIES[name](state))) != versions[-1][1]:
                versions.append((index, seen))

    def _version(self, name: str, index: int) -> tuple[int, str]:
        """Return since which index a list was unchanged at `index`, and the list's description."""
        versions = self._versions[name]
        return versions[bisect_right(versions, index, key=itemgetter(0)) - 1]

    def find(self) -> dict[str, list[Wrong]]:
        """Return the violations of each promise, and fill `counts`."""
        found = defaultdict(list)
        for one in self._listings:
            client = f"the {'follower' if one.has_since else 'watcher'} of {one.name}"
            for promise, text in self._complaints(one):
                what = f"{client} on {one.server} behind {one.asked_index} {text}"
                found[promise].append(Wrong(what=what, at_ns=one.returned_ns))
        return found

    def _complaints(self, one: Listing) -> Iterator[tuple[str, str]]:
        since, truth = self._version(one.name, one.index)
        if one.seen != truth:
            text = f"has {one.seen} at {one.index}, the log says {truth} since {since}"
            yield CACHED if one.has_since else FILTERED, text
        if one.has_since and one.index < one.asked_index:
            yield CACHED, f"went back to {one.index}"
        if not one.asked_index:
            return
        _, known = self._version(one.name, one.asked_index)
        due_since, due = self._version(one.name, one.overdue_index)
        if due_since > one.asked_index and due != known:
            yield NO_MISS, f"was kept waiting after the change at {due_since}"

        is_restored = any(
            one.asked_index < x <= one.index for x in self._restore_indexes
        )
        is_changed = since > one.asked_index
        is_early = one.returned_ns - one.called_ns < one.wait_ms * 1_000_000
        # A server records the changes of allocations only once a client has first asked for them.
        is_known = one.asked_index >= one.floor_index and one.name not in OF_ALLOCATIONS
        if is_known and not is_restored:
            if one.has_since and not one.is_partial:
                yield ONLY_NEWS, "was sent the whole list"
            elif is_early and not is_changed:
                yield ONLY_NEWS, f"was woken at {one.index}, the same since {since}"

        is_moved = one.has_since and one.server != one.last_server
        has_waited = one.wait_ms > 0 and not is_early
        happened = {
            CURSORS: one.has_since,
            PARTIAL: one.is_partial,
            MOVED: is_moved,
            MOVED_PARTIAL: is_moved and one.is_partial,
            REMOVALS: one.removed_count > 0,
            RESTORED: one.has_since and is_restored,
            WATCHES: not one.has_since,
            CHANGED: one.wait_ms > 0 and is_changed,
            SLEPT: is_known
            and has_waited
            and one.index > one.asked_index
            and not is_changed,
        }
        self.counts.update(what for what, is_so in happened.items() if is_so)


def verdict_on(promise: str, found: Sequence[Wrong], counts: Counter[str]) -> Verdict:
    """Return the verdict on one promise about the clients' copies of lists.

    `CACHED` is inconclusive if too few answers were partial, or none removed a node: whole lists
    would keep any copy right, and so prove nothing.
    """
    counted, unit = COUNTED[promise]
    if promise == CACHED and not found:
        for part, whole in (PARTIAL, CURSORS), (MOVED_PARTIAL, MOVED):
            if counts[part] < PARTIAL_SHARE_MIN * counts[whole]:
                reason = f"only {counts[part]} of {counts[whole]} {part}; {RUN_LONGER}"
                return inconclusive(promise, reason, counts[counted], unit)
        if not counts[REMOVALS]:
            reason = f"no node was removed; {RUN_LONGER}"
            return inconclusive(promise, reason, counts[counted], unit)
    return judge(promise, found, counts[counted], unit, least=ANSWERS_MIN)


def check_followers(history: History) -> list[Verdict]:
    """Check the lists that real servers sent to clients with `since` or with a filter."""
    if gap := find_gap(history.entries):
        return [inconclusive(promise, gap) for promise in (CACHED, FILTERED)]
    followers = FollowerJudge(history.listings)
    Reference(bodies_of(history), on_entry=followers.observe)
    found = followers.find()
    reason = "only the simulation knows when an answer is due"
    return [
        *(verdict_on(one, found[one], followers.counts) for one in (CACHED, FILTERED)),
        *(not_judged(one, reason) for one in (NO_MISS, ONLY_NEWS)),
    ]
