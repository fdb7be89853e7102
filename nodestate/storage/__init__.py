"""What a server keeps on its disk: the journal and the snapshots.

`disk` is the only module that writes the data directory, through the descriptor in `directory`;
`identity` says whose the directory is, and `backups` copies snapshots out of it.
`journal` is the write-ahead log, `records` its
format; `snapshots` is the store of snapshot files, `snapshot_format` their format, and
`snapshot_events` keeps the newest events beside them; `applied` marks how far the server got
before a restart. Everything has a checksum: damage to the journal or a snapshot is found when
the file is read, and is never skipped: a server does not start on such a file, and a running
server writes a damaged snapshot again from memory.

Commands read a running server's directory through `read_only`, without its lock:
`journal_reader` yields the records, and `stored_log` says what they make of each entry.
"""
