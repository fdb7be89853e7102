"""What an allocation does next, as pure functions of its record and the time.

- `record`: all that the agent knows of an allocation;
- `inputs`: how the record changes when the servers, a user or a driver say something;
- `steps`: what follows from the record: starts, the one sequence of a stop, and the end;
- `stalls`: which work fails when its start waits for a disk that hangs;
- `health`: the verdict for deployments and drains;
- `report`: what the servers are told.

Nothing here reads a clock, a file or a socket. Spans are measured on the monotonic clock;
wall time only stamps events.
"""
