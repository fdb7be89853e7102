"""The driver `docker`.

- `driver`: starts containers, watches the daemon, and removes what is left;
- `images`: pulls images, and removes them after their last use;
- `plan`: from a task to the request that creates its container;
- `container`, `logs`, `commands`: one run, its output, and commands in it;
- `engine`: the client of Docker's API.
"""
