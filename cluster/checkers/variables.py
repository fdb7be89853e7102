"""Checks that every acknowledged variable decrypts, from the clients' answers alone.

A read must show a value that no acknowledged write had replaced before the read began. A write with
an unknown outcome may take effect at any later time. A restore counts as a write of every path.
During the faults a server may lack a key; at the end every member must answer.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from cluster.checkers.load import Load
from cluster.checkers.verdicts import RUN_LONGER, Verdict, Wrong, inconclusive
from cluster.history import NEVER, Answer, History, Part, VariableCall, VariableVerb
from cluster.workload.clients import UNANSWERED
from nodestate.fsm.state import State

DECRYPTS: Final = "every acknowledged variable decrypts"
UNIT: Final = "variables read back at the end"
READ_BACK_MIN: Final = 10
"""The minimum number of variables to read back at the end of a run with `Part.VARIABLES`."""
KEY_CHANGES: Final = frozenset(
    {VariableVerb.ROTATE, VariableVerb.ROTATE_FULL, VariableVerb.REMOVE_KEY}
)
"""The requests that change root keys. A run with `Part.ROTATIONS` is inconclusive unless each of
them was acknowledged."""
NOT_SERVED: Final = (
    "TimeoutError(",
    "ClientOSError(",
    "ServerDisconnectedError(",
    "No cluster leader",
)
"""The errors of a server that is slow or still starting, which a busy machine may excuse. It never
excuses a missing key."""


def kept_in(state: State) -> dict[str, int]:
    """Return the `ModifyIndex` of each variable in a snapshot's state, by path."""
    return {one.path: one.modify_index for one in state.variables.values()}


def check_variables(history: History) -> list[Verdict]:
    """Return the verdict on variables; none for a run without them."""
    calls, parts = history.variables, history.run.parts
    if not (calls or Part.VARIABLES in parts):
        return []
    restores = [one for one in calls if one.verb is VariableVerb.RESTORE]
    writes: dict[str, list[VariableCall]] = defaultdict(restores.copy)
    for one in calls:
        is_write = one.verb in {VariableVerb.PUT, VariableVerb.DELETE}
        if is_write and one.answer is not Answer.FAILED:
            writes[one.path].append(one)
    reads = [one for one in calls if one.verb is VariableVerb.READ]

    def restores_before(read: VariableCall) -> int:
        return sum(one.called_ns < read.called_ns for one in restores)

    # A storm reads all variables both before and after its restore. A later read that succeeds does
    # not excuse a failed read before the restore.
    last = {
        (one.path, one.server, restores_before(one)): one
        for one in reads
        if one.is_last
    }.values()
    found = [_unread(one) for one in last if one.answer in UNANSWERED]
    for one in reads:
        if one.answer not in UNANSWERED:
            found += _contradictions(one, writes[one.path])
    count = len({one.path for one in last if one.answer is Answer.DONE})
    is_restored = any(one.kept and one.answer is Answer.DONE for one in restores)
    if Part.RESTORE in parts and not (found or is_restored):
        reason = f"no variable was restored; {RUN_LONGER}"
        return [inconclusive(DECRYPTS, reason, count, UNIT)]
    untried = KEY_CHANGES - {one.verb for one in calls if one.answer is Answer.DONE}
    if Part.ROTATIONS in parts and untried and not found:
        reason = f"never acknowledged: {', '.join(sorted(untried))}; {RUN_LONGER}"
        return [inconclusive(DECRYPTS, reason, count, UNIT)]
    least = READ_BACK_MIN if Part.VARIABLES in parts else 1
    return [Load(history.servers).judge(DECRYPTS, found, count, UNIT, least=least)]


def _unread(read: VariableCall) -> Wrong:
    wrong = _wrong(read, f"cannot be read after healing: {read.error or read.answer}")
    if any(text in read.error for text in NOT_SERVED):
        return replace(wrong, waited=(read.called_ns, read.returned_ns))
    return wrong


def _contradictions(
    read: VariableCall, writes: Sequence[VariableCall]
) -> Iterator[Wrong]:
    ended = [one for one in writes if _ended_ns(one) < read.called_ns]
    newest = max(ended, key=lambda one: one.called_ns, default=None)
    possible = [
        one
        for one in writes
        if one.called_ns <= read.returned_ns
        and (newest is None or _ended_ns(one) >= newest.called_ns)
    ]
    if read.answer is Answer.ABSENT:
        is_right = newest is None or any(_removes(one, read.path) for one in possible)
    else:
        puts = [
            one
            for one in writes
            if one.verb is VariableVerb.PUT
            and one.value == read.value
            and one.index in {0, read.index}
        ]
        is_right = bool(puts) and any(
            one in puts or one.kept.get(read.path) == read.index for one in possible
        )
    if not is_right:
        shown = f"{read.value} of index {read.index}" if read.value else "absent"
        if newest is None:
            yield _wrong(read, f"is {shown}, which nobody wrote")
        else:
            text = f"is {shown}, after the acknowledged {newest.verb} {newest.op}"
            yield _wrong(read, text, newest.op)


def _ended_ns(write: VariableCall) -> int:
    return write.returned_ns if write.answer is Answer.DONE else NEVER


def _removes(write: VariableCall, path: str) -> bool:
    return write.verb is not VariableVerb.PUT and path not in write.kept


def _wrong(read: VariableCall, what: str, *contradicts: str) -> Wrong:
    return Wrong(
        what=f"{read.path} on {read.server} {what}",
        op=read.op,
        contradicts=contradicts,
        at_ns=read.called_ns,
    )
