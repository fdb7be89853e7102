"""Marks a node's condition as unknown when the condition's TTL has run out."""

from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Final, override

from nodestate.fsm.state import NODES, SETTINGS
from nodestate.model.command import SERVER, ExpireConditions
from nodestate.model.node import NodeKey
from nodestate.model.outcome import Accepted
from nodestate.model.text import NANOSECONDS
from nodestate.planning.guard import of_node
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService

NODES_PER_COMMAND_MAX: Final = 256
REST_S: Final = 0.5
"""The pause after a pass, so that not every write of a node wakes the service."""


class ConditionExpiry(LeaderService):
    """Expires node conditions that were not reported again within their TTL.

    A pass does not read all nodes: the state has an index of them by their next expiry.
    """

    name = "conditions"
    # The settings have the steps of the time.
    tables: tuple[str, ...] = (NODES, SETTINGS)

    @override
    async def look(self) -> float | None:
        term = self._term
        now_ns = term.clock.now_ns()
        open_ends = (
            (until_ns, key)
            for until_ns, key in term.view.state().condition_ends
            if not self._guard.skips(of_node(key))
        )
        ends = [*islice(open_ends, NODES_PER_COMMAND_MAX)]
        due = [key for until_ns, key in ends if until_ns <= now_ns]
        if due:
            expire = partial(self._expire, now_ns)
            return 0.0 if await self._guard.each(due, of_node, expire) else None
        self._guard.end_retries()
        left_s = IDLE_S_MAX
        if ends:
            next_end_ns, _ = ends[0]
            left_s = (next_end_ns - now_ns) / NANOSECONDS
        await term.clock.sleep(REST_S)
        return max(0.0, min(IDLE_S_MAX, left_s) - REST_S)

    async def _expire(self, now_ns: int, keys: Sequence[NodeKey]) -> bool:
        """Propose to expire these nodes' conditions; say whether the state changed."""
        command = ExpireConditions(at_ns=now_ns, asked_by=SERVER, keys=tuple(keys))
        outcome = await self.try_to_propose(command, "conditions not expired")
        return isinstance(outcome, Accepted) and bool(outcome.index)
