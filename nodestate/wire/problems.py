"""An error answer, and the texts of errors that servers and their callers both know."""

from typing import Final

import msgspec

from nodestate.errors import RequestError

NO_LEADER: Final = "No cluster leader"
SHORTEST_BODIES: Final = (
    'the shortest bodies are {"Node": {"External": true, "Name": "web1"}} for a machine without '
    'an agent, and {"Node": {"ID": "<uuid>", "SecretID": "<uuid>", "Name": "web2", '
    '"Attributes": {"kernel.name": "linux"}, "Datacenter": "dc1"}} for an agent'
)
"""The text that is appended to the error for an incomplete registration over HTTP."""
OUTCOME_UNKNOWN: Final = (
    "outcome unknown: not applied before the deadline, and it may still be; "
    "read the node to find out, or ask again with the same Idempotency-Key"
)

OUTCOME_NONE: Final = b"none"
OUTCOME_IS_UNKNOWN: Final = b"unknown"


class Problem(msgspec.Struct, frozen=True):
    """An error answer. With `closes`, the connection is closed and the body left unread."""

    status: int
    text: str
    headers: bytes = b""
    outcome: bytes = OUTCOME_NONE
    closes: bool = False


class ProblemError(RequestError):
    """An error that carries its own status and text."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem.text)
        self.problem = problem
