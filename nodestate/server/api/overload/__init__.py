"""Overload control: the queues in which a busy server makes connections and requests wait.

The aim is that the server works only for callers who are still waiting for their answer.

- A new connection waits in `arrivals` as a bare socket, before TLS and aiohttp. With TLS it first
  waits in `hellos`, until its client has begun the handshake.
- A request waits at a *gate* (`gates`) before its handler runs. A gate is a queue with a number of
  *places*, which limits how many of its requests work at once. Each kind of request has its own
  gate, and `request_kinds` defines the kinds.
- A filtered list may bypass its gate, and waits there only if it turns out to need a scan.
- A large body from a *stranger*, a caller without a credential, waits in `strangers`.

`queues` has the fair queue that arrivals and gates both use. `absence` computes a request's age,
which decides whether a caller who has sent a TCP FIN counts as having left. The age allows for the
server's *absences*: times in which it was cut off from its cluster, or in a *standstill*, when its
event loop did not run.

What must stay true:

- Nothing was done for work that is refused here, so its caller can safely try again.
- A flood of one kind of request holds up no other kind.
- One iteration of the event loop begins little work, so that Raft's messages are read on time.

`Arrivals` starts a task for each connection that it sets up, and ends those tasks in `close`.
`Absence` has a timer from `start` to `stop`.
"""
