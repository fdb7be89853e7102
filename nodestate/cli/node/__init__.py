"""Commands for nodes: `simulate-agents`, and `node` but for rolls, history and inventories."""
