"""The agent that makes the local machine a node and runs its tasks: `nodestate node agent`.

- `service`: the agent's start, periodic upkeep and shutdown;
- `known_servers`: the servers that the agent may ask; `shutdown`: announces a shutdown to them;
- `cleaning`: stops strays, and removes finished allocations;
- `lineage`: which allocation replaces which, and so where a sticky disk is;
- `migration`: copies a sticky disk from another node; `lending`: sends one; `disk_pages`: reads and
  writes its files; `handovers`: keeps the copy that a disk has left behind from being used;
- `machine`: the interface through which the agent uses its machine; `local`: the real machine;
- `lifecycle`: an allocation's record, and what the allocation does next, as pure functions;
- `allocation`, `task_runner`: carry those steps out; `recorder`, `record_file`: save the record;
- `drivers`: start tasks and find them again; `launch`: a task's command and environment;
- `supervisor`, `command_guard`: programs that run one task, and one command beside a task;
- `directory`: the data directory; `folders`: allocations' directories; `tree`: safe access to the
  files in them; `mounts`: the mount table, and secrets in memory;
- `threads`: where all work on files is done, since the event loop must wait for no disk;
- `facts`, `metadata`, `disk_offer`: the node's record, read locally: no other host is asked;
- `addresses`: allocations whose IP address the machine has lost;
- `artifacts`, `unpacking`, `templates`, `task_secrets`: a task's files and secrets;
- `health`: checks of services and of the machine; `names`: service discovery for tasks;
- `calls`, `files`, `usage`: what servers ask for: logs, files, stats, restart and signal.

Words used throughout the package:

- A *run* is one execution of a task, as a process or a container. Each restart makes a new run.
- An allocation's *record* is all that the agent knows of the allocation. It is saved on disk.
- *Kept* tasks (`-keep-tasks`) outlive the agent. The next agent, which is the next process on the
  same data directory, *takes up* their runs: it finds them and follows them again.
- A *stray* is a run that belongs to no allocation that the agent is running.
- A driver or a server is *silent* while it does not answer.
- A *twin* is a second agent with this node's id, as after the data directory was copied.
- A *restore* puts the servers back to a snapshot. It may bring back allocations that have ended.
- A *sticky disk* is the data that an allocation passes on to its replacement: on the same node,
  or with `migrate` on any node.

Unless tasks are kept, no process outlives the agent. Each task's process is the child of a
supervisor, which stops the task when its pipe from the agent closes. The kernel closes that pipe
however the agent ends. Kept tasks run on: an agent that is told to stop leaves them in the same
state as an agent that crashes.
"""
