"""Records who changed what, when and why, and rebuilds the tables as of an earlier log index.

The history is an undo log. For each change the server keeps the record as it was *before*. The
record after a change is the next change's "before", or else the record in the current state. The
tables at an old index are today's tables with the later changes undone. So a new record costs no
encoding, and old changes can be dropped without a checkpoint.

- `recorder` takes references to the changed records from `state.on_change`, and a task writes them
  in chunks. `kinds` lists the tables that are recorded.
- `chunks` is the format, with `patches` for nodes; `file` is the SQLite file.
- `copying` fills gaps from peers, and answers the peers' requests.
- `erasing` says which changes an erasure covers.
- `reading` returns pages of entries and old tables; `differences` compares two records.
- `following` sees to it that a reader with a position misses no entry without being told.
- `restores` finds the restores that may have changed a record, which its entries do not show.
- `outages` finds when nodes were down, and `uptime` adds that up for each node.

Nothing here may delay or fail a write to the cluster, so the history's tasks never raise. What
cannot be kept becomes a gap, which answers report and peers can fill. The newest changes are only
in memory. After a crash the log's replay records them again, but only those after the snapshot, so
they are written before each snapshot. The journal has the first claim on disk space: a write that
finds the disk full deletes the history file.

Terms:

- A *chunk* holds the changes of consecutive log entries, and is the unit of storing, copying and
  trimming. A *batch* is a chunk in memory, before it is encoded. A chunk's *span* says which
  entries it stands for.
- A stored chunk has a small *head*, and *frames*: groups of records that are compressed together.
- A *patch* is the stored form of a node's change; it leaves out what stayed the same.
- A *posting* is a row of the file's index: it says that a chunk has changes of a record.
- A *gap* is a range of log entries whose history this server lacks.
- An *erasure* is a record in the state that tells every server to forget a job's past.
"""
