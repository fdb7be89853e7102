"""What an agent remembers of its node's eligibility, in case the servers forget the node."""

from collections.abc import Callable

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.agents.identities import Identity
from nodestate.model.node import INELIGIBLE
from nodestate.wire.nodes import NodeWritten


class LastEligibility:
    """Remembers whether the node must register as ineligible if the servers forget it.

    The servers decide that, by the rule in `server/calls/forgotten.py`, and say so in their answers.
    """

    def __init__(self) -> None:
        self.returns_closed: bool | None = None
        """Whether to register as ineligible; `None` until a server has said. Unless it is true, the
        flag `-start-ineligible` decides."""
        self.on_change: Callable[[bool], None] = lambda _: None

    def put_into(self, node: Identity) -> Identity:
        """Return the identity to register, marked ineligible if `returns_closed` is true.

        Servers that still know the node ignore the eligibility in a registration.
        """
        if not self.returns_closed:
            return node
        return replace(node, node={**node.node, "SchedulingEligibility": INELIGIBLE})

    def note_answer(self, written: NodeWritten) -> None:
        returns_closed = written.returns_closed
        if returns_closed is not UNSET and returns_closed != self.returns_closed:
            self.returns_closed = returns_closed
            self.on_change(returns_closed)
