"""Every fault, once, for simulated and real servers.

A fault is an async generator under `@fault`: it does its harm through a `Stage`, yields for
as long as that lasts, and takes it back. Its keyword arguments are what a scenario may tell
it, the first line of its docstring is its meaning. Only what it reports with `Act.see` or
`Act.keep` counts as an effect.
"""

from cluster.faults import disks, links, machine, members, processes

__all__ = ["disks", "links", "machine", "members", "processes"]
