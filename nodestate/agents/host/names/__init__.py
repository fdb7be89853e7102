"""Services by name, for this node's tasks: the node's copy of the registry, DNS, Consul's reads.

Only `catalog` talks to the servers. The listeners read the catalog, and change nothing.
`sparing` says which suspicions the catalog ignores after the node's own cut.
"""
