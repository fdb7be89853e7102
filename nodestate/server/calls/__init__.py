"""The handling of requests that `api` (HTTP) and `rpc` share, independent of the protocol.

A protocol subclasses `caller.Caller`, and gets from here: permissions (`permissions`,
`authorization`), fresh and blocking reads (`waiting`, `changes`), proposals (`Caller.propose`),
truncation of oversized records (`cutting`), one table of errors (`problems`) and the audit log.
`agents` handles the requests of the nodes' agents in either protocol, and `nodes` a user's
evaluation or purge of a node. `changes` also tracks which allocations have changed since each
agent's last read. The listeners of both protocols share `sockets` and `handshakes`. `open_keys`
decides which root keys may leave unsealed, and retires those that have.

The package depends on `nodestate.interfaces` and on no protocol. Errors carry HTTP status codes,
since Nomad's RPC has no codes of its own.
"""
