"""Decides what an allocation does next, in pure functions of its record and the time.

- `record`: all that the agent knows of an allocation;
- `inputs`: how the record changes when the servers, a user or a driver say something;
- `steps`: what follows from the record: starts, the one sequence of a stop, and the end;
- `stalls`: which work fails when its start waits for a disk that hangs;
- `health`: the verdict for deployments and drains;
- `report`: what the servers are told.

An allocation has *begun* once it was allowed to start tasks. It is *interrupted* while the agent
stops its processes only because the agent itself is ending. It is *dropped* when the servers no
longer know it, and *over* when all its tasks are dead and its runs are cleared away. A record is
*trusted* if the next agent may start tasks from it before a server has answered. A task is *up*
while it runs and has not been told to stop.

Nothing here reads a clock, a file or a socket. Durations are measured on the monotonic clock; wall
time only stamps events.
"""
