"""History: who changed what, when and why, and the tables as they were at an earlier index.

It is an undo log. For each change the server keeps the record as it was *before*. The record
after a change is the next change's "before", or else the one in the state; the tables at an
old index are today's with the later changes undone. So a new record costs no encoding, and
old changes can be dropped without a checkpoint.

- `recorder` takes references from `state.on_change`, and a task writes them in chunks.
- `chunks` is the format, with `patches` for nodes; `file` is the SQLite file, and `kinds` the
  list of what is recorded.
- `copying` fills gaps from peers, and answers them.
- `erasing` says what the state's erasures cover.
- `reading` answers pages of entries and old tables; `differences` compares two records.
- `outages` finds when nodes were down, and `uptime` adds that up for each node.

Nothing here may delay or fail a write, so its tasks never raise: what cannot be kept becomes a
gap, which is named in answers and filled from peers. The newest changes are only in memory;
after a crash the log's replay records them again, so they are written before each snapshot.
The file's room belongs to the journal: a write that finds the disk full deletes the file.
"""

# Released under this path; they are the event streams' buffer, not this history.
from nodestate.event_buffer import (
    SIFTED_EVENTS_MIN,
    UNTOLD,
    Attribution,
    EventBuffer as EventHistory,
    Gap,
    Recorded,
    StoredEvents,
    attribution_of,
    decode_entry,
    encode_entry,
)

__all__ = [
    "SIFTED_EVENTS_MIN",
    "UNTOLD",
    "Attribution",
    "EventHistory",
    "Gap",
    "Recorded",
    "StoredEvents",
    "attribution_of",
    "decode_entry",
    "encode_entry",
]
