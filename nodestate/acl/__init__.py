"""ACLs: pure functions over policies and tokens.

- `hcl` parses HCL 1 or JSON into a tree, and `policies` turns that into rules;
- `permissions` resolves a secret to a token and merges its policies;
- `tasks` signs and verifies the tokens of tasks, and `job_paths` says which variables are a task's;
- `rules` validates policies, tokens and roles, and shapes them for answers.

The package knows no routes: each route's row names the permission it needs.
"""
