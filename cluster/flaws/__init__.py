"""Flaws: our own build with one rule switched off, to show that the judge notices.

Each is a patch that lasts for as long as a `with` statement, and names the promise that it
breaks and the kinds of faults that bring it to light. Some re-create public bugs, which the
museum shows; all of them are mutants that the judge has to catch.
"""

from cluster.flaws import consensus, nodes, rollouts, serving, storage, streams, work
from cluster.flaws.catalogue import (
    FLAWS,
    Flaw,
    broken,
    find,
    is_shown,
    play_broken,
)

__all__ = [
    "FLAWS",
    "Flaw",
    "broken",
    "consensus",
    "find",
    "is_shown",
    "nodes",
    "play_broken",
    "rollouts",
    "serving",
    "storage",
    "streams",
    "work",
]
