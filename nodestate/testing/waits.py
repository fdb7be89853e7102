"""Learns how a tool waits for a drain, so that the search does not take the waiting for a bug.

A tool may call a stub in each round of its wait, as for a heartbeat to its cloud. The number of
those calls depends on the length of the drain, under any fault. They are recognized by comparing a
run with slow drains to the runs without faults.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from nodestate.testing.end_states import Name
from nodestate.testing.runs import Run
from nodestate.testing.stubs import Call

POLLS_MIN: Final = 3
"""The minimum number of reads of one path that counts as polling.

Two are too few, since two commands may each look up the same node.
"""


class Waits(NamedTuple):
    """What a run with slow drains has shown about how the tool waits for a drain.

    The two sets hold the `Call.key` of calls of stubs.
    """

    uncounted: frozenset[Name] = frozenset()
    """The calls that the tool makes in each round of a wait, whose number is not compared."""
    meant_for_drain: frozenset[Name] = frozenset()
    """The calls that the tool makes on purpose while work still runs, which are never too early."""
    waits_before_exit: bool = False


def waits_in(slow: Run, clean: Sequence[Run]) -> Waits:
    during = [one for one in slow.calls if one.is_during_drain]
    counts_during = Counter(one.key for one in during)
    surplus = Counter(one.key for one in slow.calls)
    usual: Counter[Name] = Counter()
    for run in clean:
        usual |= Counter(one.key for one in run.calls)
    surplus -= usual
    uncounted = set()
    meant = set()
    # The first call of each kind stands for the others: a tight loop makes thousands.
    for key, call in {one.key: one for one in reversed(during)}.items():
        is_between_polls, polls_on = _place_in_wait(call, slow)
        if key in surplus and counts_during[key] > 1:
            uncounted.add(key)
        if call.takes_machine_down:
            continue
        if is_between_polls:
            uncounted.add(key)
        if (key in uncounted and key in surplus) or (polls_on and not call.names_node):
            meant.add(key)
    leaves_drain = slow.exit is not None and bool(slow.exit.busy_nodes)
    return Waits(frozenset(uncounted), frozenset(meant), not leaves_drain)


def _place_in_wait(call: Call, run: Run) -> tuple[bool, bool]:
    """Return whether a stub's call lies between two polls, and whether the tool waits after it.

    The first is true if the next read has the path of a read from before the call. The second is
    true if polling or a watch follows. Only the reads between the nearest writes count.
    """
    before, after = run.seen.reads_around(call.request_count)
    if not after:
        return False, False
    is_between_polls = any(one.path == after[0].path for one in before)
    poll_count = max(Counter(one.path for one in after).values())
    return is_between_polls, poll_count >= POLLS_MIN or any(x.is_watch for x in after)
