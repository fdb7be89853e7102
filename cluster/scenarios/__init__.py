"""The lab's scenarios: fixed ones in TOML files, and code that draws random ones from seeds.

`generator` is the entry point for drawing. A family is a kind of drawn scenario, such as `crashes`
or `work`. The families with real agents are drawn in `hosts`, `silence` and `gaps`. They are built
from incidents: short series of related faults and operations.

An addition to a family often has a random generator of its own, so that it leaves the other draws
of each seed unchanged.
"""
