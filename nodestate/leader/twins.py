"""Notices two live agents of one node, as on machines that were made from one image.

The leader numbers the heartbeats that it answers. An answer's receipt has the numbers of
that agent's first and latest heartbeat, and the agent shows the receipt with its next one.
So a receipt proves that its agent lived from the one number to the other. The spans of an
agent and of its successor never overlap, however late a heartbeat arrives.
"""

import re
from collections.abc import Container
from typing import Final

from nodestate.model.node import NodeKey

_RECEIPT: Final = re.compile(r"(.*):([0-9]{1,18}):([0-9]{1,18})")


class Receipts:
    """The receipts of one term, which `issuer` names; those of other terms prove nothing."""

    def __init__(self, issuer: str) -> None:
        self._issuer = issuer
        self._count = 0
        self._spans: dict[NodeKey, tuple[int, int]] = {}

    def renew(self, key: NodeKey, receipt: str) -> tuple[str, bool]:
        """Return the next receipt, and whether another agent has lived beside this agent."""
        self._count += 1
        first, has_twin = self._count, False
        if (shown := _RECEIPT.fullmatch(receipt)) and shown[1] == self._issuer:
            first, last = int(shown[2]), int(shown[3])
            other_first, other_last = self._spans.get(key, (first, last))
            has_twin = first < other_first < last or other_first < first < other_last
            self._spans[key] = first, last
        return f"{self._issuer}:{first}:{self._count}", has_twin

    def keep_only(self, keys: Container[NodeKey]) -> None:
        self._spans = {key: span for key, span in self._spans.items() if key in keys}
