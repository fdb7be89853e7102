"""Remembers the last outage of the servers: a long time in which none of them could lead.

A candidate learns of an outage from its votes, and says so in its term's first entry. So a
later leader knows of it too, even one that was still switched off during that election. A
server misses the outage only if it gets that entry inside a snapshot.

Each voter says whether it has been without a leader since its start, or for many election
timeouts. There was an outage if all who elect the candidate say so. The times in the terms' first
entries tell a later leader how much is left of the wait for the fleet, in which no node is judged
and no doubt expires. A pause that a leader outlasts without an election leaves no entry, so a
later leader does not wait for the fleet after such a pause.
"""

import math

from nodestate.model.text import NANOSECONDS


class LastOutage:
    """Is told of each election in the log, in order."""

    def __init__(self) -> None:
        self.longest_term_since_s = math.inf
        """The longest time from one election to the next; infinity if no outage is known."""
        self.since_s = math.inf
        """The time from the outage's end to the latest election, or infinity likewise."""
        self._elected_at_ns = 0

    def note_election(self, at_ns: int, *, ends_outage: bool) -> None:
        if ends_outage:
            self.longest_term_since_s = 0.0
            self.since_s = 0.0
        else:
            # A wrong clock may make the difference negative. The term's length is unknown
            # then, and must not pass for a short one.
            term_s = abs(at_ns - self._elected_at_ns) / NANOSECONDS
            self.longest_term_since_s = max(self.longest_term_since_s, term_s)
            self.since_s += term_s
        self._elected_at_ns = at_ns
