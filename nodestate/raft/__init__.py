"""Consensus: one leader and one log, as in the Raft paper.

Read `core` from top to bottom; it asks `rules` for every decision. `followers` has what a leader
knows of each follower, `members` the servers that belong to the cluster, `messages` what servers
send each other, and `entries` what an entry of the log holds.

The engine is a subclass of PySyncObj's `SyncObj`, which keeps the role, term and indexes,
truncates the log and applies committed entries. `pysyncobj` gives those parts plain names, and
overrides the faulty parts: our own journal, messages and rules take their place.

Nothing here reads a file or a socket: the journal and the connections are handed in.
"""
