"""Serves the servers' metrics: `handlers` has the routes, and `gauges` reads from the state."""
