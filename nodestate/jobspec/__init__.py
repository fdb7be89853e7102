"""A job as a user submits it: read, validated, completed with defaults. Pure.

`keys` reads the keys and warns of those without effect, `rules` validates and fills in
defaults, `task_blocks` knows services, templates and artifacts, and `agent_support` says what
Nomad's agents cannot run with these servers. The result is a `model.job.Job`.
"""
