"""Checkers: `everything` judges a history; `raft` checks simulated servers from inside."""
