"""`scripts/bench`: measurements of three servers, with the load on the same machine.

`command` lists the parts. Each starts its own `cluster`, puts `load` on it, and adds figures
to the `report`; `scheduling` times the `steps`, with `agents`, also on `nomad`. Machines vary
from hour to hour: only ratios within one run are reliable.
"""
