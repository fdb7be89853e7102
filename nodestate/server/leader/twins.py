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
    """The numbers of one agent's first and latest heartbeat; the agent was alive in between."""

    first: int
    last: int

    def has_inside(self, number: int) -> bool:
        return self.first < number < self.last


class Renewal(NamedTuple):
    """An agent's next receipt, and whether its last receipt revealed a second live agent."""

    receipt: str
    has_twin: bool
    span: ReceiptSpan | None
    """The span to pass as `known` to the node's next `renew`."""


class Receipts:
    """Issues and checks the receipts of the term named `issuer`; other terms' are ignored."""

    def __init__(self, issuer: str) -> None:
        self._issuer = issuer
        self._count = 0

    def renew(self, shown: str, known: ReceiptSpan | None) -> Renewal:
        """Issue the next receipt, and check the receipt `shown` for a second live agent.

        `known` is the span that was last shown for the same node.
        """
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
