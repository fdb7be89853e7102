"""What the lab can do to a cluster."""
