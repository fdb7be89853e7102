"""Sample records for the lab's checkers: one node's log entries, and blocking queries on it."""

from msgspec.structs import replace

from cluster.history import (
    ABSENT,
    Answer,
    Change,
    Entry,
    Fault,
    Verb,
    Watch,
)

S = 1_000_000_000
ENTRIES = [
    Entry(index=1),
    Entry(index=2, changes=(Change(Verb.REGISTER, "n"),)),
    Entry(index=3, changes=(Change(Verb.CLOSE, "n"),)),
    Entry(index=4, changes=(Change(Verb.PURGE, "n"),)),
]
FIRST = Watch(
    client="w",
    node="n",
    server="a",
    asked_index=1,
    wait_ms=2000,
    called_ns=0,
    returned_ns=1 * S,
    answer=Answer.DONE,
    index=2,
    seen="ready eligible",
)
SECOND = replace(
    FIRST,
    asked_index=2,
    index=3,
    seen="ready ineligible",
    called_ns=1 * S,
    returned_ns=2 * S,
)
GONE = replace(
    SECOND, asked_index=3, index=4, seen=ABSENT, called_ns=2 * S, returned_ns=3 * S
)
ALONE = Fault(
    kind="isolate", targets=("a",), began_ns=1 * S, ended_ns=9 * S, observed="yes"
)
PARKED = replace(FIRST, called_ns=2 * S, returned_ns=4 * S, index=1, seen=ABSENT)
