"""Taking over a cluster: from a snapshot file, Nomad's or ours, to a new data directory.

`reading.read_snapshot` returns the state that the file stands for, with a `report.Report` of
what comes along, what does not, and which allocations are at risk. It writes nothing.
`seeding.seed_directory` writes that state as the data directory of a new cluster's first
server. Neither talks to a server. `rehearsal` takes the secrets out in between.

For Nomad's file, `archive` checks it and yields its records, `records` decodes each,
`keystore` opens variables, `conversion` puts the state together, and `settling` does what
Nomad had left for later.

`handing_back` is the way back: a copy of Nomad's file that agents obey after ours.

- The new log begins far above the snapshot's index, and records keep their indexes. Agents
  ignore whatever is not above the indexes that they have seen.
- The state is one that the state machine could have made: tables are written through `put`,
  and a record that refers to a missing one is left out.
- Nothing is left out silently, and no report or error quotes a secret.
- Memory grows with the state, not with the file: records are read one by one.
"""
