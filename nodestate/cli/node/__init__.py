"""Commands for nodes: `simulate-agents` and most of `node`.

The `node` commands for rolls, history, inventories and installation are in the folders `roll`,
`cluster`, `inventory` and `install`.

A node is called *open* here if it is eligible for new allocations, and *closed* if it is not. A
*hold* keeps a node closed on behalf of a named owner.
"""
