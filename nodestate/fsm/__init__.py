"""The state machine: applies log entries to the state, deterministically.

`machine.apply` is the only way in. A function marked `@decides(Command)` returns a refusal, or
events that carry the finished records; it wraps the events in a `Decision` to add fields to the
outcome. A function marked `@evolves(Event)` writes the records and cannot refuse, so no change is
left half done. A change and its evaluations are one entry; Nomad writes two, and a crash between
them loses the second. `machine.decide_ahead` lets a caller pause between deciding and writing.

`state` declares every table and index once, using the classes in `tables` and `indexes`. Rollouts
and drains count a job's allocations with the index in `buckets`, so that they need not read every
allocation.

This package uses no clock, randomness, disk or network, and does not depend on the order of
sets. Whatever could differ between servers is in the command: the time, a secret's digest,
the seed for ids. Permission is checked before a command is proposed; `acl` only checks that
token and policies have not changed since.

After every entry: a table's index is that of the last entry that changed it, and no
record's `modify_index` is higher, even after a restore. A refused command has changed
nothing. A draining node is ineligible. A node or token exists exactly when its secret
does. A deployment never outlives its job, and an active one is of the job's current
version. A service instance has an allocation that is not client-terminal. All servers
encode the state to the same bytes (`snapshot`), and compare them by `digests`.

An old entry has the same effect whenever it is replayed. So a new rule starts at the entry
that raises the state's version (`settings`), which the leader proposes once every server
knows that version. `model.versions` does the same for new fields.
"""
