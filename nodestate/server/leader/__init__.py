"""The services that run only on the leader; their decisions are made in `planning`.

`services` starts them as tasks when this server is ready to lead, and cancels them when the
term ends. A state below `OLDEST_LIVE_VERSION` is raised first, so no service knows older rules.
`term` has the loop that each service runs; one turn of that loop is called a pass.

- `contacts` remembers when each node was heard, and runs the `timers` for the `periods` that a
  node may be silent. `suspicion` then marks the node unreachable, and `heartbeats` marks it down
  or doubted. `doubts` ends the wait for doubted nodes.
- `external_heartbeats` runs the timers of external nodes, apart from all that.
- `clock_steps` logs each step of the cluster's time, before any other decision.
- `drainer` migrates allocations and completes drains.
- `deployments` advances or fails deployments.
- `launcher` creates the children of periodic jobs.
- `scheduler` processes evaluations with several workers. Evaluations wait for a worker in
  `broker`, and for free capacity in `blocked`.
- `housekeeping` collects garbage, expires tokens, idempotency keys and stalled restores, raises
  the state's version, and reads the ACL bootstrap reset file.
- `rekeying` encrypts variables again after a full rotation of the root key.
- `node_rules` takes the steps of node rules, and `rule_drains` finds room for their drains.
- `symptoms` writes the node conditions that the servers detect themselves.
- `conditions`, `holds` and `locks` expire node conditions, holds on nodes, and locks.

One bad record never stops a service. Each service has a `guard`. When planning or checking a
proposal raises for one job or node, the guard sets that record aside, and the service retries
it later. `statuses` writes the reason into the record's status description, and `suspects`
finds the nodes that make the scheduler's search raise.

A service keeps nothing that the next leader needs, and may be cancelled at any point. Its
commands are safe to propose twice, and are proposed for one term only, so a deposed leader
never forwards them to its successor. Except for heartbeats and verdicts on silence, they carry a
`decided_index`, so that none outlasts a restore or a step of the time.
"""
