"""The commands that install a server or a node's agent as a systemd service, and remove it.

A unit is *made by hand* if it does not begin with `service.MARK`, and so was not written by these
commands. An installation takes over such a unit's flags, or refuses if something would be lost.
"""
