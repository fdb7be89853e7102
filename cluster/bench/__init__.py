"""`scripts/bench`: benchmarks of real servers, usually three, with the load on the same machine.

`command` lists the benchmarks. Each starts its own `cluster`, puts `load` on it, and adds figures
to the `report`. For example, `scheduling` times the `steps` with the stand-ins of `agents`, and can
do the same on `nomad`. A machine's speed varies from hour to hour, so only ratios within one run
are reliable.

The words of this package:

- A *part* is one benchmark, as `--only` names it. Some parts consist of *steps* (`--steps`).
- A *side* is one of the systems that are compared: this checkout, another checkout (`--against`),
  Nomad, or this checkout without its history (`--versus`).
- A *round* measures each side once. To *play* a round or a step is to run it.
- A *figure* is one measured number in the report. If only a bound of it is known, mostly because a
  time limit was reached, it is marked `over` or `under`.
- The *box* is a set of Linux namespaces whose only network interface is loopback. Nomad and Consul
  run only there.
- A *turn* of an event loop is one iteration of it.
- A *watcher* is a client that waits in a blocking query.
- A node is *closed* when it is ineligible for new work, and *suspected* when it has the condition
  `unreachable`. A *verdict* is the leader's decision that a node is suspected or down.
- An agent *shows life* if it keeps a socket open on which the servers can ping it.
"""
