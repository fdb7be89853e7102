"""The driver `docker`, which runs tasks as containers.

- `driver`: starts containers, watches the daemon, and removes what is left;
- `images`: pulls images, and removes them after their last use;
- `plan`: builds the request that creates a task's container;
- `container`, `logs`, `commands`: one run, its output, and commands in it;
- `engine`: the client of Docker's API.

A *holder* is the container that owns a group's shared network; the containers of the group's tasks
join its network. A *consent* is a feature, such as privileged containers, that the node's operator
must allow.
"""
