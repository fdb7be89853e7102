"""Decides what the leader proposes next: pure functions of a state and a time.

`plan` turns an evaluation into a plan. `reconcile` compares a job with its allocations,
`rollouts` limits how much changes at once, and `placement` chooses nodes, using
`ranking`, `sampling` and `occupancy`; `fleet` remembers what follows from node records.
`drains`, `deployments` and `garbage` serve the leader's other services; `job_diff` and
`forecast` serve dry runs.

This package uses no clock, log or network, and never writes to the state. So a new leader
plans as the old one did. Long computations are generators (`Steps`) that yield wherever the
caller may give way to the event loop.

The resulting commands are bounded in size, and safe to apply late or twice: the state
machine skips whatever has changed since they were planned.
"""
