"""What an agent remembers of its node's eligibility, in case the servers forget the node."""

from collections.abc import Callable

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.agents.identities import Identity
from nodestate.model.node import ELIGIBLE, INELIGIBLE
from nodestate.wire.nodes import NodeWritten


class LastEligibility:
    """Follows the servers' answers; `calls/forgotten.py` has the servers' rule."""

    def __init__(self) -> None:
        self.returns_closed: bool | None = None
        """`None` until a server has told; unless true, `-start-ineligible` decides."""
        self.on_change: Callable[[bool], None] = lambda _: None

    def put_into(self, node: Identity) -> Identity:
        """Return the node to register. Servers that know the node ignore its eligibility."""
        if not self.returns_closed:
            return node
        return replace(node, node={**node.node, "SchedulingEligibility": INELIGIBLE})

    def note_answer(self, written: NodeWritten) -> None:
        if written.returns_closed is not UNSET:
            self._remember(returns_closed=written.returns_closed)
        elif written.cluster and written.scheduling_eligibility == ELIGIBLE:
            # Older servers do not say why a node is closed, but an open node is open. Only
            # real agents are told the `cluster`: a simulated node joins as it was described.
            self._remember(returns_closed=False)

    def _remember(self, *, returns_closed: bool) -> None:
        if returns_closed != self.returns_closed:
            self.returns_closed = returns_closed
            self.on_change(returns_closed)
