"""Commands that make a server or a node a service of systemd.

All input is checked before the first change, and a service that does not come up gets its
earlier files back. Settings are in TOML files, so that a unit holds nothing but paths.
"""
