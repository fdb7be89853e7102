"""Commands for nodes: `node` (but for `roll` and `history`) and `simulate-agents`."""
