"""nodestate is Nomad's Nodes API as a service of its own: a live record of machines.

It is a replicated state machine. Each server has a full copy of the state, called its replica.

- **Every write is a command.** The server that gets the request fixes the time and any new ids,
  and puts them into the command. `model/command.py` lists all commands, those for nodes first.
- **Commands go into one log**, replicated with Raft. An entry is committed once a majority of the
  servers has it on disk.
- **PySyncObj is the base of the Raft engine.** It keeps role, term, vote and indexes, truncates
  the log, and applies committed entries. Messages, elections, the commit rule, storage and
  membership changes are ours: PySyncObj's can lose acknowledged writes or run code from the
  network.
- **A pure state machine applies the log** on every server. A command's rule returns a refusal or
  events, and only events change the tables. No rule reads a clock, a file or a socket, so all
  replicas are equal at the same log index.
- **Reads are local, and linearizable.** A server answers from its own replica, once it has applied
  the leader's commit index (ReadIndex). A blocking query also waits for a change.
- **Only the leader acts on its own.** Its heartbeat timers, drainer and scheduler in `server/leader/`
  change the state as any caller does: by proposing commands.

Read these first. They follow one request to drain a node; paths are inside this package.

1. `Node` in `model/node.py` is the record of a machine.
2. `drain_node` in `server/api/endpoints/nodes.py` builds the command, `SetDrain` in `model/command.py`.
3. `LogProposer.propose` in `replication/proposer.py` sends the command to the leader.
4. `Engine` in `raft/core.py` replicates the entry, and commits it once
   `Journal.run` in `storage/journal.py` has synced it to disk on a majority of the servers.
5. PySyncObj's apply loop hands the entry to the replica, through `raft/pysyncobj.py`.
6. `apply` in `fsm/machine.py` calls the command's rule, and writes the events to the tables.
7. `decide_set_drain` in `fsm/drains.py` is the rule: it starts, updates or cancels the drain.
8. `Watch.wake` in `watches/watch.py` wakes the blocking queries for the node.
9. `Drainer` in `server/leader/drainer.py` moves the node's allocations, and completes the drain.
   `planning/drains.py` decides which allocations move next.

The other rules of the Nodes API are `decide_register` in `fsm/nodes.py`, with those for
eligibility and evaluation beside it, and `decide_purge` in `fsm/purges.py`.

Each package begins with a note like this one. docs/internals/architecture.md has a map of all
packages. To call a cluster from Python, see `client/`.
"""

__version__ = "0.15.0"
