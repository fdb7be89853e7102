"""A cluster on this machine, for `nodestate up`, `nodestate local` and `scripts/run`.

The process of `up` is the keeper (`keeper`). It starts the servers, then its guests: this
machine's node (`node`), and `simulated` nodes: idle ones, a `demo`, or those of a snapshot
(`rehearsal`). It stops them in reverse order. Its children are in a process group that is
killed when the keeper ends, even by SIGKILL.

Other terminals act through `cluster`: by signals, and by files beside the data directories
(the keeper's lock, requests to start a server). Servers are known only from outside, by
their configuration files and signals (`processes`), by their `switches`, and over HTTP
(`probe`). `nodestate.testing` and the lab use these three modules as well.

Whatever else is to run beside the servers is one more `keeper.Guest`.
"""
