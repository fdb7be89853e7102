"""Task drivers, which start tasks and find them again after the agent has restarted.

Outside this package, only two modules import a driver's class: `local`, which creates the drivers,
and `names.dns`, which serves Docker's containers too.

- `interface`: what the agent asks of every driver;
- `process`, `kept_process`: `raw_exec`, with a supervisor that ends with the agent or outlives it;
- `sessions`: which processes of the machine belong to which task;
- `cgroups`: the CPU weight and memory limit of `raw_exec` tasks;
- `children`: starts the agent's helper programs;
- `commands`: `alloc exec` and scripts;
- `docker`: tasks as containers.

A new driver needs a class, a row of `jobspec.drivers.TRAITS`, and its flag in `local_machine`.
"""
