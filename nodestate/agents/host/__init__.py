"""The local machine as a node: what `nodestate node agent` runs.

- `service`: start, periodic upkeep and shutdown; `cleaning`: strays and finished allocations;
- `lineage`: which allocation replaces which, and so where a sticky disk is;
- `machine`: all that the agent asks of its machine; `local`: this computer as one;
- `lifecycle`: an allocation's record, and what it does next, as pure functions;
- `allocation`, `task_runner`: carry those steps out; `recorder`, `record_file`: save the record;
- `drivers`: start tasks and find them again; `launch`: a task's command and environment;
- `supervisor`, `command_guard`: programs that run one task, and one command beside a task;
- `directory`: the data directory; `folders`: allocations' directories; `tree`: the way into one;
  `mounts`: the mount table, and secrets in memory;
- `threads`: where all work on files is done, since the event loop must wait for no disk;
- `facts`, `metadata`: the node's record, read locally: no other host is asked;
- `artifacts`, `unpacking`, `templates`: a task's files;
- `health`: checks of services and of the machine;
- `calls`, `files`, `usage`: what servers ask for: logs, files, stats, restart and signal.

Unless tasks are kept, no process outlives the agent. Each is the child of a supervisor that stops it
when its pipe from the agent closes, which the kernel does however the agent ends. Kept tasks
run on, and an agent that is told to stop leaves them just as one that crashes does.
"""
