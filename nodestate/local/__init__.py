"""Runs a cluster on this machine, for `nodestate up`, `nodestate local` and `scripts/run`.

The process of `up` is called the *keeper* (module `keeper`). It starts the servers and then its
*guests*, and stops them in reverse order. A guest is anything that runs beside the servers: this
machine's node (`node`), or simulated nodes (`simulated`). Simulated nodes are idle, play a `demo`,
or stand in for the nodes of a snapshot, which is called a `rehearsal`. To run something else beside
the servers, add a `keeper.Guest`. The keeper's children are in a process group that is killed when
the keeper ends, even by SIGKILL. With ACLs, the keeper bootstraps them first (`access`).

Commands in other terminals act on the cluster through `cluster`. They use signals, and files beside
the data directories: the keeper's lock, requests to start a server, and the `fault_list`.
A command that changes the cluster first wakes a keeper that Ctrl-Z has suspended.

`faults` declares every kind of *fault* of a server in one table. A fault begins (`breaking`) and
ends (`healing`) as a change of the list, from which a pure function computes each server's
`switches`: numbers in a shared file, which the server's `switched` parts obey. Only killing and
pausing need a signal instead. The keeper ends faults whose time is over, and its `reporter` tells
the terminal and the servers of each. `storm` draws faults from a seed, and ends by `comparing` the
servers' data. `aimed_storm` aims the faults at a command, whose requests it sees in its `relays`.

Apart from `switched`, this package deals with servers only from outside: through their
configuration files and signals (`processes`), and over HTTP (`probe`, `members`).
`nodestate.testing` uses these modules and the same faults. A production server loads none of this.
"""
