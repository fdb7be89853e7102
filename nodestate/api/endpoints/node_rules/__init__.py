"""Node rules: their `handlers`, the `checks` of a rule, and its `trial` on the past."""
