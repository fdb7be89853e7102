"""Service discovery for this node's tasks, by DNS and by the reads of Consul's HTTP API.

- `catalog`: the node's copy of the service registry;
- `sparing`: which suspicions of other nodes the catalog ignores after this node was cut off;
- `dns`, `zone`: the name server, and its answers for `consul.`;
- `forwarding`: sends all other DNS queries to the machine's resolvers;
- `consul_api`: the HTTP listener;
- `askers`: which source addresses the listeners answer.

Only `catalog` talks to the servers. The listeners read the catalog, and change nothing.

A node is *suspected* when the servers have stopped hearing from it, but have not yet marked it down
or disconnected. A *cut* is a time in which this node lost contact with its server.
"""
