"""The lab: starts clusters, injects faults, and checks what the clients saw.

A `scenario` describes one run; `scenarios` has the named scenarios, and draws others from seeds.
`play` injects a scenario's `faults` through a `stage`, which is either the `simulation` or `real`
processes, while the clients of the `workload` record a `history`. The `checkers` test that history
against the product's promises and give verdicts. `flaws` are bugs planted to prove that the
checkers notice. `commands` implements `scripts/lab`; `bench` measures performance.

Words used in the lab:

- A promise is a property of the product that the lab checks.
- An engine is where a scenario is played: in the simulation, or on real servers.
- A storm is a long scenario with many faults. A drawn storm is generated from a seed.
- To heal a cluster is to end all its faults.
- A cluster is whole when it has a leader, and all members have caught up.
- A remark is a violation that the lab saw directly, while it ran.
- An aim is an operation that provokes a race: it holds back one of the leader's log entries, and
  meanwhile changes a node or a job.
"""
