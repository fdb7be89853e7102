"""The handlers, one file for each noun, with its `ROUTES` at the end.

They use the rest of `api` and each other. Of the rest, only `api.routes` imports them.
"""
