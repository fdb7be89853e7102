"""Imports a snapshot file, Nomad's or nodestate's, as the data directory of a new cluster.

`reading.read_snapshot` converts the file to a state, and writes nothing. Its `report.Report` says
what is imported, what is not, and which allocations are at risk. `seeding.seed_directory` writes
that state as the data directory of the new cluster's first server. Neither talks to a server.
Between the two steps, `rehearsal` can remove the secrets, for a *rehearsal*: a trial copy of the
cluster, whose nodes are run by simulated agents.

For Nomad's file, `archive` checks the file and yields its records, `records` decodes each record,
`keystore` decrypts variables, `conversion` assembles the state, and `settling` does the work that
Nomad had left for later.

`handing_back` is the way back to Nomad. It makes a copy of Nomad's file whose indexes agents accept
even after they have talked to nodestate's servers.

Invariants:

- The new log begins far above the snapshot's index, and records keep their indexes. Agents ignore
  whatever is not above the indexes that they have seen.
- The state is one that the state machine could have made: tables are written through `put`, and a
  record that refers to a missing record is left out.
- Nothing is left out silently, and no report or error quotes a secret.
- Memory grows with the state, not with the file: records are read one by one.
"""
