"""Checks that one wrong clock moves no timestamp of the log.

Every deadline, expiry and age in the state is computed from those timestamps.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final

from nodestate.model.text import NANOSECONDS
from nodestate.raft.entries import Body, Envelope

TIMELY: Final = "one wrong clock moves no deadline"
WRONG_NS_MIN: Final = 30 * NANOSECONDS
"""The error from which a clock counts as wrong."""


def untimely(
    bodies: Mapping[int, Body],
    true_ns: range,
    sleeps_ns: Sequence[int],
    wrong: Collection[str],
    server_count: int,
) -> Iterator[str]:
    """Yield the commands that were stamped outside the run's true time, `true_ns`.

    Each of `sleeps_ns` shifts that range, and no stamp may lie within a sleep. `wrong` are the
    servers whose clock was wrong at any time. The check applies only if exactly one clock was
    wrong, in a cluster of at least three servers.
    """
    if len(wrong) != 1 or server_count < 3:
        return
    shifts_ns = list(accumulate(sleeps_ns, initial=0))
    for index, body in sorted(bodies.items()):
        if isinstance(body, Envelope):
            times_ns = (body.command.at_ns - one for one in shifts_ns)
            offs_ns = (x - min(max(x, true_ns.start), true_ns.stop) for x in times_ns)
            off_ns = min(offs_ns, key=abs)
            if abs(off_ns) > WRONG_NS_MIN:
                kind = type(body.command).__name__
                yield f"{index}: {kind} is off by {off_ns // NANOSECONDS} s"
