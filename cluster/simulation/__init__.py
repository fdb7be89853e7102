"""Several servers in one process: virtual time, a seeded disk, a seeded network.

A `SimulatedCluster` runs the real replica, engine, journal and proposer on the ports of
`nodestate.testing.simulated`. `storm.play` plays a scenario on it, heals it, and checks
the history and the internal invariants (`cluster.checkers.raft`).

The same scenario always gives the same run. So nothing here may read the real clock,
the system's randomness, a file or a socket.
"""
