"""The command line: the machinery here, and the commands in a folder for each noun.

A command is a function under `@command(...)`, which declares its name, help and flags.
It is called with a `Session`. Imports dominate start-up time, so `main` loads only the
module of the requested command; a new module needs a row in `main.MODULES`. The folders'
`__init__.py` import nothing, and the machinery imports no folder.

Commands reach servers through `nodestate.client` only; only `agent` may import the
server. Where Nomad has the same command, flags, columns and texts are those of Nomad
1.6 and later (without CSI, host networks and live resource usage), so existing scripts
keep working.
"""
