"""Requests that a server forwards to an agent, or answers for a simulated one."""
