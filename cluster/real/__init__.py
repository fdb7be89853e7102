"""Scenarios on real server processes on this machine.

Servers run behind relays, with a clock and a disk that the lab controls
(`cluster.inside`), and are killed, frozen and starved by signals and limits. `run`
plays one scenario on them.
"""
