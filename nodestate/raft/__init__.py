"""Consensus: one leader and one log, as in the Raft paper.

Read `core` from top to bottom; it asks `rules` for every decision. `followers` is what a
leader knows of each follower, `members` who belongs to the cluster, `messages` what servers
send each other, and `entries` what an entry of the log holds.

The engine is a subclass of PySyncObj's `SyncObj`, which keeps role, term and indexes, cuts
the log and applies committed entries. `pysyncobj` names those parts and overrides the ones
with faults: our own journal, messages and rules take their place.

Nothing here reads a file or a socket: journal and connections are handed in.
"""
