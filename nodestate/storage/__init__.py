"""Stores a server's durable data in its data directory: the journal and the snapshots.

- `journal` is the write-ahead log, and `records` is its format. `journal_recovery` reads it when
  a server starts.
- `snapshots` is the store of snapshot files, and `snapshot_format` is their format.
  `snapshot_events` keeps the newest events beside them, and `backups` copies snapshots to another
  directory.
- `applied` records how far the server had applied the log before a restart.
- `identity` records which server and which cluster the directory belongs to.
- `encryption` encrypts variables, with the root keys in the directory's file `keyring`.
- `disk` is the only module that writes the data directory. It does so through the descriptor in
  `directory`, and writes the journal on the thread in `writer`. `room` frees space on a full disk.
- Commands read a running server's directory through `read_only`, without taking its lock.
  `journal_reader` yields the records, and `stored_log` rebuilds the log from them.

Everything has a checksum. Damage to the journal or a snapshot is found when the file is read, and
is never skipped: a server does not start on such a file, and a running server writes a damaged
snapshot again from memory.

Terms:

- A *segment* is one of the journal's preallocated files.
- A *change* is an appended entry, a truncation, a new term or vote, or a *snapshot mark*, which
  replaces all entries by a snapshot. Each change is one record, and its *position* is its sequence
  number in the journal.
- A *round* is one write and sync of the buffered changes. The *closing mark* is written after each
  round's sync, and says up to which position the journal is durable.
- A snapshot holds the state as a sequence of encoded *pieces*. A *frame* is a group of pieces that
  are compressed together.
- A *staged* file is written under a temporary name, and renamed when it is complete.
- The *incarnation* is a random id that a data directory gets when it is first used. A directory is
  *foreign* if its identity file names another incarnation or cluster.
"""
