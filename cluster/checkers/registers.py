"""Checks a run against another system, such as etcd, whose keys are modelled as registers.

An operation's `node` is its key. `seen` is the value that it read or wrote, or `1 to 2`
for a compare-and-swap. There are few values, so that swaps often succeed.
"""

import functools
from collections.abc import Sequence
from typing import Final, override

from cluster.checkers.linearizability import (
    OPERATIONS_MIN,
    UNDECIDED,
    Search,
    Transitions,
    by_node,
)
from cluster.checkers.servers import EFFECT, PROGRESS
from cluster.checkers.verdicts import NEVER_HEALED, Verdict, inconclusive, judge
from cluster.history import ABSENT, Answer, History, Operation, Verb

ENGINE: Final = "registers"
LINEARIZABLE: Final = "each register is linearizable"
VALUES: Final = ("1", "2", "3", "4", "5")
SWAPPED_TO: Final = " to "
KINDS_MIN: Final = 10
MORE_SECONDS: Final = "give more --seconds"
MORE_KINDS: Final = f"{MORE_SECONDS}, and no --fault"


def check_registers(history: History) -> list[Verdict]:
    """Check linearizability, the effect of the faults, and the final reads.

    Roles are shown in the report but not checked: no system promises to report its role
    and term atomically.
    """
    operations, healed_ns = history.operations, history.run.healed_ns
    kinds = {fault.kind for fault in history.faults if fault.observed}
    verdicts = [
        check_linearizable(operations),
        judge(EFFECT, [], len(kinds), "kinds", least=KINDS_MIN, advice=MORE_KINDS),
    ]
    if healed_ns:
        read = {
            (one.server, one.node)
            for one in operations
            if one.called_ns >= healed_ns and one.answer is Answer.DONE
        }
        due = len({one.node for one in operations}) * len(history.run.servers)
        advice = "read the servers' logs, and run again"
        verdicts.append(
            judge(PROGRESS, [], len(read), "last reads", least=due, advice=advice)
        )
    else:
        verdicts.append(inconclusive(PROGRESS, NEVER_HEALED))
    return verdicts


def check_linearizable(operations: Sequence[Operation]) -> Verdict:
    wrong, undecided, count = [], [], 0
    for key, of_key in by_node(operations).items():
        search = _RegisterSearch(of_key)
        is_explained = search.is_explained()
        if is_explained is None:
            undecided.append(key)
            continue
        count += sum(one.answer is not Answer.UNKNOWN for one in of_key)
        if not is_explained:
            wrong.append(search.explain())
    if undecided and not wrong:
        advice = "run with a shorter --fault-seconds, or another --seed"
        reason = f"the keys {', '.join(undecided)} are {UNDECIDED}; {advice}"
        return inconclusive(LINEARIZABLE, reason, count)
    wrong.sort(key=lambda one: one.at_ns)
    return judge(LINEARIZABLE, wrong, count, least=OPERATIONS_MIN, advice=MORE_SECONDS)


class _RegisterSearch(Search):
    @override
    def _table(self, operation: Operation, answer: Answer) -> Transitions:
        return _transitions(operation.verb, answer, operation.seen)


@functools.cache
def _transitions(verb: Verb, answer: Answer, seen: str) -> Transitions:
    states = (ABSENT, *VALUES)
    if verb is Verb.READ:
        return {seen: seen}
    if verb is Verb.WRITE:
        # A write with an unknown outcome that changes nothing can count as never applied.
        return {one: seen for one in states if answer is Answer.DONE or one != seen}
    old, new = seen.split(SWAPPED_TO)
    if answer is Answer.REFUSED:
        return {one: one for one in states if one != old}
    return {old: new}
