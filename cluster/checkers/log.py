"""Checks every answer that a client got against the order of the log.

There is no search. The log is replayed on the node model, and each answer is compared
with the model at the answer's index. The log must also respect real time: an operation
that returned before another was called does not come after it.

This proves more than that some valid order exists: it proves that the log's order is valid, across
all nodes. Finding an operation in the log costs as much as checking it, so storing the history in
columns would gain nothing.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from cluster.checkers.condition_model import Conditions
from cluster.checkers.node_model import STEPS
from cluster.checkers.verdicts import Verdict, Wrong, inconclusive, judge
from cluster.history import (
    ABSENT,
    ALL_NODES,
    NEVER,
    Answer,
    Change,
    Entry,
    History,
    Operation,
    Verb,
    Watch,
    find_gap,
    list_state,
    node_mark,
)
from nodestate.model.node import NodeStatus

NO_LOSS: Final = "no acknowledged write lost"
TRUTH: Final = "answers are what the log says"
LINEARIZABLE: Final = "linearizable"
NOT_SENT: Final = "what was not sent is not applied"
ONE_BODY: Final = "the same index shows the same"
PROMISES: Final = (NO_LOSS, TRUTH, LINEARIZABLE, NOT_SENT)
OPERATIONS_MIN: Final = 100
"""The minimum number of operations in a run. With fewer, a run without violations is
inconclusive."""

# Looking up an enum member costs more than a global, and each operation needs several.
_READ: Final = Verb.READ
_OTHER: Final = Verb.OTHER
_MISS: Final = Verb.MISS
_OF_CONDITIONS: Final = frozenset({Verb.SUSPECT, Verb.REPORT, Verb.EXPIRE})
_DOWN: Final = NodeStatus.DOWN
_DONE: Final = Answer.DONE
_UNKNOWN: Final = Answer.UNKNOWN
_DECIDED: Final = frozenset({Answer.DONE, Answer.ABSENT, Answer.DRAINING})
"""Answers that a server can give to a write only once it is in the log."""
BEATS: Final = frozenset({Verb.READY, Verb.DOWN})
"""The verbs of heartbeats. A heartbeat's log entry does not name its operation, and a heartbeat
that changes nothing has no entry."""


def check_by_log(history: History) -> list[Verdict]:
    """Check all operations against the log; inconclusive if the log has a gap."""
    gap = find_gap(history.entries)
    if gap:
        return [inconclusive(promise, gap) for promise in PROMISES]
    check = _OrderCheck(Replay(history.entries))
    check.run(sorted(history.operations, key=attrgetter("returned_ns")))
    return [
        judge(promise, found, len(history.operations), least=OPERATIONS_MIN)
        for promise, found in check.wrong.items()
    ]


class Versions:
    """The states of one node: `states[i]` holds from entry `indexes[i]` on."""

    __slots__ = ("indexes", "states")

    def __init__(self, first: str = ABSENT, *, since: int = 0) -> None:
        self.indexes = [since]
        self.states = [first]


class Replay:
    """The result of replaying the log on the node model: each node's states, and the answers due.

    `nodes` has the versions of each node and, under `ALL_NODES`, of the node list.
    `told` maps each operation to its entry's index, and to the index and answer that
    its client should get. `nameless` has the entries that name no operation.

    The model knows no work, so each `END_DRAIN` ends a drain: see `jobs.without_early_ends`.
    """

    def __init__(self, entries: Sequence[Entry]) -> None:
        # An empty list has index 1: in a request, index 0 means "do not block".
        since = entries[0].index if entries else 1
        self.nodes = {ALL_NODES: Versions(list_state(0), since=since)}
        self.told: dict[str, tuple[int, int, Answer]] = {}
        self.nameless: dict[int, Entry] = {}
        self._conditions: dict[str, Conditions] = defaultdict(Conditions)
        nodes, told, table = self.nodes, self.told, self.nodes[ALL_NODES]
        marks: dict[str, int] = {}
        listed = 0
        for entry in entries:
            index, told_index, answer = entry.index, 0, _DONE
            for change in entry.changes:
                if change.verb is _OTHER:
                    continue  # nothing about nodes
                versions = nodes.get(change.node)
                if versions is None:
                    versions = nodes[change.node] = Versions()
                verb = change.verb
                after, answer, is_change = STEPS[verb][versions.states[-1]]
                if is_change and self._take(change, versions, after):
                    versions.indexes.append(index)
                    versions.states.append(after)
                    mark = node_mark(change.node, after, index)
                    listed += mark - marks.get(change.node, 0)
                    marks[change.node] = mark
                    told_index = index
            if told_index:
                table.indexes.append(index)
                table.states.append(list_state(listed))
            if not entry.op:
                self.nameless[index] = entry
            elif entry.changes:
                told[entry.op] = index, told_index, answer

    def _take(self, change: Change, versions: Versions, after: str) -> bool:
        """Keep the node's conditions up to date, and say whether the change takes effect."""
        verb = change.verb
        if verb is _MISS:
            return not 0 < change.modify_index < versions.indexes[-1]
        if verb in _OF_CONDITIONS:
            return self._conditions[change.node].take(change)
        if after == ABSENT:
            self._conditions.pop(change.node, None)
        elif versions.states[-1].startswith(_DOWN) and not after.startswith(_DOWN):
            self._conditions[change.node].end_suspicion()
        return True


class _OrderCheck:
    """Checks operations against the replayed log, in the order in which they returned.

    `_ends` has the return times of the checked operations, and `_newest` the highest index that any
    operation had shown by each of those times. An operation that is called later must not be
    ordered before that index.
    """

    def __init__(self, replay: Replay) -> None:
        self.wrong: dict[str, list[Wrong]] = {promise: [] for promise in PROMISES}
        self._replay = replay
        self._ends: list[int] = []
        self._newest = [0]
        self._checked: list[Operation] = []
        self._nothing = Versions()

    def run(self, operations: Sequence[Operation]) -> None:
        """Check all operations, which must be sorted by return time.

        Each operation gets two indexes: it shows the effect of entry `first`, and must have taken
        effect while the log ended at `last` or earlier. For a write, `first` is its own entry, and
        `last` is the entry before.
        """
        told, checked = self._replay.told, self._checked
        ends, newest = self._ends, self._newest
        for operation in operations:
            answer, index = operation.answer, operation.index
            if operation.verb is _READ:
                first, last = self._place_read(operation)
            else:
                known = told.get(operation.op)
                if known is None:
                    first, last = self._place_nameless(operation)
                elif answer is known[2] and index == known[1]:
                    first = known[0]
                    last = first - 1
                else:
                    first, last = self._place_unlike(operation, known)
            if not first:
                continue
            if newest[bisect_left(ends, operation.called_ns)] > last:
                self._blame_order(operation, last)
            if answer is not _UNKNOWN:
                checked.append(operation)
                ends.append(operation.returned_ns)
                newest.append(max(newest[-1], first))

    def _place_read(self, read: Operation) -> tuple[int, int]:
        """Return the range of indexes at which a read is right; (0, 0) to skip it."""
        if read.answer is not _DONE:
            return 0, 0
        index, seen = read.index, read.seen
        versions = self._replay.nodes.get(read.node, self._nothing)
        indexes = versions.indexes
        at = bisect_right(indexes, index)
        is_unlike = versions.states[at - 1] != seen and (seen or read.node)
        if is_unlike or (indexes[at - 1] != index and seen != ABSENT):
            self._blame_read(read, versions, at - 1)
            return 0, 0
        if read.is_stale:
            return 0, 0
        return index, indexes[at] - 1 if at < len(indexes) else NEVER

    def _place_nameless(self, write: Operation) -> tuple[int, int]:
        """Check a write that no log entry names, such as a heartbeat, by the answer's index.

        Returns the indexes `first` and `last` that `run` needs, or (0, 0) to skip the write.
        """
        if write.answer is Answer.REFUSED:
            self._blame(TRUTH, write, "was refused, and nothing in the log says why")
        if not write.index:
            if write.answer in _DECIDED and write.verb not in BEATS:
                self._blame(NO_LOSS, write, "was acknowledged, and is not in the log")
            return 0, 0
        entry = self._replay.nameless.get(write.index)
        if entry is not None:
            asked = write.verb, write.node
            if any((change.verb, change.node) == asked for change in entry.changes):
                return entry.index, entry.index - 1
        what = f"was acknowledged at {write.index}, and is not in the log"
        self._blame(NO_LOSS, write, what, f"entry {write.index}")
        return 0, 0

    def _place_unlike(
        self, write: Operation, told: tuple[int, int, Answer]
    ) -> tuple[int, int]:
        """Check a write whose answer differs from the answer that the log implies.

        Returns the indexes `first` and `last` that `run` needs, or (0, 0) to skip the write.
        """
        index, told_index, answer = told
        if write.answer is _UNKNOWN:
            return index, index - 1
        if write.answer is Answer.FAILED:
            if told_index:
                self._blame(
                    NOT_SENT, write, "failed, and was applied", f"entry {index}"
                )
            return 0, 0
        is_same = write.answer is answer and write.index == index
        if is_same and write.verb in {Verb.DOWN, Verb.MISS}:
            # The node was down already, but the entry evaluates its jobs again.
            return index, index - 1
        what = (
            f"was told {write.answer} at {write.index}, the log says"
            f" {answer} at {told_index}"
        )
        self._blame(TRUTH, write, what, f"entry {index}")
        return 0, 0

    # What is wrong

    def _blame(
        self, promise: str, operation: Operation, what: str, *contradicts: str
    ) -> None:
        node, server = operation.node or "the list", operation.server or "a server"
        self.wrong[promise].append(
            Wrong(
                what=f"{operation.op}: {operation.verb} {node} on {server} {what}",
                op=operation.op,
                contradicts=contradicts,
                at_ns=operation.returned_ns,
            )
        )

    def _blame_read(self, read: Operation, versions: Versions, at: int) -> None:
        since = versions.indexes[at]
        what = (
            f"saw {read.seen or 'a list'} at {read.index},"
            f" the log says {versions.states[at]} since {since}"
        )
        self._blame(TRUTH, read, what, f"entry {since}")

    def _blame_order(self, operation: Operation, last: int) -> None:
        """Report an operation that missed an entry which an earlier operation had shown."""
        position = bisect_right(self._newest, last)
        earlier = self._checked[position - 1]
        what = (
            f"must have been before entry {last + 1}, but {earlier.op}, at"
            f" {self._newest[position]}, had returned before it was called"
        )
        self._blame(LINEARIZABLE, operation, what, earlier.op, f"entry {last + 1}")


def check_bodies(shown: Sequence[Operation | Watch]) -> Verdict:
    """Check that all answers about one node, or the list, at one index have the same body.

    The node model covers only a part of the body, so the other checks would miss a difference.
    """
    first: dict[tuple[str, int], Operation | Watch] = {}
    found: list[Wrong] = []
    for one in sorted(shown, key=lambda one: one.returned_ns):
        other = first.setdefault((one.node, one.index), one)
        if one.digest != other.digest:
            name, earlier = _name(one), _name(other)
            what = (
                f"{name} was shown {one.node or 'the list'} of {one.index} on"
                f" {one.server} unlike {earlier} on {other.server}"
            )
            found.append(
                Wrong(what=what, op=name, contradicts=(earlier,), at_ns=one.returned_ns)
            )
    return judge(ONE_BODY, found, len(shown) - len(first), "comparisons")


def _name(one: Operation | Watch) -> str:
    return one.op if isinstance(one, Operation) else one.client
