"""Parsers and evaluators of the small languages that users write.

- `hcl` is the syntax of job files, policies and node rules.
- `templating` is Go's templates, for tasks' `template` blocks and for `-t`.
- `query` is the filter expressions and the paging of lists.
- `cron` is the schedules of periodic jobs.

A language knows nothing of the state, and reads no file. What a parsed job or policy means is in
`jobspec` and `acl`.
"""
