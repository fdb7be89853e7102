"""The flags with which the tests build their Go programs."""

PLAINLY = ("-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w")
"""Builds without optimisations. All builds use these flags, so Go's library is compiled once."""
