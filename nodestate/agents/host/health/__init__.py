"""Checks of services and of the machine.

- `checks`, `probes`: the checks of an allocation's services, and one run of a check;
- `node_checks`, `conditions`: checks of the machine, and the conditions that follow from them.
"""
