"""A server's settings: `settings` declares them, and `sources` loads and checks them.

`settings` is cheap to import and reads nothing. `sources` reads the settings file, the environment
and the flags, and has `backup_keys` read the file `backup.pub`. `listening` decides which addresses
to bind. Replicated settings are not here, but in `model.settings`.
"""
