"""The lab: starts clusters, injects faults, and checks what the clients saw.

A `scenario` says what happens; `generator` draws one from a seed. `play` injects its
`faults` through a `stage`, which is either the `simulation` or `real` processes, while
`clients` record a `history`. The `checkers` test that history against the product's
promises and give `verdicts`. `flaws` are bugs planted to prove that the checkers
notice. `bench` measures performance.

A storm is a long scenario with many faults. A cluster is whole when it has a leader and
all members have caught up. A remark is a violation that the lab saw directly, while it
ran.
"""
