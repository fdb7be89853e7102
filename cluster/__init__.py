"""The lab: starts clusters, injects faults, and checks what the clients saw.

A `scenario` says what happens; `scenarios` has the named ones, and draws others from seeds.
`play` injects its `faults` through a `stage`, which is either the `simulation` or `real`
processes, while the clients of the `workload` record a `history`. The `checkers` test that
history against the product's promises and give verdicts. `flaws` are bugs planted to prove
that the checkers notice. `commands` are those of `scripts/lab`; `bench` measures performance.

A storm is a long scenario with many faults. A cluster is whole when it has a leader and
all members have caught up. A remark is a violation that the lab saw directly, while it
ran.
"""
