"""The metrics of servers, and the `gauges` that the leader reads from the state."""
