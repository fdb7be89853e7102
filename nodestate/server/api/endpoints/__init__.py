"""Holds the handlers of the HTTP API: one file for each noun, with its `ROUTES` at the end.

A noun that needs several files has a folder, with `ROUTES` in its `handlers.py` or `routes.py`. The
handlers use the rest of `api` and each other. In the rest of `api`, only `api.routes` imports them.

Words that these files share:

- A *call* is one request: the `HttpCall` that every handler is given.
- A *replay* is the stored outcome that answers a request whose idempotency key was used before. The
  key is stored with a *fingerprint* of the request, which a retry must match.
- A function that returns `Steps` is a generator that yields between the steps of a long
  computation, so that the event loop can serve other requests.
- A *read of the past* has the parameter `at` or `at_index`. The route's `load` function rebuilds
  the tables as they were then, and the usual handler answers from those tables.
- A *closed* node is ineligible for new work. A *hold* keeps a node closed in an owner's name.
- A *silent* node is down or disconnected.
- An *external* node has no agent and runs no work. All other nodes are *ordinary*.
"""
