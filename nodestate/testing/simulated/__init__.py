"""Runs servers in one process and in virtual time, with a simulated loop, disks and network.

Virtual time jumps ahead whenever every task waits. Nothing here reads the machine's clock or opens
a socket, and all randomness comes from a seed, so the same seed gives the same run. The simulation
in the repository's test lab (`cluster/`) uses the same parts.
"""
