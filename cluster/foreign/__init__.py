"""Storms on servers that are not nodestate, judged as linearizable registers.

`system` reads how to start them and loads their adapter, `stage` lets the lab's faults act
on them, `storm` has the clients and the command. `etcd.toml` with `etcd.py` is the example.
"""
