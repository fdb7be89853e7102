"""Plays the lab's scenarios on real server processes on this machine.

The servers run behind relays, with a clock and a disk that the lab controls (`cluster.inside`). The
lab kills, freezes and starves them with signals and resource limits. `run` plays one scenario on
them, and `storm` is the command `scripts/lab storm`.

Words used in this package:

- A relay is a TCP proxy in front of a server's port, where the lab injects network faults.
- A server's orders are the clock and disk faults that it is to suffer; it reads them from a file.
- A server's standing is the status that it last reported: its role, term and indexes.
- An errand is an operator's request, such as to add a server or to transfer leadership.
"""
