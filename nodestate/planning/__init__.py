"""Decides what the leader proposes next, in pure functions of a state and a time.

`scheduling` takes an evaluation through its plans to its result, and `plan` builds each plan.
`reconcile` compares a job with its allocations, using `standings`, `rescheduling` and `numbers`;
`reconciled` has its input and result. `purges` says when a purged job's work must be stopped first.
`rollouts` limits how much changes at once. `placement` chooses nodes, using `ranking`, `sampling`,
`occupancy`, `ports`, `randomness` and the caches in `fleet`. A plan reads the state through
`views`, and the job's allocations through `roster`. `vacancies` tells when blocked evaluations may
find room. `drains`, `deployments` and `garbage` serve the leader's other services; `job_diff` and
`forecast` serve dry runs. `preview` simulates a drain on a private copy of the state (a
"rehearsal"), `drain_progress` says why a drain waits, and `moves` whether drained work serves
again. `disks`, `receivers` and `headroom` tell a drain which `migrate` disks can leave. `symptoms`
judges nodes' health, and `doubts` their silence.

This package uses no clock, log or network, and never writes to a replica. So a new leader plans as
the old one did. Long computations are generators (`Steps`) that yield wherever the caller may give
way to the event loop. The resulting commands are bounded in size, and safe to apply late or twice:
the state machine skips whatever no longer holds.

The cost of a pass depends on how much it changes, not on the size of the job. Each cache for this
(`Rosters`, `WaitingDrains`, `Endings`) is a `StateObserver` that one service owns for one term. A
cache only saves time: the result is the same without it, and a seeded test compares the two.

These words are used throughout:

- An *instance* is one of a group's `count` members, such as `web.app[3]`, whose *number* is 3. The
  allocations that run it, one after another, share that name.
- An allocation is *client-terminal* once it is complete, failed or lost, and *terminal* if it is
  client-terminal or was told to stop. It is *unknown* from a disconnect until its agent reports.
- An *outgoing* allocation runs on a draining node until its replacement, its *copy*, is healthy.
- A node is *silent* if it is down or disconnected, and *suspected* if it is unreachable but not yet
  silent. It is *closed* if it is ineligible or draining. An *external* node has no agent, and gets
  no work; all other nodes are *ordinary*.
- In a *doubt*, the leader suspects the network rather than a silent node, and waits for its work.
- A search *filters* a node that is infeasible, and counts a node without room as *exhausted*.
- A plan is *cut* when it reaches its size limit; further plans then do the rest.
- To *pace* is to limit how many allocations are replaced or moved at once.
"""
