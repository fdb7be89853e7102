"""Commands for work: `job`, `deployment`, `alloc`, `eval` and `service`."""
