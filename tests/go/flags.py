"""The flags with which the tests build their Go programs."""

PLAINLY = ("-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w")
"""The flags of `go build` that turn optimisations off.

All builds use the same flags, so that Go's library is compiled only once.
"""
