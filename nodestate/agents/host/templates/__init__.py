"""A task's token and templates.

- `rendering`: renders them before the task starts, and keeps them current;
- `reads`: the variables and services that templates read;
- `files`, `env_files`: where renderings are written, and `env = true`;
- `changes`: how a running task is told of a change.
"""
