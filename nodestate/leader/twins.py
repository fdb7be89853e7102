"""Notices two live agents of one node, as on machines that were made from one image.

The leader numbers the heartbeats that it answers. An answer's receipt has the numbers of
that agent's first and latest heartbeat, and the agent shows the receipt with its next one.
So a receipt proves that its agent lived from the one number to the other. The spans of an
agent and of its successor never overlap, however late a heartbeat arrives.
"""

import re
from typing import Final, NamedTuple

_RECEIPT: Final = re.compile(r"(.*):([0-9]{1,18}):([0-9]{1,18})")


class ReceiptSpan(NamedTuple):
    """The numbers of two heartbeats between which one agent has lived."""

    first: int
    last: int

    def has_inside(self, number: int) -> bool:
        return self.first < number < self.last


class Renewal(NamedTuple):
    """An agent's next receipt, and what its last receipt has shown."""

    receipt: str
    has_twin: bool
    span: ReceiptSpan | None
    """To be passed to the node's next renewal."""


class Receipts:
    """The receipts of one term, which `issuer` names; those of other terms prove nothing."""

    def __init__(self, issuer: str) -> None:
        self._issuer = issuer
        self._count = 0

    def renew(self, shown: str, known: ReceiptSpan | None) -> Renewal:
        """Compare the receipt that an agent shows with the span last shown for its node."""
        self._count += 1
        match = _RECEIPT.fullmatch(shown)
        if match is None or match[1] != self._issuer:
            return Renewal(self._receipt(first=self._count), has_twin=False, span=known)
        span = ReceiptSpan(int(match[2]), int(match[3]))
        has_twin = known is not None and (
            span.has_inside(known.first) or known.has_inside(span.first)
        )
        return Renewal(self._receipt(first=span.first), has_twin, span)

    def _receipt(self, *, first: int) -> str:
        return f"{self._issuer}:{first}:{self._count}"
