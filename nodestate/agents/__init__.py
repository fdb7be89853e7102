"""Agents: nodes that heartbeat, pull their allocations, run them and report on them.

There are two kinds of work. Simulated work is drawn from a seed, for many nodes in one
process (`simulate-agents`). Real work is processes on this machine (`node agent`).

- `assignments`, `tasks`, `work`: allocations, task states and health, for both kinds;
- `environment`, `services`: a task's variables, and the instances to register;
- `agent`: one node, with its loops for heartbeats, assignments, work and reports;
- `heartbeat_schedule`: when that node's next heartbeat is due;
- `links`, `sockets`, `rpc`: one server, by HTTP, WebSocket or RPC; `servers` fails over;
- `fates`, `simulated`, `identities`, `fleet`: simulated work and nodes;
- `adoption`: a snapshot's nodes, which a fleet takes over without a write;
- `host`: this machine as a node.

A simulator keeps no file. Started again with the same seed it is the same nodes, reads
what the servers know of its allocations and goes on from there.

The package knows the clients and the model, and nothing of a server's inside. Time and
jitter are handed to it.
"""
