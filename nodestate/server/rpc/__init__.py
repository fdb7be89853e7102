"""The server's side of the protocol of Nomad's agents, over TCP or TLS.

`listener` accepts connections, `nodestate.rpc` frames and decodes their messages, and `server`
answers each call with a function of `endpoints`. The endpoints use `calls`, as HTTP does; this
package never imports `api`. `agent_allocation` gives an allocation the form that an agent can run.

Servers also call agents. `router` makes such calls from any server, through `tunnels` if the agent
is connected to another server. In the WebSocket of nodestate's own agent, only the server calls.

A *report* is an agent's update of its allocations' status. To *cut* a value is to shorten it to a
size limit. A connection is *proven* once a node's secret has been accepted on it. A node is
*admitted* once the state records that an agent runs it; only then do its tasks get tokens. A
*predecessor* is an earlier allocation that a new allocation replaces, and may have to wait for.

An agent trusts its servers blindly. So this must stay true:

- Every call is answered, also when its handler fails: agents have no time-out.
- A node's list of allocations comes from a state that the leader has just confirmed. An agent kills
  every allocation that is not listed; in doubt the answer is `No cluster leader`.
- Every reply to a registration or heartbeat has a TTL, and servers that the agent can reach.
- No call is refused for its size: agents repeat a refused call for ever. Long lists go in parts,
  and a single record that is too large is cut.
- No request is logged: each has the node's SecretID in it.

Tasks: one that accepts connections, one per connection, one per stream that an agent opened, and
one that ends blocking calls when this server loses contact with the leader.
"""
