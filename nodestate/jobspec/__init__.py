"""Reads a job as a user submits it, fills in its defaults, and validates it. The package is pure.

`submission.read_submission` is the entry point. It calls `keys`, which reads the job's keys and
uses the table in `field_kinds` to find those without effect, and then `defaults`.
`Submission.faults` validates with `rules` and `strict_faults`, and asks `agent_support` what Nomad's
agents cannot run with these servers. A *fault* is a sentence that says what is wrong with a job.

A job runs as written, or not at all: a part that no agent honours is a demand that no agent meets,
and a job that contradicts itself is refused. Only what can do no harm gets a mere warning. Versions
that are older than this rule lack `Job.strict`, and go on as before.

A *feature* is a named ability that nodestate's own agent lists in a node attribute, and a *demand*
is a task's need for a feature. `features` finds a group's demands. `later_fields` finds those that
come from *later* fields, which Nomad 1.6.3 does not have.

`blocks` reads services, templates and artifacts into records for all other modules, and
`block_rules` finds their faults. `constraints` matches nodes against a job's constraints and
affinities, and `placement_rules` finds those that cannot work. `mistakes` finds port labels,
config keys and durations that look like slips. `shown` adds what Nomad adds to a job that is read
through the API.

`job_file` turns a file in HCL into a job's JSON, by the table in `file_blocks`, and `canonical`
fills in the defaults of Nomad's client. A new field of a template or a similar block needs a field
in its record in `blocks`, an entry in `field_kinds`, and a name in `file_blocks` if job files call
it otherwise.

The result is a `model.job.Job`. The state machine assumes that it is valid, and does not import
this package.
"""
