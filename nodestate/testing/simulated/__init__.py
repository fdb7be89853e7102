"""Servers in one process and in virtual time: an event loop, disks and a network.

Nothing here reads the machine's clock or opens a socket, and all randomness comes from a
seed, so the same seed gives the same run. The lab's simulation uses the same parts.
"""
