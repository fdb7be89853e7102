"""Drivers start tasks, and find them again. Nothing outside this package names a driver.

- `interface`: what the agent asks of every driver;
- `process`, `kept_process`: `raw_exec`, with a supervisor that ends with the agent or outlives it;
- `sessions`: which processes of the machine belong to which task;
- `commands`: `alloc exec` and scripts;
- `docker`: tasks as containers.

A new driver takes a class, a row of `jobspec.drivers.TRAITS`, and its flag in `local_machine`.
"""
