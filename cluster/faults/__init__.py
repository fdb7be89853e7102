"""The faults that the lab can inject, each written once for both simulated and real servers.

A fault is an async generator under `@fault`: it injects the fault through a `Stage`, yields while
the fault lasts, and then undoes it. Its first argument is an `Act`, which has the stage and the
*targets*, the servers that the scenario aims the fault at. Its keyword arguments are the parameters
that a scenario may give. The first line of its docstring is printed as its description. Only what
the fault reports with `Act.see` or `Act.keep` counts as an observed effect.

To *starve* a follower is to isolate it until the others have compacted the entries that it lacks,
so that it needs a snapshot. An *excused* server may be down without that counting as a violation.
"""

from cluster.faults import disks, links, machine, members, processes, replacing

__all__ = ["disks", "links", "machine", "members", "processes", "replacing"]
