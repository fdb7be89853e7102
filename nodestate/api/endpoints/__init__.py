"""The handlers, one file for each noun, with its `ROUTES` at the end.

A noun that needs several files has a folder, with `ROUTES` in its `handlers.py`.
They use the rest of `api` and each other. Of the rest, only `api.routes` imports them.
"""
