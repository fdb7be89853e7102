"""Storms on servers that are not nodestate, judged as linearizable registers.

`system` reads how to start them and loads their adapter, `site` runs them behind relays,
`faults` breaks them from outside, `storm` has the clients and the command. `etcd.toml`
with `etcd.py` is the example.
"""
