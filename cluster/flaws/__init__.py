"""Flaws: planted bugs, each with one rule switched off, to show that the checkers notice.

A flaw is a patch that lasts for a `with` statement. It names the promise that it breaks, and the
kinds of faults that expose it. Its docstring describes the wrong behaviour that the patch causes.
Some flaws re-create publicly known bugs, which `museum` shows. Every flaw must be caught by some
scenario or test. `cluster.checkers` explains the words for silent nodes and their work.
"""

from cluster.flaws import (  # noqa: F401  they fill FLAWS
    agents,
    answers,
    clock_steps,
    health,
    inventory,
    keys,
    lists,
    liveness,
    locks,
    raft,
    silence,
    storage,
    work,
)
from cluster.flaws.catalogue import FLAWS, broken, find, is_shown, play_broken

__all__ = ["FLAWS", "broken", "find", "is_shown", "play_broken"]
