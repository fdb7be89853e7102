"""Several servers in one process: virtual time, a seeded disk, a seeded network.

A `SimulatedCluster` runs the real replica, engine, journal and proposer on the ports of
`nodestate.testing.simulated`. `storm.play` plays a scenario on it, lets it heal, and judges
the history as well as what shows only from inside (`cluster.checkers.raft`).

The same scenario is the same run. Nothing here may read the real clock, the system's
randomness, a file or a socket.
"""
