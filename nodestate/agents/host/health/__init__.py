"""Health checks of allocations' services, and of the machine.

- `checks`, `probes`: the checks of an allocation's services, and one run of a check;
- `node_checks`, `conditions`: checks of the machine, and the conditions that follow from them.

A *Consul service* is one with `provider = "consul"`. The agent runs its checks too, by Consul's
rules. A *condition* is a named statement about a node's health, which the servers store.
"""
