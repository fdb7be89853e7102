"""A server's settings: what they are (`settings`), and where they come from (`sources`).

`settings` is cheap to import and reads nothing. Only `sources` reads files, the environment
and flags. Replicated settings are not here, but in `model.settings`.
"""
