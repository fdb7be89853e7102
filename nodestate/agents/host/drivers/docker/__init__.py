"""The driver `docker`.

- `driver`: starts containers, watches the daemon, and removes what is left;
- `plan`: from a task to the request that creates its container;
- `container`, `logs`, `commands`: one run, its output, and commands in it;
- `engine`: the client of Docker's API.
"""
