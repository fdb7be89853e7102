"""How the tests build their Go programs."""

PLAINLY = ("-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w")
"""Without optimisations. All builds use the same flags, and so compile Go's library once."""
