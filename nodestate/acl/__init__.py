"""Access control lists (ACLs): what a token may do, computed without I/O from policies and tokens.

- `policies` turns a policy's text, in HCL 1 or JSON, into rules (`nodestate.languages.hcl` parses it);
- `permissions` resolves a secret to a token and merges its policies;
- `tasks` signs and verifies the tokens of tasks, and `job_paths` says which variables are a task's;
- `rules` validates policies, tokens and roles, and shapes them for answers;
- `namespace_ages` hides what an earlier namespace of the same name has left behind;
- `agent_rules` rewrites a policy for Nomad's agents.

A block of a policy either has a *label* and grants capabilities, as `namespace "web" { … }` does,
or has none and grants a *level* such as `read` or `write`, as `node { … }` does. The block
`operator` has no label, but may grant capabilities too.

The package knows no routes: each route's row names the permission it needs.
"""
