"""One server's process: what it serves, and what it runs while it is the leader.

- `server` builds the process from its parts, and runs it.
- `api` answers HTTP, and `web` is the page that it serves.
- `rpc` answers Nomad's agents.
- `calls` has what both protocols share: permissions, waiting, and proposing commands.
- `leader` has the services that only the leader runs, such as heartbeat timers and the drainer.

Only code that starts a server imports this package. What a server shares with agents or clients
belongs lower: in `wire`, `rpc`, `replication` or `model`.
"""
