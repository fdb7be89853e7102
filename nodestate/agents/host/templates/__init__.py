"""Renders a task's `template` blocks, and gives the task its identity token.

- `rendering`: renders the templates before the task starts, and keeps them current;
- `reads`: the variables and services that templates read;
- `files`, `env_files`: where renderings are written, and `env = true`;
- `changes`: how a running task is told of a change;
- `losses`: which changes only take service instances away, and so may wait.

A *rendering* is the output of one template. A task has been *told* of a rendering once it was
started with it, or was notified as the template's `change_mode` says.
"""
