"""Simulates a cluster in one process, with virtual time and with seeded disks and network.

A `SimulatedCluster` runs the real replica, Raft engine, journal and proposer on the stand-ins of
`nodestate.testing.simulated`. `storm.play` plays a scenario on that cluster, heals the cluster, and
checks the history and the internal invariants (`cluster.checkers.raft`).

The same scenario always gives the same run. So nothing here may read the real clock, the system's
randomness, a file or a socket.

Words used in this package:

- A judge is a checker that watches the run from inside. To blame is to record a violation.
- To demand something is to wait for it after the faults, and record a violation if it fails to
  happen.
- A host is a simulated machine on which nodestate's real agent runs.
- A run, in `machine`, is one process of a task. A kept run outlives its agent (`-keep-tasks`).
- An aim holds back one of the leader's log entries, and meanwhile changes a node or a job.
"""
