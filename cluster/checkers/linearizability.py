"""Searches for an order of the operations that explains what clients were answered.

This is Wing and Gong's search with Lowe's memoization, run for each node separately: a history is
linearizable if it is so for every object. The search needs no log, so it is the only check for
foreign servers. For nodestate's servers it is a second opinion, which shares only the node model
with `log.py`.

The search is fast while few clients use one node at a time: up to six are no trouble.
"""

import functools
import random
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from cluster.checkers.log import BEATS
from cluster.checkers.node_model import STATES, STEPS
from cluster.checkers.verdicts import Verdict, Wrong, inconclusive, judge
from cluster.history import (
    ABSENT,
    ALL_NODES,
    NEVER,
    Answer,
    History,
    Operation,
    Verb,
    find_gap,
)

SOME_ORDER: Final = "some order explains each node"
STEPS_MAX: Final = 500_000
"""Search steps for one node, after which the verdict is inconclusive."""
UNDECIDED: Final = "undecided: the search gave up, since too many writes overlapped or had an unknown outcome"
OPERATIONS_MIN: Final = 100
SUSPECTS_MAX: Final = 24
"""How far back, in operations, the search looks for those that a wrong operation contradicts."""

_SPONTANEOUS: Final = (Verb.END_DRAIN, Verb.MISS)
"""What servers do to a node by themselves."""
_UNSEEN: Final = (*_SPONTANEOUS, Verb.READY)
"""The changes that can happen to a node without any client's request: those that the servers make
by themselves, and the return of the node's agent."""
Transitions = Mapping[str, str]
"""Maps each state in which an answer is possible to the state afterwards."""


def check_by_search(history: History, *, steps_max: int = STEPS_MAX) -> Verdict:
    """Search an order for the operations on each node."""
    spontaneous: tuple[Verb, ...] = _UNSEEN
    if not find_gap(history.entries):
        # A complete log shows which spontaneous changes occurred at all.
        seen = {change.verb for entry in history.entries for change in entry.changes}
        spontaneous = tuple(verb for verb in _SPONTANEOUS if verb in seen)
    found: list[Wrong] = []
    checked_count = undecided_count = 0
    nodes = by_node(history.operations)
    for operations in nodes.values():
        search = Search(operations, spontaneous)
        is_explained = search.is_explained(steps_max=steps_max)
        if is_explained is None:
            undecided_count += 1
            continue
        checked_count += len(operations)
        if not is_explained:
            found.append(search.explain(steps_max=steps_max))
    if undecided_count and not found:
        advice = "give the workload more `nodes`, or fewer `operations_per_s`"
        reason = f"{undecided_count} of {len(nodes)} nodes are {UNDECIDED}; {advice}"
        return inconclusive(SOME_ORDER, reason, checked_count)
    found.sort(key=lambda one: one.at_ns)
    return judge(SOME_ORDER, found, checked_count, least=OPERATIONS_MIN)


def by_node(operations: Sequence[Operation]) -> dict[str, list[Operation]]:
    """Group operations by node, without list reads, stale reads and failures.

    A heartbeat that changes nothing counts as a stale read: the leader answers it from its replica.
    """
    nodes: dict[str, list[Operation]] = {}
    for operation in operations:
        is_read = operation.verb is Verb.READ
        says_nothing = operation.answer is Answer.FAILED or (
            is_read and (operation.is_stale or operation.answer is not Answer.DONE)
        )
        is_from_replica = (
            operation.verb in BEATS
            and operation.answer is Answer.DONE
            and not operation.index
        )
        if operation.node != ALL_NODES and not (says_nothing or is_from_replica):
            nodes.setdefault(operation.node, []).append(operation)
    return nodes


@functools.cache
def _transitions(
    verb: Verb, answer: Answer, seen: str, spontaneous: tuple[Verb, ...]
) -> Transitions:
    """Return the state transitions that are consistent with an answer.

    Spontaneous changes are assumed only where the answer needs them: a draining node
    may still end its drain later.
    """
    possible = {}
    for state in STATES:
        reachable = [state]
        for unasked in spontaneous:
            reachable += [STEPS[unasked][one].after for one in reachable]
        for before in reachable:
            after, told, _ = STEPS[verb][before]
            if answer is Answer.UNKNOWN:
                # An unknown outcome that changes nothing can count as never applied.
                is_possible = told is Answer.DONE and after != state
            elif verb is Verb.READ:
                is_possible = before == seen
            else:
                is_possible = told is answer
            if is_possible:
                possible[state] = after
                break
    return possible


class Search:
    """Searches for a sequential order of one node's operations that explains all their answers."""

    def __init__(
        self, operations: Sequence[Operation], spontaneous: tuple[Verb, ...] = ()
    ) -> None:
        self._operations = sorted(operations, key=lambda one: one.returned_ns)
        self._spontaneous = spontaneous

    def is_explained(
        self,
        *,
        steps_max: int = STEPS_MAX,
        until: int | None = None,
        without: Collection[int] = (),
    ) -> bool | None:
        """Say whether some order explains the answers; `None` after `steps_max` steps.

        With `until`, only the first `until` operations count as returned; the others that were
        called by then have an unknown outcome. The operations numbered in `without` are left out.
        """
        count = len(self._operations) if until is None else until
        end_ns = NEVER if until is None else self._operations[until - 1].returned_ns
        known, unknown = [], []
        by_call = sorted(enumerate(self._operations), key=lambda one: one[1].called_ns)
        for number, one in by_call:
            if number in without:
                continue
            answer = one.answer if number < count else Answer.UNKNOWN
            table = self._table(one, answer)
            if answer is not Answer.UNKNOWN:
                known.append(
                    (one.called_ns, one.returned_ns, table, one.verb is Verb.READ)
                )
            elif one.verb is not Verb.READ and one.called_ns <= end_ns:
                unknown.append((one.called_ns, table))
        return find_order(known, unknown, steps_max)

    def _table(self, operation: Operation, answer: Answer) -> Transitions:
        return _transitions(operation.verb, answer, operation.seen, self._spontaneous)

    def explain(self, *, steps_max: int = STEPS_MAX) -> Wrong:
        """Return the first operation that no order explains, and what it contradicts.

        The contradicted operations are the latest ones whose removal lets some order explain the
        rest. There may be none.
        """
        low, high = 0, len(self._operations)
        while high - low > 1:
            middle = (low + high) // 2
            if self.is_explained(until=middle, steps_max=steps_max) is False:
                high = middle
            else:
                low = middle
        wrong = self._operations[high - 1]
        contradicts = self._contradicted(high, steps_max)
        told = f"saw {wrong.seen}" if wrong.verb is Verb.READ else f"was {wrong.answer}"
        return Wrong(
            what=f"{wrong.op}: {wrong.verb} {wrong.node} {told}, and no order explains it",
            op=wrong.op,
            contradicts=tuple(self._operations[one].op for one in contradicts),
            at_ns=wrong.returned_ns,
        )

    def _contradicted(self, until: int, steps_max: int) -> list[int]:
        """Return a minimal set of recent operations whose removal explains the rest."""

        def helps(without: Collection[int]) -> bool:
            is_explained = self.is_explained(
                until=until, without=without, steps_max=steps_max
            )
            return is_explained is True

        wrong = until - 1
        for count in range(1, SUSPECTS_MAX + 1):
            suspects = list(range(max(0, wrong - count), wrong))
            if not helps(suspects):
                continue
            for one in list(suspects):
                fewer = [other for other in suspects if other != one]
                if helps(fewer):
                    suspects = fewer
            return suspects
        return []


def find_order(  # noqa: PLR0912, PLR0915  one loop; calls would take most of its time
    known: Sequence[tuple[int, int, Transitions, bool]],
    unknown: Sequence[tuple[int, Transitions]],
    steps_max: int,
    first: str = ABSENT,
) -> bool | None:
    """Say whether the known operations have a valid order, using unknown ones as needed.

    Calls and returns form a linked list in time order. An operation may come next if its call
    precedes the first remaining return; both then leave the list. If no known operation fits, the
    search tries an operation with an unknown outcome that was called by then. Returns `None` after
    `steps_max` steps.

    A known operation is its call, its return, its transitions, and whether it is a read.
    """
    # Of the calls and returns at one moment, the calls come first.
    moments = [(one[0], False, number) for number, one in enumerate(known)]
    moments += [(one[1], True, number) for number, one in enumerate(known)]
    moments.sort()
    end = len(moments) + 1
    after, before = list(range(1, end + 2)), list(range(-1, end + 1))
    returns = {
        number: at for at, (_, is_return, number) in enumerate(moments, 1) if is_return
    }
    marks = _marks(len(known) + len(unknown))
    twins = _twins(unknown)
    is_used = [False] * len(unknown)
    stack: list[tuple[int, int, str]] = []
    tried: set[tuple[int, str]] = set()
    state, mark, left, steps = first, 0, len(known), 0
    at, candidate = after[0], 0
    while left:
        steps += 1
        if steps > steps_max:
            return None
        moment = moments[at - 1]
        if not moment[1]:
            number = moment[2]
            reached = known[number][2].get(state)
            if reached is not None:
                reached_mark = mark ^ marks[number]
                memory = reached_mark, reached
                if memory not in tried:
                    tried.add(memory)
                    stack.append((at, -1, state))
                    for gone in (at, returns[number]):
                        after[before[gone]] = after[gone]
                        before[after[gone]] = before[gone]
                    state, mark, left = reached, reached_mark, left - 1
                    at, candidate = after[0], 0
                    continue
            at = after[at]
            continue
        # We reached a return, so no known operation fits: try the unknown ones.
        while candidate < len(unknown) and unknown[candidate][0] <= moment[0]:
            twin = twins[candidate]
            if not is_used[candidate] and (twin < 0 or is_used[twin]):
                reached = unknown[candidate][1].get(state)
                if reached is not None:
                    reached_mark = mark ^ marks[len(known) + candidate]
                    memory = reached_mark, reached
                    if memory not in tried:
                        tried.add(memory)
                        stack.append((at, candidate, state))
                        is_used[candidate] = True
                        state, mark = reached, reached_mark
                        at, candidate = after[0], 0
                        break
            candidate += 1
        else:
            if not stack:
                return False
            at, candidate, state = stack.pop()
            if candidate < 0:
                number = moments[at - 1][2]
                for back in (returns[number], at):
                    after[before[back]] = before[after[back]] = back
                mark, left = mark ^ marks[number], left + 1
                at, candidate = after[at], 0
                if known[number][3] and known[number][2][state] == state:
                    # A read that fits now does no better later, so try nothing in its place.
                    # Otherwise each read that waits, as a blocking one does, doubles the search.
                    at, candidate = returns[number], len(unknown)
            else:
                is_used[candidate] = False
                mark ^= marks[len(known) + candidate]
                candidate += 1
    return True


def _twins(unknown: Sequence[tuple[int, Transitions]]) -> list[int]:
    """Return for each operation the previous one with the same transitions, or -1.

    As long as that earlier operation, the twin, is unused, the search need not try the later one.
    """
    last: dict[int, int] = {}
    twins = []
    for number, (_, table) in enumerate(unknown):
        twins.append(last.get(id(table), -1))
        last[id(table)] = number
    return twins


@functools.lru_cache(maxsize=16)
def _marks(count: int) -> Sequence[int]:
    """Return a random number for each operation (Zobrist hashing).

    The XOR of these numbers identifies a set of operations, however large.
    """
    draw = random.Random(count)  # noqa: S311  no secrets
    return [draw.getrandbits(96) for _ in range(count)]
