"""The HTTP API, which follows Nomad's exactly, except where we differ on purpose.

A handler for a write decodes the request, checks the caller's permission, fixes the time and any
new ids, builds a command and proposes it. A handler for a read renders what it finds in the
replica. Only the state machine decides what a change does. This package reaches the rest of the
server through `nodestate.interfaces`.

Every request takes the same path. `server` listens, and builds aiohttp's server. `middleware` finds
the route, checks the permission, runs the handler, turns errors into a status and a text with the
table in `calls.problems`, records metrics, and writes the answer. Before the handler,
`request_check` reads the body, and refuses the parameters and keys that the route does not declare.
A handler is given a `call.HttpCall`, and returns a `replies.Reply`.

A `route.Route` is one row in `ROUTES`, at the end of its handler's module in `endpoints`. It has
the path, the methods, the *need* (the permission that a caller must have), and the types of request
and answer. The OpenAPI document, the API reference, metric labels, the audit log and the error for
a missing id are all derived from the routes.

To read a record, a handler calls `begin_read` and then `read`. To list a table, it calls
`read_list` with the table's *view* from `views`, which says how the table is shown as a list, as an
event topic and as a search context. Agents' requests are handled in `calls.agents`, which knows a
`Caller` and nothing of HTTP.

What must stay true:

- An answer's index and its body are read from the state with no `await` between them.
- A blocking read registers, then reads, then waits, in that order.
- Work is not done twice: `lists` caches a record's JSON while the record is the same object, and a
  list while its table has the same index. A thousand watchers of one list share one encoding, and a
  slow reader has only a slice of that encoding buffered, not a copy.
- An event stream holds only its position in the replica's recent events, so a slow consumer costs
  the others nothing. A consumer that misses an event is told so.
- Every input from outside has a named limit, and the error for exceeding the limit names it.
- No log line, event or error contains a SecretID. A node's SecretID is in no answer either: only
  its digest leaves `calls.agents`. A token's SecretID is in the answers from which Nomad's clients
  read it.
- A write that was sent but never confirmed is answered as `unknown`, never as done or failed.

In a busy server, connections and requests wait in `overload`, which starts tasks to set connections
up. A handler runs in the task of its connection.
"""
