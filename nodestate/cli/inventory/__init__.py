"""The commands that keep an inventory of machines.

They are `node register`, `node heartbeat`, `node probe`, `node watch` and `node outages`. Terms:

- An *external* node is a machine without an agent. Something else reports whether it is up.
- The *prober* is the process of `node probe`. In one *pass*, it probes each of its nodes. A
  *verdict* is the result for one machine.
- A *notice* is one line of `node watch`. The *alert command* is the user's program that gets the
  notices on its standard input.
- A node is *silent* if it is down or disconnected, and *closed* if it is ineligible.
"""
