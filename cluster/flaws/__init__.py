"""Flaws: our own build with one rule switched off, to show that the judge notices.

Each is a patch that lasts for as long as a `with` statement, and names the promise that it
breaks and the kinds of faults that bring it to light. Some re-create public bugs, which the
museum shows; all of them are mutants that the judge has to catch.
"""

from cluster.flaws import answers, raft, storage, work  # noqa: F401  they fill FLAWS
from cluster.flaws.catalogue import FLAWS, broken, find, is_shown, play_broken

__all__ = ["FLAWS", "broken", "find", "is_shown", "play_broken"]
