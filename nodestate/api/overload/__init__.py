"""What waits where in a busy server, so that the server works only for callers who are still there.

- A new connection waits in `arrivals` as a bare socket, before TLS and aiohttp.
- A request waits at one of the `gates` before its handler runs; `request_kinds` says at which.
- A filtered list may bypass its gate, and waits there only if it turns out to need a scan.
- A large body from a caller without a credential waits in `strangers`.

`queues` has the order that arrivals and gates share. `absence` gives a request's age, which decides
whether a caller who has sent a FIN has left.

What must stay true:

- Nothing was done for work that is refused here, so its caller can safely try again.
- A flood of one kind of request holds up no other kind.
- One iteration of the event loop begins little work, so that Raft's messages are read on time.

`Arrivals` starts a task for each connection that it sets up, and ends those tasks in `close`.
`Absence` has a timer from `start` to `stop`.
"""
