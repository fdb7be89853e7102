"""Builds client operations for testing the lab's checkers.

Each operation is named after the time at which it was called.
"""

from typing import Any

from cluster.history import Answer, Operation, Verb


def told(verb: Verb, called_ns: int, returned_ns: int, **fields: Any) -> Operation:
    """Return a successful operation on the node `n`; `fields` override these defaults."""
    return Operation(
        **{
            "op": f"op{called_ns}",
            "client": f"c{called_ns}",
            "verb": verb,
            "node": "n",
            "called_ns": called_ns,
            "returned_ns": returned_ns,
            "answer": Answer.DONE,
            **fields,
        }
    )
