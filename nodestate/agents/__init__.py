"""Agents: the programs on nodes that heartbeat, pull their allocations, run them and report.

"Work" is the allocations that a node runs, and there are two kinds. Simulated work is drawn from
a seed, for many nodes in one process (`simulate-agents`). Real work is processes on this machine
(`node agent`).

- `assignments`, `tasks`, `work`: allocations, task states and health, for both kinds;
- `environment`, `services`: a task's variables, and the service instances to register;
- `agent`: one node, with its loops for heartbeats, assignments, work and reports;
- `heartbeat_schedule`: when that node's next heartbeat is due;
- `eligibility`, `devices`: the eligibility and the devices with which a node registers;
- `links`, `sockets`, `rpc`: one server, by HTTP, WebSocket or RPC; `servers` fails over;
- `fates`, `simulated`, `identities`, `fleet`: simulated work and nodes;
- `adoption`: a snapshot's nodes, which a fleet takes over without a write;
- `host`: this machine as a node.

The package uses these words:

- An *assignment* is an allocation as the servers send it to its node. A *listing* is one answer
  with a node's assignments.
- A `Work`, also called a *machine*, is the state machine that runs one assignment.
- A *fleet* is the simulated nodes of one process. It *adopts* a node that is registered already.
- A *link* is an agent's way to call one server. The *home* is the server that it uses now.
- The *socket* is a WebSocket that an agent keeps open to its home. The agent's answers to pings on
  it are *signs of life*, which the leader may count as heartbeats (`model.liveness`).
- A *twin* is a second agent that runs with the same node id.
- The *registry* is the servers' list of service instances.

A simulator keeps no file. When it is started again with the same seed, it has the same nodes. It
reads what the servers know of their allocations, and goes on from there.

The package knows the clients and the model, and nothing of a server's internals. The clock and
the source of jitter are passed in.
"""
