"""The command line: the machinery here, and the commands in a folder for each noun.

A command is a function under `@command(...)`, in any file of a folder, and is registered
nowhere else; `session.Command` describes the declaration. Imports dominate start-up time,
so `catalog` finds the declarations in the source text, and imports only the file of the
requested command. The folders' `__init__.py` import nothing, and the machinery imports no
folder. `overview` says under which heading the help lists a command.

Commands reach servers through `nodestate.client` only; only `agent` may import the
server. Where Nomad has the same command, flags, columns and texts are those of Nomad
1.6 and later (without CSI, host networks and live resource usage), so existing scripts
keep working.
"""
