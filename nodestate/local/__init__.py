"""Runs a cluster on this machine, for `nodestate up`, `nodestate local` and `scripts/run`.

The process of `up` is called the *keeper* (module `keeper`). It starts the servers and then its
*guests*, and stops them in reverse order. A guest is anything that runs beside the servers: this
machine's node (`node`), or simulated nodes (`simulated`). Simulated nodes are idle, play a `demo`,
or stand in for the nodes of a snapshot, which is called a `rehearsal`. To run something else beside
the servers, add a `keeper.Guest`. The keeper's children are in a process group that is killed when
the keeper ends, even by SIGKILL. With ACLs, the keeper bootstraps them first (`access`).

Commands in other terminals act on the cluster through `cluster`. They use signals, and files beside
the data directories: the keeper's lock, and requests to start a server. A server has a *fault*
while it is down, paused, or isolated from its peers.

This package deals with servers only from outside: through their configuration files and signals
(`processes`), through a shared file that isolates a server or skews its clock (`switches`), and
over HTTP (`probe`). `nodestate.testing` and the lab (the repository's `cluster/`) use these three
modules as well.
"""
