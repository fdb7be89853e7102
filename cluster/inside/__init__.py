"""A real server in surroundings that the lab decides: its clock and its disk.

`python -m cluster.inside agent --config FILE` is `nodestate agent --config FILE`, with three
ports exchanged when the process starts. The wall clock can be moved;
the system calls of the disk can fail, take long, or be the last thing that the
process does; and the server listens for its peers where a relay finds it, while the relay
has the address that they know. What it is to do is read from a file of `orders`, again whenever that
changes; what came of it is written beside it. The disk also notes what a power cut would
undo (`power_loss`), since a process that is killed loses nothing that it has written. Where the
lab wants to see whether its judges notice, one rule of the service is switched off
(`cluster.flaws`).

None of this is in the service: a server that is started as usual has no such file, no
setting for it, and not one instruction more. Beside the simulation, this is the only part
of the lab that looks inside of a server.
"""
