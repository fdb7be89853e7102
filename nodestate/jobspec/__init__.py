"""A job as a user submits it: read, completed with defaults, validated. Pure.

`submission.read_submission` is the entry. It calls `keys`, which reads the keys and warns
of those without effect, by the table in `field_kinds`, and then `defaults`.
`Submission.faults` validates with `rules`, and asks `agent_support` what Nomad's agents
cannot run with these servers. `features` says what a group needs of our own agent, and
`later_fields` what it needs of any agent beyond Nomad 1.6.3. `blocks` reads services, templates and artifacts into
records, for all who need them, and `block_rules` warns of their faults. `constraints`
matches nodes against a job's rules, and `placement_rules` warns of the rules that cannot
work. `mistakes` warns of port labels, config keys and durations that look like slips.
`shown` adds what Nomad shows with a job that is read.

`job_file` turns a file in HCL into that JSON, by the table in `file_blocks`, and `canonical`
fills in the defaults of Nomad's client. A new field of a template or the like needs its
record in `blocks`, its kind, and a name in `file_blocks` if job files call it otherwise.

The result is a `model.job.Job`. The state machine takes it as valid, and does not import
this package.
"""
