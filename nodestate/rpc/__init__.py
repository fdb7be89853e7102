"""The framing of the agents' protocol, which both ends use: msgpack messages in yamux streams.

From the socket up: `connection` runs `yamux` on the event loop, `values` splits a stream into
messages, and `codec` decodes them. `websocket` runs a connection in the WebSocket that nodestate's
own agent opens to the HTTP port. `client` makes calls as Nomad's agent does, for simulated agents.

Bytes that break the protocol or a limit end their connection, and nothing else. The methods that
agents call are in `server/rpc/`.
"""
