"""A real server whose clock, disk and peer address the lab controls.

`python -m cluster.inside agent --config FILE` runs the server of that file with
other `Parts` than `nodestate agent` gives it. The wall clock can be moved. The disk's
system calls can fail, be delayed, or kill the process. The server listens for peers on a
private address, while a relay has the advertised one. A leader's `applying` can be delayed.

The lab writes the faults to a file of `orders`, which the server rereads when it
changes; their effects are recorded beside it. The disk also records what a power cut
would undo (`power_loss`), since a killed process loses nothing that it has written. To
test the checkers, one rule of the service can be switched off (`cluster.flaws`).

None of this is in the service: a server that is started as usual has no such file,
setting or code.
"""
