"""The command line: one file per noun.

A command is a function under `@command(...)`, which declares its name, help and flags.
It is called with a `Session`. Imports dominate start-up time, so `main` loads only the
module of the requested command; a new noun needs a row in `main.MODULES`.

Commands reach servers through `nodestate.client` only; only `agent` may import the
server. Where Nomad has the same command, flags, columns and texts are those of Nomad
1.6 and later (without CSI, host networks and live resource usage), so existing scripts
keep working.
"""
