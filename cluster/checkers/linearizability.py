"""Whether any order explains what clients were told, found without a look at the log.

Wing and Gong's search with Lowe's memory of what was tried, for each node by itself: a
history is linearizable if it is so for every object. For servers whose log nobody can
read this is the only judge; beside the log it is a second opinion, since it shares
nothing with the first but the model of a node.

It is quick while few clients use one node at a time: up to six are no trouble.
"""

import functools
import random
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from cluster.checkers.node_model import STATES, STEPS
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
from cluster.verdicts import Verdict, Wrong, inconclusive, judge

SOME_ORDER: Final = "some order explains each node"
STEPS_MAX: Final = 500_000
"""Steps for one node, after which nobody knows."""
OPERATIONS_MIN: Final = 100
SUSPECTS_MAX: Final = 24
"""Among how many operations before a wrong one is looked for what it contradicts."""

_SPONTANEOUS: Final = (Verb.END_DRAIN, Verb.MISS)
"""What servers do to a node by themselves."""
_UNSEEN: Final = (*_SPONTANEOUS, Verb.READY)
"""What may become of a node without any client of the history: its agent comes back, too."""
Transitions = Mapping[str, str]
"""From which states an answer is possible, and the state after it."""


def check_by_search(history: History, *, steps_max: int = STEPS_MAX) -> Verdict:
    """Search an order for the operations on each node."""
    spontaneous: tuple[Verb, ...] = _UNSEEN
    if not find_gap(history.entries):
        # A whole log says what servers did by themselves.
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
        reason = f"{undecided_count} of {len(nodes)} nodes are undecided"
        return inconclusive(SOME_ORDER, reason, checked_count)
    found.sort(key=lambda one: one.at_ns)
    return judge(SOME_ORDER, found, checked_count, least=OPERATIONS_MIN)


def by_node(operations: Sequence[Operation]) -> dict[str, list[Operation]]:
    """Return what there is to explain of each node: reads of the list span them all."""
    nodes: dict[str, list[Operation]] = {}
    for operation in operations:
        is_read = operation.verb is Verb.READ
        says_nothing = operation.answer is Answer.FAILED or (
            is_read and (operation.is_stale or operation.answer is not Answer.DONE)
        )
        if operation.node != ALL_NODES and not says_nothing:
            nodes.setdefault(operation.node, []).append(operation)
    return nodes


@functools.cache
def _transitions(
    verb: Verb, answer: Answer, seen: str, spontaneous: tuple[Verb, ...]
) -> Transitions:
    """Return what an answer makes of each state from which it is possible.

    What servers may do by themselves they have done only where the answer needs it: a
    node that drains may still end its drain later.
    """
    possible = {}
    for state in STATES:
        reachable = [state]
        for unasked in spontaneous:
            reachable += [STEPS[unasked][one].after for one in reachable]
        for before in reachable:
            after, told, _ = STEPS[verb][before]
            if answer is Answer.UNKNOWN:
                # What changes nothing explains nothing: it need not have happened.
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
    """The operations on one node, in the order of time."""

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
        """Say whether some order explains the answers; `None` if that takes too long.

        With `until` only so many operations have returned; those called by then may have
        happened. Those of `without` never took place.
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
                known.append((one.called_ns, one.returned_ns, table))
            elif one.verb is not Verb.READ and one.called_ns <= end_ns:
                unknown.append((one.called_ns, table))
        return find_order(known, unknown, steps_max)

    def _table(self, operation: Operation, answer: Answer) -> Transitions:
        return _transitions(operation.verb, answer, operation.seen, self._spontaneous)

    def explain(self, *, steps_max: int = STEPS_MAX) -> Wrong:
        """Return the first operation that no order explains, and what it contradicts.

        All that had returned before it can be explained. It contradicts the latest
        operations without which it could be, too; there may be none.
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
        """Return the smallest part of the latest operations that must be gone."""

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


def find_order(  # noqa: PLR0915  one loop; calls would take most of its time
    known: Sequence[tuple[int, int, Transitions]],
    unknown: Sequence[tuple[int, Transitions]],
    steps_max: int,
    first: str = ABSENT,
) -> bool | None:
    """Say whether the known operations can be put in an order, unknown ones among them.

    Calls and returns are a linked list, in the order of time. An operation may come next
    if its call is before the first return that is left; then both leave the list. Where
    nothing known can, one of unknown outcome may, that was called by then.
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
        # Nothing known can be next: the list begins with something that has returned.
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
            else:
                is_used[candidate] = False
                mark ^= marks[len(known) + candidate]
                candidate += 1
    return True


def _twins(unknown: Sequence[tuple[int, Transitions]]) -> list[int]:
    """Return for each operation the last one before it that does the same, or -1.

    While that is to be had, there is no need to try this one.
    """
    last: dict[int, int] = {}
    twins = []
    for number, (_, table) in enumerate(unknown):
        twins.append(last.get(id(table), -1))
        last[id(table)] = number
    return twins


@functools.lru_cache(maxsize=16)
def _marks(count: int) -> Sequence[int]:
    """Return numbers of which no two sets have the same sum without carry.

    So a set of operations is one number, however many they are.
    """
    draw = random.Random(count)  # noqa: S311  no secrets
    return [draw.getrandbits(96) for _ in range(count)]
