"""The commands for access control and secrets: `acl`, `namespace` and `var`."""
