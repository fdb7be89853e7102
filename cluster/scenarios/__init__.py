"""The directory of the named scenarios, one per file."""
