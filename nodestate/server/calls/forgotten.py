"""Remembers which removed nodes were closed (ineligible), so that they rejoin closed.

The node's agent remembers that too, which covers a restore or a new cluster. But the agent cannot
know of a change that came just before a purge, or while the agent was not running.
"""

from typing import Final

from nodestate.fsm.state import NODES, State
from nodestate.fsm.tables import Change
from nodestate.jobspec.agent_support import is_own_agent
from nodestate.model.holds import SHUTDOWN
from nodestate.model.node import INELIGIBLE, Node, NodeKey
from nodestate.model.node_rule import OWNER_PREFIX

FORGOTTEN_MAX: Final = 10_000


def returns_closed(node: Node) -> bool:
    """Say whether the node should be ineligible if it is removed and registers again.

    A node without holds keeps its eligibility. A node with holds returns closed unless they all
    belong to its own shutdown or to node rules. Those holds do not count, because holds are removed
    with the node, and nothing would make the node eligible again. Nor are they needed: a shutdown
    is over when the node returns, and a rule closes the node anew if it is still sick.
    """
    if not node.holds:
        return node.scheduling_eligibility == INELIGIBLE
    owners = (one.owner for one in node.holds)
    return any(one != SHUTDOWN and not one.startswith(OWNER_PREFIX) for one in owners)


class ForgottenNodes:
    """An `Observer` that remembers `returns_closed` of the most recently removed nodes.

    Only nodes of nodestate's own agent are remembered.
    """

    def __init__(self) -> None:
        self._was_closed: dict[NodeKey, bool] = {}

    def was_closed(self, key: NodeKey) -> bool | None:
        """Return `returns_closed` of a removed node, or `None` if that is not known."""
        return self._was_closed.get(key)

    def note(self, change: Change) -> None:
        if change.table != NODES:
            return
        if change.after is not None:
            self._was_closed.pop(change.key, None)
        elif change.before is not None and is_own_agent(change.before):
            self._was_closed[change.key] = returns_closed(change.before)
            if len(self._was_closed) > FORGOTTEN_MAX:
                del self._was_closed[next(iter(self._was_closed))]

    def reset(self, state: State) -> None:  # noqa: ARG002  nothing is read from it
        self._was_closed.clear()
