"""`doctor`: `handlers` gathers facts, and `findings` and `rule_findings` judge them."""
