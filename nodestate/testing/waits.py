"""What the run with slow drains shows of how a tool waits, so that waiting is taken for no bug.

A tool may call a stub in each round of its wait, as for a heartbeat to its cloud. How often it does
so depends on the length of the drain, under any fault.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from nodestate.testing.end_states import Name
from nodestate.testing.runs import Run
from nodestate.testing.stubs import Call

POLLS_MIN: Final = 3
"""So many reads of one path are a wait; two commands may each look the same node up."""


class Waits(NamedTuple):
    """The sets hold `Call.key`."""

    uncounted: frozenset[Name] = frozenset()
    """Calls in the rounds of a wait."""
    meant_for_drain: frozenset[Name] = frozenset()
    """Calls that the tool means to make while work runs."""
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
    """Say whether the next read repeats one from before the call, and whether a wait follows."""
    before, after = run.seen.reads_around(call.request_count)
    if not after:
        return False, False
    is_between_polls = any(one.path == after[0].path for one in before)
    poll_count = max(Counter(one.path for one in after).values())
    return is_between_polls, poll_count >= POLLS_MIN or any(x.is_watch for x in after)
