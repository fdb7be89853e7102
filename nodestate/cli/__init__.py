"""The `nodestate` command line.

The modules directly in this package are the machinery that all commands share: flags, output,
errors and help. The commands themselves are in folders, one for each topic.

A command is a function decorated with `@command(...)`, in any file of a folder, and is registered
nowhere else; `session.Command` describes the declaration. Imports dominate start-up time, so
`catalog` finds the declarations in the source text, and imports only the file of the requested
command. The folders' `__init__.py` import nothing, and the machinery imports no folder. `overview`
says under which heading the help lists a command.

Commands reach servers through `nodestate.client` only; only `agent` may import the server. Where
Nomad has the same command, flags, columns and texts are those of Nomad 1.6 and later (without CSI,
host networks and live resource usage), so existing scripts keep working.

Terms:

- A command's *words* are its name, such as `node pool apply`. The first word is its *noun*.
- A *hint* is the line below an error that says what to try next.
- A *monitor* is a command that keeps printing the progress of something, such as a drain.
- An *external* node is a machine without an agent. All other nodes are *ordinary*.
"""
