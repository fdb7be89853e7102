"""The stage of real processes on this machine.

Servers stand behind relays, run with a clock and a disk that obey the lab (`cluster.inside`),
and are killed, frozen and starved by signals and limits. `run` plays one scenario on them.
"""
