"""A node that has just returned replaces no work of the nodes that are still silent.

Nodes that were cut off together come back some seconds apart. If the first one got the work of
all the others, their tasks would be stopped a moment later, and sticky data would stay behind.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.node import Node, NodeKey, NodeStatus
from nodestate.model.text import NANOSECONDS
from nodestate.planning.fleet import is_open

FOLLOW_NS: Final = 30 * NANOSECONDS
"""How long the other silent nodes get to follow a node that has returned."""
JUST_RETURNED: Final = "node has just returned, and other silent nodes may follow"
"""A key of `AllocMetric.constraint_filtered`."""

IsWithheld = Callable[[NodeKey, Node], bool]
"""Says whether a search must pass over a node."""


class ReturnedNodes:
    """Withholds the nodes that have just returned, during one plan."""

    def __init__(self, state: State, now_ns: int) -> None:
        self._state = state
        self._now_ns = now_ns
        self.first_free_ns: int | None = None
        """When the first of the nodes that were withheld may be used; `None` if none was."""

    def withheld_from(self, previous: Allocation | None) -> IsWithheld | None:
        """Return which nodes must not replace `previous`; `None` if every node may."""
        node = self._state.node(previous.node_key) if previous else None
        # An `initializing` node is still following: it may yet report that the work is done.
        if previous is None or node is None or node.status is NodeStatus.READY:
            return None
        if previous.is_migrating and not is_open(node):
            return None  # it would leave its node even if that were back
        return partial(self._is_withheld, doubted=node if node.doubted_until else None)

    def _is_withheld(
        self, key: NodeKey, node: Node, doubted: Node | None = None
    ) -> bool:
        """Say whether `node` returned less than `FOLLOW_NS` ago, and note when it is free.

        `doubted` is the node of the work to replace, if that node is in doubt. Then it also
        counts as a return if `node` was suspected, and was heard after `doubted` was suspected.
        """
        silence = self._state.silences.get(key)
        returned_ns = silence.returned_ns if silence else 0
        # `verdict_ns` is when a node was suspected, or was heard again.
        if (
            doubted
            and not node.is_unreachable
            and node.verdict_ns >= doubted.verdict_ns
        ):
            # A node that was only suspected may have shared the cut, and be back before its
            # TTL ran out. Outside a doubt that does not count: a node that is suspected again
            # and again would keep a dead machine's work waiting for ever.
            returned_ns = max(returned_ns, node.verdict_ns)
        # The return may lie ahead, by the clock of the server that wrote it.
        if not returned_ns or abs(self._now_ns - returned_ns) >= FOLLOW_NS:
            return False
        free_ns = returned_ns + FOLLOW_NS
        self.first_free_ns = min(self.first_free_ns or free_ns, free_ns)
        return True
