"""Remembers the last outage of the servers: a long time in which none of them could lead.

With its vote, each voter reports whether it has been without a leader since its start, or for many
election timeouts. There was an outage if all the voters that elect a candidate report this. The new
leader records the outage in its term's first entry. So a later leader knows of the outage too, even
if it was switched off during that election. A server misses the outage only if it gets that entry
inside a snapshot.

After an outage, the leader waits for the nodes' agents to return. During that wait it judges no
node, and lets no node's `doubted_until` expire. From the times in the terms' first entries, a later
leader works out how much of the wait is left. If a leader outlasts a pause without an election, the
log has no entry about the pause, so a later leader does not wait.
"""

import math

from nodestate.model.text import NANOSECONDS


class LastOutage:
    """Tracks the time since the last outage; call `note_election` for each election, in order."""

    def __init__(self) -> None:
        self.longest_term_since_s = math.inf
        """The longest time from one election to the next since the outage; infinity if no outage is
        known."""
        self.since_s = math.inf
        """The time from the outage's end to the latest election; infinity if no outage is known."""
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
