"""Checks that one wrong clock moves no timestamp of the log.

Every deadline, expiry and age in the state is computed from those timestamps.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from nodestate.model.text import NANOSECONDS
from nodestate.raft.entries import Body, Envelope

TIMELY: Final = "one wrong clock moves no deadline"
WRONG_NS_MIN: Final = 30 * NANOSECONDS
"""The error from which a clock counts as wrong."""


def untimely(
    bodies: Mapping[int, Body],
    true_ns: range,
    wrong: Collection[str],
    server_count: int,
) -> Iterator[str]:
    """Yield the commands that were stamped outside the run's true time, `true_ns`.

    `wrong` are the servers whose clock was wrong at any time. The check applies only if exactly one
    clock was wrong, in a cluster of at least three servers.
    """
    if len(wrong) != 1 or server_count < 3:
        return
    for index, body in sorted(bodies.items()):
        if isinstance(body, Envelope):
            at_ns = body.command.at_ns
            off_ns = at_ns - min(max(at_ns, true_ns.start), true_ns.stop)
            if abs(off_ns) > WRONG_NS_MIN:
                kind = type(body.command).__name__
                yield f"{index}: {kind} is off by {off_ns // NANOSECONDS} s"
