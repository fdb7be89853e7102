"""Serves the endpoints that list, read, validate, plan, register, revert and stop jobs.

`reads` and `writes` have the handlers, and `routes` has the routes to both. `paths` finds the job
that a path names.
"""
