"""What clients, operators and agents do to a cluster while the faults act on it."""
