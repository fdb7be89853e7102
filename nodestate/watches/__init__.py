"""How a server's readers learn that the state has changed.

After the replica has applied a log entry, `watch` wakes the blocking queries, `observers` updates
the caches, and `event_buffer` keeps the entry's events for event streams. All three live in one
server's memory. The lasting record of who changed what is in `history`.
"""
