"""Decides what the leader proposes next: pure functions of a state and a time.

`scheduling` takes an evaluation through its plans to its result, and `plan` builds each.
`reconcile` compares a job with its allocations: `standings` says what has become of each,
`rescheduling` when a failed one is replaced, and `numbers` which instances a group has;
`reconciled` has the input and the result. `purges` says when a purged job's work has to go
first. `rollouts` limits how much changes at once, and `placement` chooses nodes, using
`ranking`, `sampling`, `occupancy`, `ports` and `randomness`; `fleet` remembers what follows
from node records.
A plan reads the state through one of `views`, and the job's allocations from its `roster`.
`vacancies` tells when blocked evaluations may find room. `drains`, `deployments` and
`garbage` serve the leader's other services; `job_diff` and `forecast` serve dry runs.
`preview` plays all of them on a private copy of the state, to tell what a drain would do;
`moves` tells whether what a drain has moved serves again. `symptoms` judges nodes' health, and
`doubts` their silence.

This package uses no clock, log or network, and never writes to a replica. So a new leader
plans as the old one did. Long computations are generators (`Steps`) that yield wherever the
caller may give way to the event loop.

A pass costs what it moves, not what the job has. What is remembered for that (`Rosters`,
`WaitingDrains`, `Endings`) is a `StateObserver` that one service owns for one term. It only
saves time: the result is the same without it, and a seeded test compares the two.

The resulting commands are bounded in size, and safe to apply late or twice: the state
machine skips whatever has changed since they were planned.
"""
