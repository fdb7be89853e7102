"""Forwards requests to a node's agent, or answers them on the server for a simulated node."""
