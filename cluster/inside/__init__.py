"""Runs a real server whose clock, disk and peer address the lab controls.

`python -m cluster.inside agent --config FILE` runs the server of that file, but with other `Parts`
than `nodestate agent` would use. The wall clock can be moved. The disk's system calls can fail, be
delayed, or kill the process. The server listens for peers on a private address, while a relay of
the lab listens on the advertised address. A leader can be made to apply its committed entries late
(`applying`).

An *order* is an instruction from the lab to inject one of these faults. The lab writes the orders
to a file (`orders`), which the server rereads when it changes; their effects are recorded in a file
beside it. The server also records the changes on disk that a power cut would undo (`power_loss`),
since a killed process loses nothing that it has written. To test the checkers, one rule of the
service can be switched off (`cluster.flaws`).

None of this is part of the product: a server that is started as usual has no such file, setting or
code.
"""
