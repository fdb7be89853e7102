"""Tests systems other than nodestate for linearizability, while the lab injects faults.

Such a run is called a storm. Clients use the other system's keys as registers, through an
*adapter*: a small class that the user writes.

`system` reads how to start the servers, and loads their adapter. `stage` lets the lab's faults act
on the servers. `storm` has the clients and the command. `etcd.toml` with `etcd.py` is the example.
"""
