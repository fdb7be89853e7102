"""Keeps the work of silent nodes from being moved to a node that has only just returned.

Nodes that were cut off together come back some seconds apart. If the first node got the work of all
the others, their tasks would be stopped a moment later, and sticky data would stay behind.

The scheduler follows this rule when it searches for nodes. `plans` checks the rule again if a node
has changed since the plan was made.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from nodestate.fsm.disconnects import is_closed
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.node import Node, NodeKey, NodeStatus
from nodestate.model.text import NANOSECONDS

FOLLOW_NS: Final = 30 * NANOSECONDS
"""How long a returned node gets no work of other silent nodes, so that those can return too."""
JUST_RETURNED: Final = "node has just returned, and other silent nodes may follow"
"""The reason, in `AllocMetric.constraint_filtered`, why a search skipped such a node."""

IsWithheld = Callable[[NodeKey, Node], bool]
"""Says whether a search must pass over a node."""


class ReturnedNodes:
    """The nodes that the searches of one plan must skip, because they have only just returned."""

    def __init__(self, state: State, now_ns: int) -> None:
        self._state = state
        self._now_ns = now_ns
        self.first_free_ns: int | None = None
        """The earliest time at which a skipped node may be used; `None` if no node was skipped."""

    def withheld_from(self, previous: Allocation | None) -> IsWithheld | None:
        """Return a test for the nodes that must not get the replacement of `previous`.

        The result is `None` if every node may get it.
        """
        node = self._state.node(previous.node_key) if previous else None
        # An `initializing` node has not fully returned: it may yet report that the work is done.
        if previous is None or node is None or node.status is NodeStatus.READY:
            return None
        if previous.is_migrating and is_closed(node):
            return None  # the allocation has to move even if its node returns
        return partial(
            self.has_just_returned, doubted=node if node.doubted_until else None
        )

    def has_just_returned(
        self, key: NodeKey, node: Node, doubted: Node | None = None
    ) -> bool:
        """Say whether `node` returned less than `FOLLOW_NS` ago, and if so update `first_free_ns`.

        `doubted` is the node of the allocation to replace, if the leader blames the network for
        that node's silence. In that case `node` also counts as returned if it was only suspected of
        being down, and was heard again after `doubted` was suspected.
        """
        silence = self._state.silences.get(key)
        returned_ns = silence.returned_ns if silence else 0
        # `verdict_ns` is when a node was suspected, or was heard again.
        if (
            doubted
            and not node.is_unreachable
            and node.verdict_ns >= doubted.verdict_ns
        ):
            # A node that was only suspected may have been cut off too, and be back before its TTL
            # ran out. This counts only while the network is in doubt. Otherwise a node that is
            # suspected again and again would keep a dead machine's work waiting for ever.
            returned_ns = max(returned_ns, node.verdict_ns)
        # `returned_ns` may be in the future, if the clock of the server that wrote it was ahead.
        if not returned_ns or abs(self._now_ns - returned_ns) >= FOLLOW_NS:
            return False
        free_ns = returned_ns + FOLLOW_NS
        self.first_free_ns = min(self.first_free_ns or free_ns, free_ns)
        return True
