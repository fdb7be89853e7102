"""HTTP in front: Nomad's API to the letter, except where we differ on purpose.

A handler decodes, asks whether it may, settles time and ids, builds a command and
proposes it; or it reads the replica and renders what it found. Nothing here decides
what a change does: that is the state machine's. The package only knows ports.

Every request takes one way. `server` is what aiohttp calls; `middleware` finds the route,
runs the handler, turns what went wrong into a status and a text by the one table in
`calls.problems`, measures, and writes the answer. `call` is what a handler is given, and asks for
its rights before anything is read; `replies` is what it returns.

A `route.Route` is one row in `ROUTES`, at the end of its handler's module in `endpoints`:
path, methods, permission, what it takes and answers. The OpenAPI document, the API reference,
metric labels, the audit log and the error for a missing id follow from it.

A read of a record is `begin_read`, then `read`; a list is `read_list`, of a table's `View` in
`views`, which also gives its event topic and its search context. What agents ask for is in
`calls.agents`, which knows a `Caller` and no HTTP.

What must stay true:

- Index and body of an answer come from the same uninterrupted step.
- A blocking read registers, then reads, then waits, in that order.
- Work is not done twice: `lists` keeps a record's JSON as long as the record is the same
  object, and a list as long as its table has the same index; a thousand watchers of one
  list are one encoding, and a slow reader holds up a slice of it and not a copy.
- An event stream is a place in the history of the replica, and holds nothing else: a slow
  consumer costs the others nothing. A consumer that misses an event is told so.
- Whatever comes from outside has a limit with a name, and an error says which.
- No log line, event or error has a SecretID. A node's is in no answer either: only its
  digest leaves `calls.agents`. A token's is in those in which Nomad's clients read it.
- A write that was sent and not heard of is answered `unknown`, never as done or failed.

In a busy server, connections and requests wait in `overload`, which starts tasks to set connections
up. A handler runs in the task of its connection.
"""
