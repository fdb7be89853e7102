"""Replication: from a proposal to an applied entry, on disk and on the wire.

`replica` owns the journal, the connections, the engine of `raft`, and the state that committed
entries are applied to. `proposer` appends commands; `leader_calls` carries the requests between
servers that never enter the log. `cluster_time` keeps the time that commands are stamped with,
and `watched_time` the last time that a leader has seen.
`backups` saves snapshots on a schedule, and `rescue` when the journal's files are lost.
`keyring` spreads the keys that encrypt variables, and `sealed_keys` seals them for backups.

Four modules are no part of a server, but show the log to a user. `inspection` shows one journal,
`log_rows` and `subjects` show several journals side by side, and `replay` finds the entries'
events.

What holds here:

- Nothing is acknowledged or counted before it is durable. A message that reveals a term or a
  vote waits for the journal.
- A disk that hangs delays writes, and nothing else: heartbeats do not wait for the disk.
- An entry is applied exactly once and in order, or the server stops. Its events are written in
  one turn of the event loop; a large entry is decoded and decided in earlier turns
  (`preparation`).
- A proposal ends in exactly one way: applied, certainly not in the log, or unknown.
- No command but `RaiseVersion` is proposed below `OLDEST_LIVE_VERSION` (`proposer`), and a peer that
  lacks that version is refused (`peers`).
- The events up to a snapshot's index are on disk before the snapshot is. Only event streams
  depend on those events.
- The index at which a server answers never goes back, even after a restart (`recovery`).
- A server votes only with the data directory (incarnation) that the log names (`formation`).
- No member gets a vote without the root keys, and no member is removed unless a majority of the
  remaining voters has those keys (`administration`).
- Clock, randomness, files and sockets are reached through the objects that the server passes in.
  Only `storage.disk`, `storage.backups` and `network` use the operating system directly, apart from
  `wipes` before a start and `rescue_advice` after a refused start.

Tasks: the journal's writer, the replica's tick, the timekeeper, the keyring's task, one dialler
per peer, the checks of journal and snapshot, and one task for each clock that is being read and
each request that is being answered. All run on one event loop, without locks.

This package does not know what a command means, who may propose it, or HTTP.
"""
