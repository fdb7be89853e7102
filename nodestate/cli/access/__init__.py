"""Commands for who may read what: `acl`, `namespace` and `var`."""
