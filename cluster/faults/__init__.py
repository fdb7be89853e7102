"""Every fault, written once for both simulated and real servers.

A fault is an async generator under `@fault`: it injects the fault through a `Stage`,
yields while the fault lasts, and then undoes it. Its keyword arguments are the
parameters that a scenario may give. The first line of its docstring is printed as its
description. Only what it reports with `Act.see` or `Act.keep` counts as an observed
effect.
"""

from cluster.faults import disks, links, machine, members, processes, replacing

__all__ = ["disks", "links", "machine", "members", "processes", "replacing"]
