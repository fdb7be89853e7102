"""The lab: many servers, started, broken and judged.

A `scenario` says what happens; `generator` draws one from a seed. `play` does its `faults` on
a `stage`, which is either the `simulation` or `real` processes, while `clients` write a
`history`. The `checkers` judge that, and `flaws` show that they would notice. `bench` measures.
"""
