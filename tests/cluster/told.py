"""Builds operations for tests of the lab's checkers, each named after the time of its call."""

from typing import Any

from cluster.history import Answer, Operation, Verb


def told(verb: Verb, called_ns: int, returned_ns: int, **fields: Any) -> Operation:
    """Return an operation on node `n` that was done, unless `fields` say otherwise."""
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
